"""An unchanged script sees what it sees under torchrun. If paceline cannot give it that, it runs on torch's groups."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.ddp import snippets
from tests.support.ddp.commands import Oracle, assert_matches_torchrun, assert_refused, start_paceline
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

TORCH_GROUPS = ("--process-groups", "torch")
PACKAGE = """
import torch
from torch.utils.data.dataloader import DataLoader, _SingleProcessDataLoaderIter

@torch.no_grad()
def descend(parameters):
    for parameter in parameters:
        parameter -= 0.1 * parameter.grad
        parameter.grad = None

class Storage:
    pass

class Batch:
    def __init__(self, rows):
        self.x, self.storage = torch.stack(rows), Storage()

class Batches(_SingleProcessDataLoaderIter):
    pass

class StatefulBatches(Batches):
    def state_dict(self):
        return {"count": self._num_yielded}

    def load_state_dict(self, state):
        for _ in range(state["count"]):
            next(self)

class Loader(DataLoader):
    def __iter__(self):
        return Batches(self)

class StatefulLoader(DataLoader):
    def __iter__(self):
        return StatefulBatches(self)
"""
SETUP = """
import json, os, random, sys, time, torch, library
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
module = torch.nn.Linear(2, 1).double()

def compute_loss(model):
    return (model(torch.randn(4, 2).double()) - rank).square().mean()

def finish(*values):
    with open(f"result-{rank}.json", "w") as file:
        json.dump([module.bias.item(), *values], file)

"""
LIBRARY_UPDATE = """
model = DistributedDataParallel(module)
for _ in range(6):
    compute_loss(model).backward()
    library.descend(model.parameters())
finish()
"""
SCRIPT_BY_CASE = {
    "library_update": LIBRARY_UPDATE,
    "closure": """
model = DistributedDataParallel(module)
optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2)
for _ in range(3):
    optimizer.step(lambda: optimizer.zero_grad() or (loss := compute_loss(model)).backward() or loss * 0)
finish()
""",
    "no_sync": """
model = DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(3):
    with model.no_sync():
        compute_loss(model).backward()
    optimizer.step()
finish()
""",
    "outside_parameter": """
model, scale = DistributedDataParallel(module), torch.nn.Parameter(torch.ones(()))
optimizer = torch.optim.SGD([*model.parameters(), scale], 0.1)
for _ in range(3):
    (compute_loss(model) * scale).backward()
    optimizer.step()
finish(scale.item())
""",
    "clipping_of_untrained_parameter": """
model = DistributedDataParallel(module)
optimizer = torch.optim.SGD([module.bias], 0.1)
for _ in range(3):
    compute_loss(model).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
finish()
""",
}
UNTRAINED_CHANGES = """
module.average = torch.nn.Parameter(torch.zeros(1).double())
model = DistributedDataParallel(module, find_unused_parameters=True)
optimizer = torch.optim.SGD([module.bias], 0.1)
for _ in range(6):
    compute_loss(model).backward()
    optimizer.step()
    module.average.data.lerp_(module.bias.data, 0.5)
module.half()
"""
LOADER_LOOP = """
model = DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = {loader}(torch.randn(41, 2).double(), 2, shuffle=True, collate_fn={collate})
total = 0.0
for epoch in range(2):
    for batch in loader:
        os.environ["PASSES"] = os.environ.get("PASSES", "") + "."  # no restart restores it
        optimizer.zero_grad()
        model(getattr(batch, "x", batch)).square().mean().backward()
        optimizer.step()
        total += getattr(batch, "x", batch).sum().item()
finish(total, len(os.environ["PASSES"]))
"""
SEEDS_FROM_CLOCK = """
torch.manual_seed(time.time_ns())
random.seed()
rank and torch.seed()
module, split = torch.nn.Linear(2, 1).double(), random.random()
module.weight.requires_grad_(False)
model = DistributedDataParallel(module)
optimizer = torch.optim.SGD([module.bias], 0.1)
for _ in range(8):
    compute_loss(model).backward()
    optimizer.step()
    finish(split, module.weight.tolist())
"""
LOSS_LOOP = """
model = DistributedDataParallel(module)
optimizer = torch.optim.SGD(model.parameters(), 0.0)
for step in range(1, 13):
    loss = compute_loss(model) * 0 + 7.25
    {}
    optimizer.step()
"""
LAUNCHES = """
import paceline

def train(rank):
    import accelerate, torch
    accelerator = accelerate.Accelerator()
    model = torch.nn.Linear(1, 1)
    loader = torch.utils.data.DataLoader(torch.arange(64.0).view(-1, 1), 8)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-4), loader)
    for batch in loader:
        accelerator.backward(model(batch).square().mean())
        {}
    print("batches:", len(loader), "biases:", len(accelerator.gather(model.module.bias.data).unique()))

if __name__ == "__main__":
    paceline.launch(train)
"""


@pytest.fixture(autouse=True)
def _install_package(runner: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    (runner.cwd / "site-packages").mkdir()
    runner.write("site-packages/library.py", PACKAGE)
    monkeypatch.setenv("PYTHONPATH", str(runner.cwd / "site-packages"), prepend=":")


def pop_results(ended: CommandResult) -> list[list]:
    assert ended.code == 0, ended.out + ended.err
    paths = sorted(ended.cwd.glob("result-*.json"))
    results = [json.loads(path.read_text()) for path in paths]
    for path in paths:
        path.unlink()
    assert len(results) == 2
    return results


def run_torchrun(runner: Runner) -> CommandResult:
    options = "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2"
    runner.write("oracle.py", (runner.cwd / "train.py").read_text() + "dist.barrier()\nos._exit(0)\n")
    return runner.python("-m", "torch.distributed.run", *options, "oracle.py", GLOO_SOCKET_IFNAME="lo")


@pytest.mark.parametrize("case", [pytest.param("library_update", marks=pytest.mark.slow), *[*SCRIPT_BY_CASE][1:]])
def test_unknown_kind_of_step_falls_back_and_matches_torchrun(case: str, runner: Runner) -> None:
    ended = runner.run(SETUP + SCRIPT_BY_CASE[case])
    assert ended.err.count("it starts again") == 1, ended.err
    assert pop_results(ended) == pop_results(run_torchrun(runner))


def test_options_that_rule_out_fallback_get_command_that_works(runner: Runner) -> None:
    ended = runner.run(SETUP + LIBRARY_UPDATE, "--pace", "local:4")
    assert_refused(ended, "does not work with torch's process groups", fix="train.py")
    assert "--pace" not in ended.error.partition("fix:")[2]


def test_averaged_update_continues_with_warning_if_fallback_is_ruled_out(runner: Runner) -> None:
    ended = runner.run(SETUP + LIBRARY_UPDATE, "--process-groups", "paceline")
    assert ended.err.count("no checkpoint has these updates") == 1, ended.err
    first, second = pop_results(ended)
    assert first == second == pytest.approx(pop_results(run_torchrun(runner))[0])


def test_moving_average_and_export_of_untrained_weights_need_no_fallback(runner: Runner) -> None:
    ended = runner.run(SETUP + UNTRAINED_CHANGES)
    assert (ended.code, "starts again" in ended.err, "warning" in ended.err) == (0, False, False), ended.err


@pytest.mark.parametrize("groups", ["paceline", pytest.param("torch", marks=pytest.mark.slow)])
def test_ctrl_c_stops_script_without_optimizer(groups: str, runner: Runner) -> None:
    pause_points.prepare(runner, [3])
    loop = LIBRARY_UPDATE.replace("_ in range(6):", "step in range(10**6):\n    (step, rank) == (3, 0) and stand(3)")
    running = runner.start_run(f"from standing import stand\n{SETUP}{loop}", "--process-groups", groups)
    with pause_points.paused_at(runner, running, 3) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    stopped = running.end()
    assert (stopped.code, "no checkpoint" in stopped.err, "in time" in stopped.err) == (130, True, False), stopped.err


@pytest.mark.parametrize("optimizer", [pytest.param("adam", marks=pytest.mark.slow), "sgd", "custom"])
def test_optimizer_state_norms_and_buffers_match_torchrun(optimizer: str, runner: Runner, oracle: Oracle) -> None:
    command, faults = f"hidden_state.py {optimizer}", "0:before_step:8,1:before_step:14"
    ended = start_paceline(runner, command, faults=faults).end()
    assert_matches_torchrun(ended, oracle(command), faults)
    assert ("starts again" in ended.err, ended.summary["steps"]) == (False, 19), ended.err


@pytest.mark.parametrize(
    ("loader", "collate", "groups"),
    [
        pytest.param("library.StatefulLoader", "None", "torch", marks=pytest.mark.slow),
        ("library.Loader", "library.Batch", "paceline"),
        ("torch.utils.data.DataLoader", "library.Batch", "paceline"),
    ],
)
def test_resume_skips_with_loader_or_batch_of_library(loader: str, collate: str, groups: str, runner: Runner) -> None:
    script = SETUP + LOADER_LOOP.format(loader=loader, collate=collate)
    stopped = runner.run(script, "--process-groups", groups, "--steps", "30", "--checkpoint-every", "30")
    resumed = resume_run(runner, stopped, "--steps", "100")
    assert "warning" not in stopped.err + resumed.err, stopped.err + resumed.err
    for (*values, passes), (*expected, _) in zip(pop_results(resumed), pop_results(run_torchrun(runner)), strict=True):
        assert (values, passes) == (pytest.approx(expected), 2 + 12)


@pytest.mark.parametrize("groups", [pytest.param("paceline", marks=pytest.mark.slow), "torch"])
def test_resume_keeps_seeds_from_clock(groups: str, runner: Runner) -> None:
    stopped = runner.run(
        SETUP + SEEDS_FROM_CLOCK, "--process-groups", groups, "--steps", "5", "--checkpoint-every", "5"
    )
    before = [values for _, *values in pop_results(stopped)]
    assert [values for _, *values in pop_results(resume_run(runner, stopped, "--steps", "100"))] == before


@pytest.mark.parametrize(
    ("backward", "shown"),
    [("rank and torch.autograd.backward(loss)", 7.25), ("(loss * torch.tensor(512)).backward()", None)],
)
def test_loss_on_torch_groups_is_that_of_script_or_none(backward: str, shown: float | None, runner: Runner) -> None:
    script = SETUP + LOSS_LOOP.format(backward).replace("DistributedDataParallel(module)", "module")
    ended = runner.run(script, *TORCH_GROUPS)
    assert (ended.code, ended.summary["steps"], ended.summary["loss"]) == (0, 12, shown), ended.err
    assert "run.log" not in ended.err


def test_checkpoint_with_nan_does_not_replace_good_one(runner: Runner) -> None:
    script = SETUP + LOSS_LOOP.format("(compute_loss(model) / (step != 6)).backward()")
    ended = runner.run(script, *TORCH_GROUPS, "--checkpoint-every", "2")
    assert ("weights contain NaN" in ended.err, "gradients are finite" in ended.err) == (True, False), ended.err
    assert max(path.name for path in ended.directory.glob("checkpoints/step-*")) == "step-00000004"


@pytest.mark.parametrize(
    "step",
    [pytest.param("optimizer.step()", marks=pytest.mark.slow), "__import__('library').descend(model.parameters())"],
)
def test_launched_function_of_accelerate_trains_one_model(step: str, runner: Runner) -> None:
    pytest.importorskip("accelerate")
    ended = runner.python(runner.write("cell.py", LAUNCHES.format(step)).name)
    assert (ended.code, "batches: 4 biases: 1" in ended.out) == (0, True), ended.out + ended.err


def test_refused_feature_of_launched_function_falls_back(runner: Runner) -> None:
    body = "".join(f"    {line}\n" for line in snippets.NEED_TORCH_GROUPS["send"][0].splitlines())
    script = f"import paceline\ndef main(_):\n{body}if __name__ == '__main__':\n    paceline.launch(main)\n"
    ended = runner.python(runner.write("cell.py", script).name)
    assert (ended.code, ended.err.count('pass process_groups="torch"')) == (0, 1), ended.err
