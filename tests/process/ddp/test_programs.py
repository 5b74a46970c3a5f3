"""Programs that use real libraries end as they do without paceline, also after a resume and a kill.

One worker is compared with ``python``, two with torchrun. CI runs one case of each program, ``make programs`` all.
"""

from __future__ import annotations

import signal

import pytest

from tests.support.ddp.commands import PROGRAMS, Oracle, assert_matches_torchrun, installed_version, start_paceline
from tests.support.paths import ROOT
from tests.support.processes import pause_points
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(600)

STOP_STEP, KILL_STEP = 12, 21
FAULTS = ("undisturbed", "resume", "kill", "resume_and_kill")
# The number of workers in CI. litgpt shards its model among several devices, which paceline refuses.
NUM_WORKERS_IN_CI = dict.fromkeys(PROGRAMS, 1) | dict.fromkeys(("lightning_metrics.py", "ignite_engines.py"), 2)
CASES = [
    pytest.param(
        program,
        num_workers,
        fault,
        marks=pytest.mark.slow if (num_workers, fault) == (in_ci, "resume_and_kill") else pytest.mark.long,
    )
    for program, in_ci in NUM_WORKERS_IN_CI.items()
    for num_workers in ((1,) if program == "litgpt_lora.py" else (1, 2))
    for fault in FAULTS
]


@pytest.mark.parametrize(("program", "num_workers", "fault"), CASES)
def test_program_ends_as_without_paceline(
    program: str, num_workers: int, fault: str, runner: Runner, oracle: Oracle
) -> None:
    stop = [f"0:backward:{STOP_STEP}:pause"] * ("resume" in fault)
    faults = ",".join(stop + [f"{num_workers - 1}:backward:{KILL_STEP}"] * ("kill" in fault))
    pause_points.prepare(runner, [STOP_STEP])
    running = start_paceline(runner, program, faults=faults, num_ranks=num_workers)
    if stop:
        with pause_points.paused_at(runner, running, STOP_STEP) as events:
            running.signal(signal.SIGINT)
            events.wait_for_output("stopping after this step")
        stopped = running.end()
        assert stopped.code == 130, stopped.err
        assert "warning:" not in stopped.out + stopped.err, stopped.out + stopped.err
        running = runner.start("-m", "paceline", "resume", "--json", FAULTS=faults, HF_HUB_OFFLINE="1")
    assert_matches_torchrun(running.end(), oracle(program, 0 if num_workers == 1 else num_workers), faults)


@pytest.mark.slow
def test_manual_lists_tested_versions() -> None:
    manual = (ROOT / "docs/torchrun-scripts.md").read_text()
    for name in {name for names in PROGRAMS.values() for name in names}:
        assert f"{name} {'.'.join(installed_version(name).split('.')[:2])}" in manual.lower()
