"""Commands that run a script only to learn something leave its files and its trackers' runs as they were."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path
from textwrap import indent

import pytest

from tests.support.processes.runner import CommandResult, Runner

WRITES = """
import os, shutil, sqlite3, subprocess

open("log.txt", "a").write("more")
assert open("log.txt").read() == "old" + "more"
shutil.rmtree("out")
os.makedirs("out/plots")
assert os.listdir("out") == ["plots"]
open("new.pt", "w").write("new")
os.replace("new.pt", "best.pt")
assert open("best.pt").read() == "new"
sqlite3.connect("runs.db").execute("create table runs (loss)").connection.close()
subprocess.run(["sh", "-c", "rm log.txt; echo new > shell.txt"], check=True)
assert sorted(os.listdir()) == ["best.pt", "out", "runs.db", "shell.txt", "train.py"]
try:
    open(os.environ["FOLDER"] + "/best.pt", "w").write("by its whole path")
except PermissionError:
    pass
"""
TRAINS = """
import os

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
assert not run.is_main
assert os.environ["WANDB_MODE"] == os.environ["SWANLAB_MODE"] == "disabled"
assert "MLFLOW_TRACKING_URI" not in os.environ
model = nn.Linear(10, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = DataLoader(TensorDataset(torch.randn(4096, 10)), batch_size=8)
model, optimizer, loader = run.wrap(model, optimizer, loader)
torch.save({"epoch": 1}, f"best.pt{run.rank}")
for (x,) in loader:
    loss = model(x).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    run.log(loss=loss)
"""
TRIAL = """
import subprocess, sys
from paceline.core.process.sandboxed_run import sandboxed
with sandboxed():
    enter_sandbox = "from paceline.core.process.sandboxed_run import enter_sandbox; enter_sandbox(); "
    sys.exit(subprocess.run([sys.executable, "-c", enter_sandbox + "exec(open('train.py').read())"]).returncode)
"""
MEASURED = """
from pathlib import Path
from paceline.cli.planning import benchmark
from paceline.cli.planning.plan_candidates import CandidateConfig
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.run.local_launch import launch_locally
benchmark.TRIAL_DURATION_S = 0.1  # ends amid the training
candidate = CandidateConfig("x", Job("train", workers=2))
way = benchmark.benchmark_candidate(candidate, Script(Path("train.py")), launch_locally)
if way.failure: raise way.failure
print(way.samples_per_s, way.memory_bytes)
"""
SOON = "from paceline.cli.commands import run; run.BENCHMARK_TIMEOUT_S = 3.0"
# In a user namespace that allows neither mounts nor namespaces, as most containers do.
IN_CONTAINER = (
    "unshare", "--user", "--map-root-user", "sh", "-c",
    'echo 0 > /proc/sys/user/max_user_namespaces; exec setpriv --bounding-set -sys_admin --inh-caps -sys_admin "$@"',
    "sh",
)  # fmt: skip


@pytest.fixture(params=["here", pytest.param("in a container", marks=pytest.mark.long)])
def sandbox_prefix(request: pytest.FixtureRequest) -> tuple[str, ...]:
    is_container = subprocess.run([*IN_CONTAINER, "true"], capture_output=True, check=False).returncode != 0
    return () if request.param == "here" or is_container else IN_CONTAINER


@pytest.mark.slow
def test_trial_file_changes_are_visible_only_to_script(runner: Runner, sandbox_prefix: tuple[str, ...]) -> None:
    ended = assert_no_side_effects(runner, sandbox_prefix, WRITES, "-c", TRIAL)
    assert ended.code == 0, ended.err


@pytest.mark.long
def test_plan_trial_leaves_no_file_process_or_tracker(runner: Runner, sandbox_prefix: tuple[str, ...]) -> None:
    script = f"{TRAINS.partition('model =')[0]}if run.rank == 0:{indent(WRITES, '    ')}{TRAINS}"
    ended = assert_no_side_effects(runner, sandbox_prefix, script, "-c", MEASURED)
    assert ended.code == 0, ended.err
    speed, memory_bytes = map(float, ended.out.split())
    assert speed > 0
    assert memory_bytes > 5e7  # torch alone takes more


@pytest.mark.long
def test_trial_ends_if_script_never_trains(runner: Runner) -> None:
    ended = assert_no_side_effects(runner, (), "import time; time.sleep(1000)", "-c", f"{SOON}{MEASURED}")
    assert "ConfigError: the script has not begun to train" in ended.err


@pytest.mark.long
def test_dry_run_changes_no_file_and_starts_no_tracker(runner: Runner) -> None:
    command = ("run", "--workers", "2", "--layout", "pipeline:2", "--dry-run", "train.py")
    script = WRITES + TRAINS.replace("Linear(10, 1)", "Sequential(nn.Linear(10, 10), nn.Linear(10, 1))")
    ended = assert_no_side_effects(runner, (), script, "-m", "paceline", *command)
    assert "2 workers together: " in ended.out, ended.out + ended.err


def assert_no_side_effects(runner: Runner, place: tuple[str, ...], script: str, *arguments: str) -> CommandResult:
    """Runs a command, waits until all processes that came from it have ended, and compares all files, also temporary
    ones."""
    for name, text in {"train.py": script, "best.pt": "trained for a week", "log.txt": "old"}.items():
        runner.write(name, text)
    (runner.cwd / "out").mkdir()
    runner.write("out/curve.png", "a plot")
    before = snapshot_files(runner.cwd)
    variables = {"FOLDER": str(runner.cwd), "MLFLOW_TRACKING_URI": "databricks", "PYTHONDONTWRITEBYTECODE": "1"}
    with tempfile.TemporaryDirectory() as temporary:
        ended = runner.start_in(place, *arguments, TMPDIR=temporary, **variables).end()
        assert not snapshot_files(Path(temporary))
    assert snapshot_files(runner.cwd) == before
    return ended


def snapshot_files(directory: Path) -> dict[str, bytes | None]:
    return {str(path): path.read_bytes() if path.is_file() else None for path in sorted(directory.rglob("*"))}
