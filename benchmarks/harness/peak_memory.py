"""Samples the anonymous and shared memory of a command and all its descendants, from its start to its end."""

from __future__ import annotations

import subprocess
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from benchmarks.harness.row_memory import MemoryCgroup

SAMPLE_INTERVAL_S = 0.005


def sample_memory(
    command: Sequence[str], directory: Path, environment: Mapping[str, str], timeout_s: float
) -> list[tuple[float, int]]:
    """Runs a command, and returns pairs of ``time.monotonic()`` and bytes. Raises RuntimeError if the command fails."""
    samples = []
    log = directory / "output"
    deadline_s = time.monotonic() + timeout_s
    with _open_counter() as counter, started([*counter.exec_prefix, *command], log, environment) as process:
        while (exit_code := process.poll()) is None and time.monotonic() < deadline_s:
            samples.append((time.monotonic(), counter.used_bytes))
            time.sleep(SAMPLE_INTERVAL_S)
    if exit_code != 0:
        reason = f"no end within {timeout_s:g} s" if exit_code is None else f"exit code {exit_code}"
        raise RuntimeError(f"{reason}:\n{log.read_text()}")
    return samples


@contextmanager
def started(command: Sequence[str], log: Path, environment: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a command in the directory of ``log``. Kills it and its descendants if it still runs at the end."""
    with log.open("a") as output:
        process = subprocess.Popen(
            command, cwd=log.parent, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            root = psutil.Process(process.pid)
            for member in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()


class MachineMemory:
    """Counts the memory that the whole machine has taken since this object was made. Needs no privileges."""

    exec_prefix = ()

    def __init__(self) -> None:
        self._baseline_bytes = _read_machine_bytes()

    @property
    def used_bytes(self) -> int:
        return _read_machine_bytes() - self._baseline_bytes


def _read_machine_bytes() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith(("AnonPages:", "Shmem:")))


@contextmanager
def _open_counter() -> Iterator[MemoryCgroup | MachineMemory]:
    try:
        cgroup = MemoryCgroup("peak")
    except OSError as error:
        warnings.warn(f"measuring the whole machine, which must be idle, for lack of a cgroup: {error}", stacklevel=1)
        yield MachineMemory()
    else:
        with cgroup:
            yield cgroup
