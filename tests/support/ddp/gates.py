"""Holds a script of ``scripts/`` at a step on all machines, so that a test can cause a fault there."""

from __future__ import annotations

from collections.abc import Sequence

from tests.support.ddp.commands import copy_script
from tests.support.ddp.outcomes import Outcome, assert_close, read_outcome
from tests.support.hosts.machines import Machines

# Appended to faults.py. The gate is a file whose name has the step.
_GATE_CODE = """
import json, time

os.environ["HF_HUB_OFFLINE"] = "1"
_line = json.dumps([os.environ[name] for name in ("RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")]) + "\\n"
_descriptor = os.open(BOARD + "/ranks", os.O_WRONLY | os.O_APPEND | os.O_CREAT)  # a replay discards writes by ``open``
os.write(_descriptor, _line.encode())
os.close(_descriptor)
del _line, _descriptor


def point(place, step):
    if place == "before_step" and STEP_S:
        time.sleep(STEP_S)  # stands for the computing of a larger model
    if place == "before_step" and os.path.exists(gate := f"{BOARD}/gate-{step}"):
        os.close(os.open(f"{gate}-rank-{os.environ['RANK']}", os.O_CREAT))
        while os.path.exists(gate):
            time.sleep(0.05)
"""


class Gate:
    """Copies the script to all disks. Its ranks wait before they take the step after ``step``.

    ``step_s``: makes steps longer. A new machine counts as training only when its steps have spanned two reports.
    """

    def __init__(self, machines: Machines, script: str, *, step: int, step_s: float = 0) -> None:
        self._machines = machines
        self._path = machines.shared_directory / f"gate-{step}"
        self._path.touch()
        for disk in machines.disks:
            copy_script(disk, script)
            with (disk / "faults.py").open("a") as file:
                file.write(f"\nBOARD = {str(machines.shared_directory)!r}\nSTEP_S = {step_s}\n{_GATE_CODE}")

    def await_ranks(self, count: int) -> None:
        pattern = f"{self._path.name}-rank-*"
        self._machines.wait(lambda: len([*self._path.parent.glob(pattern)]) == count, f"the ranks at {self._path.name}")

    def move_to(self, step: int) -> None:
        self._path = self._path.rename(self._path.with_name(f"gate-{step}"))

    def open(self) -> None:
        self._path.unlink()


def assert_ranks_match(machines: Machines, machine_by_rank: Sequence[int], expected: Outcome) -> None:
    """Asserts that each rank has left torchrun's result on its machine. The coordinator's has all of them."""
    paths = [machines.disks[machine] / f"result-{rank}.json" for rank, machine in enumerate(machine_by_rank)]
    assert all(path.exists() for path in paths), machines.report()
    assert_close(read_outcome(machines.disks[machine_by_rank[0]]).ranks, expected.ranks)
    for machine in set(machine_by_rank) - {machine_by_rank[0]}:
        results = [result for result, place in zip(expected.ranks, machine_by_rank, strict=True) if place == machine]
        assert_close(read_outcome(machines.disks[machine]).ranks, results)
