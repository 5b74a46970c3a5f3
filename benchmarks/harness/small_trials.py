"""Runs a trial of ``benchmarks.final_model`` as a user would, and scores the model that its script has saved."""

from __future__ import annotations

import math
import shlex
import subprocess
import sys
import time
from contextlib import chdir
from pathlib import Path

import torch

from benchmarks.harness.trial_runner import paceline_hosts, trial_directory, wait_for_processes
from benchmarks.harness.trials import Outcome, Trial
from benchmarks.workloads import small_jobs

_TIMEOUT_S = 1200.0
_SCORED_BATCH_SIZE = 256


def run_small_trial(trial: Trial) -> Outcome:
    """Raises TrialError."""
    name = "small_lora_training.py" if trial.model == "lora" else "small_training.py"
    script = Path(small_jobs.__file__).with_name(name).read_text()
    start_s = time.monotonic()
    with trial_directory(trial) as directory:
        loss = (_run_python if trial.method.library == "alone" else _run_paceline)(trial, script, directory)
        output = "" if trial.method.library == "alone" else (directory / "0.log").read_text()
    losses = [(trial.num_steps, loss)] if math.isfinite(loss) else []
    return Outcome(trial, losses, [], [], time.monotonic() - start_s, output=output)


def _run_python(trial: Trial, script: str, directory: Path) -> float:
    (directory / "train.py").write_text(script)
    command = [sys.executable, "train.py"]
    with (directory / "0.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
    try:
        wait_for_processes([process], directory, _TIMEOUT_S)
    finally:
        process.kill()
        process.wait()
    return _score(trial, directory)


def _run_paceline(trial: Trial, script: str, directory: Path) -> float:
    with paceline_hosts(trial, directory) as hosts:
        for name, text in ("train.py", script), ("trial.json", (directory / "trial.json").read_text()):
            hosts.machines.write(name, text, old=text)
        flags = shlex.split(dict(trial.method.options)["flags"])
        process = hosts.start("run", "--hosts", hosts.names, *flags, "train.py")
        wait_for_processes([process], directory, _TIMEOUT_S)
        return _score(trial, hosts.machines.disks[0])


def _score(trial: Trial, project: Path) -> float:
    with chdir(project):
        model = small_jobs.JOBS[trial.model].make_model().eval()
        if trial.model != "lora":
            model.load_state_dict(torch.load("model.pt"))  # noqa: TID251  the script has just saved it
    _, held_out = small_jobs.load_rows(trial.model)
    with torch.no_grad():
        return torch.stack([model(batch) for batch in held_out.split(_SCORED_BATCH_SIZE)]).mean().item()
