"""Claims that the figures of ``benchmarks.memory`` rest on."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import memory
from benchmarks.harness.peak_memory import sample_memory
from benchmarks.harness.row_memory import MemoryCgroup

# Two processes share 60 MB of anonymous memory and 60 MB of a memfd, and have written a file of 60 MB.
SHARING_SCRIPT = """
import ctypes, os, sys
values = b"x" * 60_000_000
os.write(ctypes.CDLL(None).memfd_create(b"shared", 0), values)
os.write(os.open("/var/tmp", os.O_TMPFILE | os.O_WRONLY), values)
if os.fork():
    print(flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_cgroup_counts_shared_pages_once_and_no_files() -> None:
    try:
        cgroup = MemoryCgroup("sharing")
    except OSError as error:
        pytest.skip(f"cannot make a cgroup: {error}")
    command = [*cgroup.exec_prefix, sys.executable, "-c", SHARING_SCRIPT]
    with cgroup, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert 90e6 < cgroup.used_bytes < 170e6


@pytest.mark.filterwarnings("ignore:measuring the whole machine")
def test_failed_command_gives_no_figure(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="exit code 3:\nbroken"):
        sample_memory(["sh", "-c", "echo broken; exit 3"], tmp_path, os.environ, 60)


@pytest.mark.long
@pytest.mark.no_fork_server
@pytest.mark.filterwarnings("ignore:measuring the whole machine")
def test_benchmark_adds_only_missing_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--millions", "1", "--workers", "2", "--rounds", "1", "--results", str(tmp_path / "runs.jsonl")]
    for rows in ("ddp", "ddp,async"):
        assert memory.main([*options, "--rows", rows]) == 0
    assert [line.split()[:2] for line in capsys.readouterr().out.splitlines()[-2:]] == [["ddp", "1"], ["async", "1"]]
