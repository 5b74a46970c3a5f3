"""A restarted script that copies its model or loads its own checkpoint ends like an uninterrupted one, or stops."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

SCRIPT = """
import copy, os, signal
import torch
from torch.utils.data import DataLoader, TensorDataset
import paceline

def die_once(step):
    if "KILL" in os.environ and (run.step, run.rank) == (step, 1) and not os.path.exists("died"):
        os.close(os.open("died", os.O_CREAT))
        os.kill(os.getpid(), signal.SIGKILL)

def loss_of(x):
    return (model(x) - x.sum(1, keepdim=True)).square().mean()

torch.manual_seed(0)
data = TensorDataset(torch.randn(32, 2))
model = torch.nn.Sequential(torch.nn.Linear(2, 2), {layer}, torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
first, initial = 0, model[0].weight.tolist()
{before_wrap}
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, batch_size=4))
{after_wrap}
history = []
for epoch in range(first, {epochs}):
    for (x,) in loader:
        optimizer.zero_grad()
        ({loss}).backward()
        die_once(10)
        optimizer.step()
        {after_step}
    history.append(run.sum(epoch))
    {after_epoch}
print({result})
"""
DEFAULTS = {
    **dict.fromkeys(("before_wrap", "after_wrap", "after_step", "after_epoch"), "pass"),
    "layer": "torch.nn.Tanh()",
    "epochs": "5",
    "loss": "loss_of(x)",
    "result": "run.step, history, model[0].weight.tolist()",
}
OWN_CHECKPOINT = {
    "layer": "torch.nn.BatchNorm1d(2)",
    "before_wrap": "if os.path.exists('own.pt'): weights, first = torch.load('own.pt'); model.load_state_dict(weights)",
    "after_epoch": "if run.is_main and not run.finished: torch.save((model.state_dict(), epoch + 1), 'own.pt')",
}
REFERENCE_MODEL = {
    "after_wrap": "reference = copy.deepcopy(model).requires_grad_(False)\n"
    "views = model.state_dict()\n"
    "if run.is_main: torch.save(views, 'initial.pt')",
    "loss": "loss_of(x) + (model(x) - reference(x)).square().mean()",
}
COPY_AFTER_EVALUATION = REFERENCE_MODEL | {
    "after_wrap": "with torch.no_grad(): run.sum(sum(loss_of(x) for (x,) in run.wrap(DataLoader(data, 8))))\n"
    + REFERENCE_MODEL["after_wrap"]
}
INNER_EVALUATION = {
    "after_wrap": "evaluate = torch.no_grad()(lambda: sum(len(x) for (x,) in loader))",
    "after_step": "if run.step % 2 == 0: history.append(evaluate())",
}
CYCLED_LOOP = """
for _ in range(12):
    optimizer.zero_grad()
    loss_of(next(batches)[0]).backward()
    optimizer.step()
"""


def script(**parts: str) -> str:
    return SCRIPT.format(**DEFAULTS | parts)


def last_line(ended: CommandResult, rank: int = 0) -> str:
    assert ended.code == 0, ended.err
    return ended.log(rank).splitlines()[-1]


def stop_in_third_epoch(runner: Runner, text: str) -> CommandResult:
    ended = runner.run(text, "--checkpoint-every", "10", "--steps", "10")
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "parts",
    [OWN_CHECKPOINT, REFERENCE_MODEL, COPY_AFTER_EVALUATION, INNER_EVALUATION],
    ids=["own checkpoint", "reference model", "copy after an evaluation", "evaluation on the training loader"],
)
def test_resume_is_bit_exact_and_silent(parts: dict[str, str], runner: Runner) -> None:
    expected = last_line(runner.run(script(**parts)))
    (runner.cwd / "own.pt").unlink(missing_ok=True)
    ended = resume_run(runner, stop_in_third_epoch(runner, script(**parts)), "--steps", "99")
    assert last_line(ended) == expected
    assert "warning" not in ended.err


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "async", "local:2"])
def test_replacement_copies_initial_weights_and_keeps_live_views(pace: str, runner: Runner) -> None:
    states = "reference.state_dict(), torch.load('initial.pt'), views"
    same = f"[state['0.weight'].tolist() == initial for state in ({states})]"
    text = script(**REFERENCE_MODEL, result=same).replace("== (step, 1)", ">= (step, 1) and run.rank")
    ended = runner.start_run(text, "--pace", pace, "--assign", "round_robin", KILL="1").end()
    assert (last_line(ended, 1), (runner.cwd / "died").exists()) == ("[True, True, False]", True)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("parts", [OWN_CHECKPOINT, INNER_EVALUATION], ids=["own checkpoint", "inner evaluation"])
def test_replacement_trains_each_sample_once(parts: dict[str, str], runner: Runner) -> None:
    ended = runner.start_run(script(**parts, result="epoch"), KILL="1").end()
    assert (last_line(ended, 1), ended.summary["samples"], (runner.cwd / "died").exists()) == ("4", 5 * 32, True)


@pytest.mark.slow
@pytest.mark.sampled
def test_replayed_batches_leave_saved_files_alone(runner: Runner) -> None:
    save = "torch.save(model[0].weight.tolist(), f'{epoch}-{int(x.sum() * 1e4)}.pt')"
    text = script(after_step=save, epochs="2", result="[torch.load(f) for f in sorted(os.listdir()) if '.pt' in f]")
    text = text.replace("(step, 1)", "(step + 4, 0)")
    expected = last_line(runner.run(text, "--workers", "1"))
    assert last_line(runner.start_run(text, "--workers", "1", KILL="1").end()) == expected
    assert (runner.cwd / "died").exists()


@pytest.mark.long
@pytest.mark.parametrize(("epochs", "options"), [("0", ["--allow-changes"]), ("0 if run.step else 5", [])])
def test_script_that_leaves_out_training_gets_trained_weights(epochs: str, options: list[str], runner: Runner) -> None:
    stopped = stop_in_third_epoch(runner, script())
    runner.write("train.py", script(epochs=epochs, result="'trained', model[0].weight.tolist() != initial"))
    assert "trained True" in resume_run(runner, stopped, "--steps", "99", *options).log(0)


@pytest.mark.slow
@pytest.mark.sampled
def test_temporary_path_and_cached_batches_are_named(runner: Runner) -> None:
    setup = "import itertools, tempfile; path = tempfile.mkdtemp(); batches = itertools.cycle(loader)"
    text = script(after_wrap=setup, epochs="0", result="os.listdir(path)").replace("history = []", CYCLED_LOOP)
    stopped = stop_in_third_epoch(runner, text)
    assert "after the first pass over loader 0, a resume is refused" in stopped.err
    assert "error: the resumed script would train on only a part" in resume_run(runner, stopped, "--steps", "99").err
    assert "path: a new temporary path" in resume_run(runner, stopped, "--steps", "99", "--allow-changes").err


def cycled_script(kill_step: int = 0) -> str:
    """One worker has 8 batches in a pass, and takes 12 steps."""
    text = script(after_wrap="import itertools; batches = itertools.cycle(loader)", epochs="0")
    loop = f"history = []{CYCLED_LOOP}    die_once({kill_step})"
    return text.replace("history = []", loop).replace("(step, 1)", "(step, 0)")


@pytest.mark.long
def test_restart_in_first_pass_of_cycle_is_exact(runner: Runner) -> None:
    text = cycled_script(kill_step=3)
    expected = last_line(runner.run(text, "--workers", "1"))
    assert last_line(runner.start_run(text, "--workers", "1", KILL="1").end()) == expected
    assert (runner.cwd / "died").exists()
    stopped = runner.run(text, "--workers", "1", "--checkpoint-every", "2", "--steps", "2")
    assert last_line(resume_run(runner, stopped, "--steps", "99")) == expected


@pytest.mark.slow
def test_kill_after_first_pass_of_cycle_ends_run(runner: Runner) -> None:
    ended = runner.start_run(cycled_script(kill_step=10), "--workers", "1", KILL="1").end()
    assert (ended.code, ended.summary["steps"] <= 10) == (3, True), ended.err
    assert "the restarted worker 0 would train on only a part of loader 0" in ended.error


@pytest.mark.slow
def test_refusal_note_or_nothing_depends_on_use_of_variable(runner: Runner) -> None:
    setup = """
import time
target = torch.full((1,), os.getpid() * 1e-9)
shown = target * 2
elapsed = torch.zeros(1) + time.perf_counter()
"""
    text = script(after_wrap=setup, loss="loss_of(x + target)", result="shown, time.perf_counter() - elapsed")
    refused = resume_run(runner, stopped := stop_in_third_epoch(runner, text), "--steps", "99")
    assert (refused.code, "would train with other values of `target`\n" in refused.err) == (3, True), refused.err
    ended = resume_run(runner, stopped, "--steps", "99", "--allow-changes")
    assert "warning: the resumed script would train with other values of `target`\n" in ended.err
    assert "note: the resumed script may print other values of `shown` than an uninterrupted run\n" in ended.err
    assert "elapsed" not in ended.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "sentence"),
    [
        ({"epochs": "1 if os.path.exists('own') else 5"}, "has trained nothing"),
        ({"before_wrap": "first = 4 * os.path.exists('own')"}, "epochs would be left out"),
    ],
    ids=["too few epochs", "newer checkpoint"],
)
def test_resume_that_would_leave_out_epochs_keeps_checkpoint(
    parts: dict[str, str], sentence: str, runner: Runner
) -> None:
    stopped = stop_in_third_epoch(runner, script(**parts))
    runner.write("own", "")
    refused = resume_run(runner, stopped, "--steps", "99")
    assert (refused.code != 0, sentence in refused.err, "--allow-changes" in refused.err) == (True, True, True)
    (runner.cwd / "own").unlink()
    assert last_line(resume_run(runner, stopped, "--steps", "99")).startswith("20 [0, 2, 4, 6, 8]")
