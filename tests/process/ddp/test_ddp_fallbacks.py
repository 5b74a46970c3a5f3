"""A restart of an unchanged script is right, or takes a slower way that is, whatever holds the script's state."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from tests.support.ddp.commands import assert_refused
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

# Each step adds 1 to the weight. The last rank dies once, at the weight in KILL_AT.
SETUP = """\
import json, os, signal
import torch
import torch.distributed as dist

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
model = module = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(module.weight)
optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
if size > 1:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(module)


def train_step():
    optimizer.zero_grad()
    (-model(torch.ones(1, 1) + rank - (size - 1) / 2).sum()).backward()
    if rank == size - 1 and str(int(module.weight)) == os.environ.get("KILL_AT") and not os.path.exists("killed"):
        os.symlink(".", "killed")
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()


def finish(*values):
    with open(f"result-{rank}.json", "w") as file:
        json.dump([module.weight.item(), *values], file)

"""
# No snapshot holds the environment, so it stands for a counter inside a library.
HIDDEN_COUNTER = """
for step in range(30):
    os.environ["COUNT"] = str(int(os.environ.get("COUNT", 0)) + 1)
    train_step()
    module.state_dict()  # makes the next step take a snapshot
    {}
finish(int(os.environ["COUNT"]))
"""
ASSERT_COUNT = 'assert int(os.environ["COUNT"]) == step + 1, "lost count"'
BARRIER_BY_COUNT = 'dist.barrier() if int(os.environ["COUNT"]) % 30 == step + 1 else dist.all_reduce(torch.ones(1))'
LOOP_IN_PACKAGE = """
def fit(train_step):
    step = 0
    while step < 30:
        step += 1
        train_step()
    return step
"""
KEYED_BY_ADDRESS = """
counts = {id(module.weight): 0}
seen = set()
for step in range(30):
    train_step()
    counts[id(module.weight)] += 1
    if step == 5:
        seen.add(id(module))
finish([*counts.values()], seen == {id(module)})
"""


def results(ended: CommandResult) -> list[Any]:
    assert ended.code == 0, ended.err
    return [json.loads(path.read_text()) for path in sorted(ended.cwd.glob("result-*.json"))]


def stop_and_resume(runner: Runner, script: str, num_workers: int = 1, **variables: str) -> CommandResult:
    options = ("--workers", str(num_workers), "--steps", "20", "--checkpoint-every", "20")
    stopped = runner.start_run(script, *options, **variables).end()
    assert stopped.code == 0, stopped.err
    return runner.python("-m", "paceline", "resume", "--json", "--steps", "1000", **variables)


@pytest.mark.parametrize("num_workers", [2, pytest.param(1, marks=pytest.mark.long)])
def test_failed_skip_after_kill_is_followed_by_replay_of_all_steps(num_workers: int, runner: Runner) -> None:
    script = SETUP + HIDDEN_COUNTER.format(ASSERT_COUNT)
    ended = runner.start_run(script, "--workers", str(num_workers), KILL_AT="20").end()
    assert results(ended) == [[30.0, 30]] * num_workers
    assert "raised AssertionError: lost count" in ended.err
    assert "this time replays all steps" in ended.err
    assert "the run continues from" not in ended.err


@pytest.mark.parametrize("num_workers", [2, pytest.param(1, marks=pytest.mark.long)])
def test_failed_skip_after_resume_is_followed_by_replay_of_all_steps(num_workers: int, runner: Runner) -> None:
    ended = stop_and_resume(runner, SETUP + HIDDEN_COUNTER.format(ASSERT_COUNT), num_workers, KILL_AT="25")
    assert results(ended) == [[30.0, 30]] * num_workers
    assert ended.err.count("this time replays all steps") == num_workers  # not again after the kill


def test_replacement_in_other_collective_returns_all_ranks_to_start(runner: Runner) -> None:
    script = SETUP + HIDDEN_COUNTER.format(f"step < 25 or ({BARRIER_BY_COUNT})")
    ended = runner.start_run(script, "--workers", "2", KILL_AT="20").end()
    assert results(ended) == [[30.0, 30]] * 2
    assert "the run continues from the start" in ended.err


def test_failed_replay_of_all_steps_returns_all_ranks_to_checkpoint(runner: Runner) -> None:
    remove_file = """
for step in range(30):
    train_step()
    if step == 15 and rank == 1:
        with open("handed-over") as file:
            os.environ["TEXT"] = file.read()
    assert step < 15 or rank == 0 or os.environ["TEXT"]
    if step == 14 and rank == 0:
        with open("handed-over", "w") as file:
            file.write("text")
    dist.barrier()
    if step == 16 and rank == 0:
        os.remove("handed-over")
finish()
"""
    ended = runner.start_run(SETUP + remove_file, "--workers", "2", "--checkpoint-every", "12", KILL_AT="20").end()
    assert results(ended) == [[30.0]] * 2
    assert "this time replays all steps" in ended.err
    assert "the run continues from the checkpoint of step 12" in ended.err


def test_resume_that_no_replay_saves_names_what_differs(runner: Runner) -> None:
    script = SETUP + HIDDEN_COUNTER.format('os.path.exists("flag") and dist.barrier()')
    stopped = runner.start_run(script, "--workers", "2", "--steps", "20", "--checkpoint-every", "20").end()
    runner.write("flag", "")
    assert_refused(resume_run(runner, stopped, "--steps", "1000"), "(?s)another path.*skipped no step.*a file")


@pytest.mark.parametrize("as_module", [True, pytest.param(False, marks=pytest.mark.long)])
def test_loop_in_installed_package_keeps_step_count(as_module: bool, runner: Runner) -> None:
    (package := runner.cwd / "site-packages" / "small_trainer").mkdir(parents=True)
    (package / "__init__.py").write_text(LOOP_IN_PACKAGE)
    (package / "__main__.py").write_text(
        script := f"{SETUP}import small_trainer\nfinish(small_trainer.fit(train_step))"
    )
    runner.write("train.py", script)
    variables = {"PYTHONPATH": f"{package.parent}:{os.environ['PYTHONPATH']}", "KILL_AT": "25"}
    program = ("-m", "small_trainer") if as_module else ("train.py",)
    options = ("--workers", "1", "--steps", "20", "--checkpoint-every", "20")
    assert runner.python("-m", "paceline", "run", *options, *program, **variables).code == 0
    ended = runner.python("-m", "paceline", "resume", "--steps", "1000", **variables)
    assert results(ended) == [[30.0, 30]]
    assert "warning:" not in ended.err


def test_addresses_are_translated_to_new_process(runner: Runner) -> None:
    # The allocation gives the objects other addresses, even in a fork of the same server.
    shift = "import os\npadding = [bytearray(n % 500) for n in range(os.getpid() % 1000 * 9)]\n"
    ended = stop_and_resume(runner, shift + SETUP + KEYED_BY_ADDRESS)
    assert results(ended) == [[30.0, [30], True]]
    assert "warning:" not in ended.err


def test_address_of_unreachable_object_is_named(runner: Runner) -> None:
    loop = "\nwhere = 0\nfor step in range(30):\n    train_step()\n    where = where if step != 5 else id(json.dump)\n"
    ended = stop_and_resume(runner, f"{SETUP}{loop}finish(where)")
    assert results(ended) == [[30.0, 0]]
    assert "`where`" in ended.err


# It requires its closure, expects all gradients, and counts its steps in the group.
OWN_OPTIMIZER = """
class Descent(torch.optim.Optimizer):
    def step(self, closure):
        loss = closure()
        for group in self.param_groups:
            group["count"] += 1
            for parameter in group["params"]:
                parameter.data -= parameter.grad * (group["count"] <= 30)
        return loss

optimizer = Descent(module.parameters(), {"lr": 1.0, "count": 0})
"""
SUBCLASS = "optimizer = type('Descent', (torch.optim.SGD,), {})(module.parameters(), lr=1.0)\n"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("optimizer", "num_workers"), [("", 1), (SUBCLASS, 2), (OWN_OPTIMIZER, 2)], ids=["SGD", "subclass", "own"]
)
def test_script_with_closure_in_each_step_is_resumed(optimizer: str, num_workers: int, runner: Runner) -> None:
    loop = """
def closure():
    optimizer.zero_grad()
    scale = 1 + rank - (size - 1) / 2
    (loss := -model(torch.full((1, 1), scale)).sum()).backward()
    return loss / scale

losses = []
for step in range(30):
    losses.append(optimizer.step(closure).item())
    assert module.weight.grad is not None
finish(losses)
"""
    ended = stop_and_resume(runner, SETUP + optimizer + loop, num_workers)
    assert results(ended) == [[30.0, [-float(step) for step in range(30)]]] * num_workers
    assert "warning:" not in ended.err


LOADER_WRAPPERS = """
import sys, time

class Bar:
    def __init__(self, items):
        self.items, self.count, self.start, self.file = items, 0, time.time(), sys.stdout

    def __iter__(self):
        for item in self.items:
            yield item
            self.count += 1

def prefetch(loader):
    batches = iter(loader)
    ahead = next(batches)
    for batch in batches:
        yield ahead
        ahead = batch
    yield ahead

def repeat(loader):
    while True:
        yield from prefetch(loader)
"""
LOOPS_WITH_WRAPPER = {
    "bar": "for epoch in Bar(range(5)):\n  for index, batch in (bar := Bar(enumerate(loader))):\n"
    "    assert index == bar.count == batch",
    "prefetch": "for epoch in range(5):\n  for index, batch in enumerate(prefetch(loader)):\n    assert index == batch",
    "next": "batches = repeat(loader)\nfor step in range(30):\n    batch = next(batches)",
}


def install_loader_wrappers(runner: Runner, loop: str) -> tuple[str, str]:
    """Returns the script and a directory for PYTHONPATH. The script reports how many steps it has not skipped."""
    (package := runner.cwd / "site-packages" / "wrappers").mkdir(parents=True)
    (package / "__init__.py").write_text(LOADER_WRAPPERS)
    script = f"""{SETUP}
from wrappers import Bar, prefetch, repeat
loader, seen = torch.utils.data.DataLoader(range(6)), []
{LOOPS_WITH_WRAPPER[loop]}
    seen.append(int(batch))
    os.environ["COUNT"] = str(int(os.environ.get("COUNT", 0)) + 1)
    train_step()
finish(seen, int(os.environ["COUNT"]))
"""
    return script, str(package.parent)


@pytest.mark.sampled
@pytest.mark.parametrize("loop", LOOPS_WITH_WRAPPER)
def test_resume_skips_steps_within_generator_of_library(loop: str, runner: Runner) -> None:
    script, path = install_loader_wrappers(runner, loop)
    ended = stop_and_resume(runner, script, PYTHONPATH=f"{path}:{os.environ['PYTHONPATH']}")
    assert results(ended) == [[30.0, [*range(6)] * 5, 2 + 10]]
    assert "warning:" not in ended.err


@pytest.mark.long
@pytest.mark.parametrize("loop", ["bar", "prefetch"])
def test_run_of_version_0_6_replays_generator_of_library(loop: str, release, runner: Runner) -> None:
    script, path = install_loader_wrappers(runner, loop)
    options = ("--workers", "1", "--steps", "20", "--checkpoint-every", "20")
    assert runner.start_run(script, *options, PYTHONPATH=f"{path}:{release('0.6.0')}").end().code == 0
    ended = runner.python("-m", "paceline", "resume", "--steps", "99", PYTHONPATH=f"{path}:{os.environ['PYTHONPATH']}")
    assert results(ended) == [[30.0, [*range(6)] * 5, 30]]


LOOPS_WITH_ISLICE = {
    "for": "for batch in itertools.islice(loader, 19):",
    "next": "batches = itertools.islice(loader, 19)\n  while (batch := next(batches, None)) is not None:",
    "not a loader": "batches = itertools.islice(range(20), 19)\n  while (batch := next(batches, None)) is not None:",
}


@pytest.mark.sampled
@pytest.mark.parametrize("loop", LOOPS_WITH_ISLICE)
def test_resume_at_first_batch_of_shortened_epoch_loses_no_batch(loop: str, runner: Runner) -> None:
    script = f"""{SETUP}
import itertools
loader, seen = torch.utils.data.DataLoader(range(20)), []
for epoch in range(2):
  {LOOPS_WITH_ISLICE[loop]}
    seen.append(int(batch))
    train_step()
finish(seen)
"""
    ended = stop_and_resume(runner, script)
    assert results(ended) == [[38.0, [*range(19)] * 2]]
    assert "warning:" not in ended.err


WHILE_BATCHES = "\n  while (batch := next({}, None)) is not None:"
LOOPS_OF_CHANGING_LENGTH = {
    "for": "for batch in itertools.islice(loader, length):",
    "next": "batches = itertools.islice(loader, length)" + WHILE_BATCHES.format("batches"),
    "in dict": "held = {0: itertools.islice(loader, length)}" + WHILE_BATCHES.format("held[0]"),
    "range": "batches = iter(range(length))" + WHILE_BATCHES.format("batches"),
    "list": "batches = iter([*range(length)])" + WHILE_BATCHES.format("batches"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("loop", LOOPS_OF_CHANGING_LENGTH)
def test_resumed_epoch_keeps_length(loop: str, runner: Runner) -> None:
    script = f"""{SETUP}
import itertools
loader, seen = torch.utils.data.DataLoader(range(20)), []
for epoch in range(2):
  length = 14 + 4 * epoch
  {LOOPS_OF_CHANGING_LENGTH[loop]}
    seen.append(int(batch))
    train_step()
finish(seen)
"""
    ended = stop_and_resume(runner, script)
    assert results(ended) == [[32.0, [*range(14), *range(18)]]]
    assert "warning:" not in ended.err


def test_wrapped_optimizer_that_repeats_closure_is_refused(runner: Runner) -> None:
    script = """
class Twice(torch.optim.SGD):
    def step(self, closure=None):
        super().step(closure)
        super().step(closure)

optimizer = Twice(module.parameters(), lr=1.0)
train_step()
optimizer.step(lambda: model(torch.ones(1, 1)).sum().backward())
"""
    ended = runner.run(SETUP + script, "--workers", "1")
    assert (ended.code, "Twice is not supported: it calls its closure several times" in ended.err) == (3, True), (
        ended.err
    )


def test_wrapped_optimizer_with_untestable_closure_is_not_refused(runner: Runner) -> None:
    script = """
class Scalars(torch.optim.SGD):
    def step(self, closure=None):
        self.param_groups[0]["params"][0].item()
        super().step(closure)

optimizer = Scalars(module.parameters(), lr=1.0)
train_step()
optimizer.step(lambda: model(torch.ones(1, 1)).sum().backward())
"""
    ended = runner.run(SETUP + script, "--workers", "1")
    assert (ended.code, "warning" in ended.err) == (0, False), ended.err


@pytest.mark.parametrize("ranks", [[1], pytest.param([0, 1], marks=pytest.mark.long)], ids=str)
def test_unforeseen_gradient_read_gets_one_warning(ranks: list[int], runner: Runner) -> None:
    script = f"""
for step in range(6):
    optimizer.zero_grad(set_to_none=False)
    for _ in range(2):
        model(torch.ones(1, 1)).sum().backward()
        if step > 3 and rank in {ranks}:
            print(getattr(module.weight, "grad").norm())
    torch.nn.utils.clip_grad_norm_(module.parameters(), 0.1)
    optimizer.step()
    if step > 3 and rank in {ranks}:
        print(getattr(module.weight, "grad").norm())
"""
    ended = runner.run(SETUP + script, "--workers", "2")
    assert (ended.code, ended.err.count("which is each rank's own gradient")) == (0, 1), ended.err
    assert "starts again" not in ended.err


def test_unforeseen_gradient_edit_applies_to_average(runner: Runner) -> None:
    """The ranks' gradients are -0.5 and -1.5, so clamping each would move the weight by 0.625, and not by 0.75."""
    script = """
for step in range(8):
    optimizer.zero_grad()
    (-model(torch.full((1, 1), 0.5 + rank)).sum()).backward()
    if step == 7:
        getattr(module.weight, "grad").data.clamp_(-0.75, 0.75)
    optimizer.step()
assert module.weight.item() == 7.75
"""
    ended = runner.run(SETUP + script, "--workers", "2")
    assert (ended.code, "begins to change p.grad" in ended.err) == (0, True), ended.err
