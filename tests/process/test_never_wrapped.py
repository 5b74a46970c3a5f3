"""A script that never wraps does not train as separate copies, unless it reads its rank."""

import signal

import pytest

from tests.support.processes.runner import Runner

WARNING = "the script never called run.wrap"
PLAIN = """
import torch

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def train():
    for _ in range(20):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
"""
SHARING = """
import torch

import paceline

def share(model):
    paceline.init().wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
"""


@pytest.mark.slow
def test_plain_script_runs_on_one_worker_with_checkpoints(runner: Runner) -> None:
    ended = runner.run(PLAIN + "train()", "--checkpoint-every=10")
    assert (ended.code, ended.summary["steps"]) == (0, 20), ended.err
    assert "1 worker " in ended.err
    assert "checkpoint of step 20" in ended.err
    assert "warning" not in ended.err


@pytest.mark.long
def test_check_tries_plain_script_on_one_worker(runner: Runner) -> None:
    runner.write("train.py", PLAIN + "        optimizer.zero_grad()\ntrain()")
    ended = runner.paceline("check", "train.py")
    assert (ended.code, "with 1 worker" in ended.out + ended.err) == (0, True), ended.out + ended.err


@pytest.mark.long
def test_plain_loop_that_source_hides_starts_again_on_one_worker(runner: Runner) -> None:
    runner.write("hidden.py", PLAIN)
    ended = runner.run("__import__('hid' + 'den').train()")
    assert (ended.code, ended.summary["steps"]) == (0, 20), ended.err
    assert "add --workers 1" in ended.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [("--workers", "2"), pytest.param(("--hosts", "localhost:2"), marks=pytest.mark.long)]
)
def test_plain_script_on_several_workers_ends_with_lines_to_add(options: tuple[str, ...], runner: Runner) -> None:
    ended = runner.run(PLAIN + "train()\nopen('trained', 'w').close()", *options)
    assert ended.code == 2
    assert "import paceline\n    model, optimizer, loader = paceline.wrap(model, optimizer, loader)" in ended.err
    assert not (runner.cwd / "trained").exists()


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), pytest.param(("--hosts", "localhost:2"), marks=pytest.mark.long)])
def test_unwrapped_script_is_refused_at_first_step(options: tuple[str, ...], runner: Runner) -> None:
    ended = runner.run("import paceline" + PLAIN + "while True:\n    train()\n", *options)
    assert (ended.code, WARNING in ended.error) == (2, True), ended.err


@pytest.mark.long
def test_unwrapped_script_that_reads_rank_warns_once(runner: Runner) -> None:
    waits = "import os, select\ntrain()\nwhile not os.path.exists('end'):\n    select.select([], [], [], 0.05)\n"
    running = runner.start_run("import paceline\nprint(paceline.init().rank)" + PLAIN + waits)
    running.wait_for_output(WARNING)
    runner.write("end", "")
    ended = running.end()
    assert (ended.code, ended.err.count(WARNING)) == (0, 1)
    assert "done · no step was recorded" in ended.err


@pytest.mark.slow
def test_ctrl_c_and_resume_explain_why_unwrapped_script_has_no_checkpoint(runner: Runner) -> None:
    running = runner.start_run("import paceline" + PLAIN + "while True:\n    train()\n", "--workers", "1")
    running.wait_for_output(WARNING)
    running.signal(signal.SIGINT)
    stopped = running.end()
    assert "saving a checkpoint" not in stopped.err
    assert f"No checkpoint was saved: {WARNING}" in stopped.err
    assert WARNING in runner.paceline("resume").error


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "rest",
    [
        pytest.param("train()\nfrom sharing import share\nshare(model)", id="fits something before it wraps"),
        pytest.param("__import__('shar' + 'ing').share(torch.nn.Linear(2, 1))\ntrain()", id="a library wraps"),
    ],
)
def test_wrapped_script_gets_no_warning(rest: str, runner: Runner) -> None:
    runner.write("sharing.py", SHARING)
    ended = runner.run(PLAIN + rest)
    assert ended.code == 0, ended.err
    assert WARNING not in ended.err


@pytest.mark.slow
def test_help_output_gets_no_warning(runner: Runner) -> None:
    ended = runner.run("import argparse; argparse.ArgumentParser().parse_args()", args=["--help"])
    assert (ended.code, WARNING in ended.err) == (0, False)
