"""Runs with ``--copy-to`` continue after all disks are lost. The oracles: an undisturbed run, and counts of samples."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import pause_points
from tests.support.processes.resumes import interrupt_run
from tests.support.processes.runner import Runner, RunningCommand
from tests.support.processes.training import TRAINING, final_values
from tests.support.s3_server import ACCESS_KEY, BUCKET, SECRET_KEY, start_s3_server

pytestmark = pytest.mark.timeout(400)
HEAD_CPUS = 2  # of the Ray cluster

SAMPLES, EPOCHS = 96, 3
# Waits in the second epoch, after the checkpoint of step 15. ``sums`` is a variable of the script, made of run.sum.
COUNTING_SCRIPT = f"""
import json

import torch
from standing import stand

import paceline

run = paceline.init()
model = torch.nn.ParameterDict({{"counts": torch.zeros({SAMPLES})}})
optimizer = torch.optim.Adam(model.parameters(), lr=1.0, betas=(0.0, 0.0), eps=1e-20)
loader = torch.utils.data.DataLoader(torch.arange({SAMPLES}), batch_size=4, shuffle=True)
model, optimizer, loader = run.wrap(model, optimizer, loader)
sums = []
for epoch in range({EPOCHS}):
    seen = 0
    for numbers in loader:
        optimizer.zero_grad()
        (-model["counts"][numbers].sum()).backward()
        optimizer.step()
        seen += len(numbers)
        if run.step == 19 and run.is_main:
            stand(19)
    sums.append(run.sum(seen))
if run.is_main:
    json.dump([model["counts"].detach().round().tolist(), sums], open("result.json", "w"))
"""
TORCHRUN = ("-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "2", "--standalone")


@pytest.fixture
def s3_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with start_s3_server(tmp_path_factory.mktemp("s3")):
        yield f"s3://{BUCKET}/runs"


@pytest.fixture
def counting(runner: Runner) -> Runner:
    pause_points.prepare(runner, [19])
    runner.write("train.py", COUNTING_SCRIPT)
    return runner


def lose_everything_after_copy(runner: Runner, running: RunningCommand) -> None:
    running.wait_for_output("stands at 19.")
    running.wait_for_output("step 15 is copied to ")
    running.close()
    shutil.rmtree(runner.cwd / "runs")


def assert_each_sample_counted_once(runner: Runner) -> None:
    assert json.loads((runner.cwd / "result.json").read_text()) == [[EPOCHS] * SAMPLES, [SAMPLES] * EPOCHS]


@pytest.mark.long
def test_ctrl_c_and_resume_from_store_is_bit_exact(runner: Runner) -> None:
    address = f"file://{runner.cwd}/store"
    pause_points.prepare(runner, [])
    whole = runner.run(TRAINING, args=["3", "0"])
    expected = final_values(whole), [metric["step"] for metric in whole.metrics], whole.summary["samples"]
    interrupt_run(runner, TRAINING, "--copy-to", address, args=["3", "17"], place=17)
    shutil.rmtree(runner.cwd / "runs")
    ended = runner.paceline("resume", "--json", address)
    assert (final_values(ended), [metric["step"] for metric in ended.metrics], ended.summary["samples"]) == expected
    assert "continues after step" in ended.err


@pytest.mark.long
@pytest.mark.parametrize(("options", "epochs"), [((), "2"), (("--steps", "17"), "3"), (("--epochs", "2"), "3")])
def test_finished_copy_continues_from_last_step(options: tuple[str, ...], epochs: str, runner: Runner) -> None:
    """Each run ends before its first automatic checkpoint, and later than its first epoch."""
    address = f"file://{runner.cwd}/store"
    script = COUNTING_SCRIPT.replace("from standing import stand", "stand = print")
    runner.write("train.py", script.replace(f"range({EPOCHS})", f"range({epochs})"))
    first = runner.paceline("run", "--json", *options, "--copy-to", address, "train.py")
    steps = first.summary["steps"]
    shutil.rmtree(runner.cwd / "runs")
    runner.write("train.py", script)
    ended = runner.paceline("resume", "--json", "--steps", "99", "--epochs", "3", address)
    assert (ended.code, f"continues after step {steps}," in ended.err) == (0, True), ended.err
    assert_each_sample_counted_once(runner)


@pytest.mark.long
def test_edited_job_begins_new_run_and_original_job_resumes(counting: Runner) -> None:
    variables = {"PACELINE_COPY_TO": f"file://{counting.cwd}/store", "PACELINE_RESUME": "last"}
    options = ("--checkpoint-every", "15")
    lose_everything_after_copy(counting, counting.start_run("train.py", *options, **variables))
    counting.write("train.py", COUNTING_SCRIPT.replace("lr=1.0", "lr=2.0"))
    other = counting.start_run("train.py", *options, **variables).end()
    assert ("this job differs in train.py" in other.err, "continues after step" in other.err) == (True, False)
    counting.write("train.py", COUNTING_SCRIPT)
    assert "continues after step 15" in counting.start_run("train.py", *options, **variables).end().err
    assert_each_sample_counted_once(counting)


@pytest.mark.long
def test_continued_job_keeps_number_of_workers(counting: Runner) -> None:
    """The default number depends on the machine's GPUs."""
    variables = {"PACELINE_COPY_TO": f"file://{counting.cwd}/store", "PACELINE_RESUME": "last"}
    options = ("--checkpoint-every", "15")
    lose_everything_after_copy(counting, counting.start_run("train.py", "--workers", "1", *options, **variables))
    ended = counting.start_run("train.py", *options, **variables).end()
    assert ("continues after step 15" in ended.err, "1 worker on this machine" in ended.err) == (True, True)
    assert_each_sample_counted_once(counting)


@pytest.mark.slow
def test_resume_from_s3_counts_each_sample_once(counting: Runner, s3_address: str) -> None:
    lose_everything_after_copy(
        counting, counting.start_run("train.py", "--copy-to", s3_address, "--checkpoint-every", "15")
    )
    ended = counting.paceline("resume", "--json", s3_address)
    assert (ended.code, "continues after step 15" in ended.err) == (0, True), ended.err
    assert_each_sample_counted_once(counting)
    written = b"".join(path.read_bytes() for path in ended.directory.rglob("*") if path.is_file())
    assert not [key for key in (ACCESS_KEY, SECRET_KEY) if key.encode() in written or key in ended.err]


@pytest.mark.long
def test_refusing_s3_store_warns_once_and_run_finishes(counting: Runner, s3_address: str) -> None:
    (counting.cwd / "stood-19").touch()
    options = ("--copy-to", s3_address, "--checkpoint-every", "5")
    ended = counting.start_run("train.py", *options, AWS_SECRET_ACCESS_KEY="wrong-secret").end()
    assert ended.code == 0, ended.err
    assert_each_sample_counted_once(counting)
    assert ended.err.count("checkpoints are not copied") == ended.err.count("the end of the run is not copied") == 1
    assert "wrong-secret" not in ended.err


@pytest.mark.long
@pytest.mark.parametrize("starter", ["torchrun", "hosts", "ray"])
def test_requeued_job_continues_from_store(starter: str, counting: Runner, request: Any, tmp_path: Path) -> None:
    command = ("-m", "paceline", "run", "--hosts", "localhost:2") if starter == "hosts" else TORCHRUN
    if starter == "ray":
        cluster = request.getfixturevalue("cluster")
        command = ("-m", "paceline", "run", "--engine", "ray", "--ray-address", cluster.address)
    variables = {"PACELINE_COPY_TO": f"file://{tmp_path}/store", "PACELINE_RESUME": "last"}
    running = counting.start(*command, "train.py", **variables)
    with pause_points.paused_at(counting, running, 19) as events:
        running.signal(signal.SIGTERM)
        events.wait_for_output("stopping after this step")
    running.end()
    shutil.rmtree(counting.cwd / "runs")
    ended = counting.start(*command, "train.py", **variables).end()
    assert (ended.code, "continues after step" in ended.out + ended.err) == (0, True), ended.out + ended.err
    assert_each_sample_counted_once(counting)
    shutil.rmtree(counting.cwd / "runs")
    counting.start(*command, "train.py", **variables).wait_for_output("is done, so PACELINE_RESUME=last begins a new")
