"""The CPU time that counts as a run's own, and the number of GPUs."""

from __future__ import annotations

import subprocess
import sys

import psutil
import pytest

from paceline.system import host_load, process_stats
from paceline.system.host_load import CpuUsage

COMPUTE = "import time\nwhile time.process_time() < 0.2: pass"


def test_cpu_time_of_ended_child_counts_with_psutil_of_macos(monkeypatch) -> None:
    cpu_times = psutil.Process.cpu_times
    monkeypatch.setattr(psutil.Process, "cpu_times", lambda process: (*cpu_times(process)[:2], 0.0, 0.0))
    monkeypatch.setattr(psutil.Process, "children", lambda process, recursive: [])  # those of earlier tests may end
    monkeypatch.setattr(process_stats, "IS_LINUX", False)
    before = CpuUsage.measure()
    subprocess.run([sys.executable, "-c", COMPUTE], check=True)
    assert CpuUsage.measure().process_tree_cpu_s - before.process_tree_cpu_s > 0.15


@pytest.mark.parametrize(("visible", "count"), [("", 0), ("-1", 0), ("1", 1), ("0,2,-1,1", 2), ("GPU-8932f937, 1", 2)])
def test_gpus_are_counted_up_to_first_invalid_entry(visible: str, count: int, monkeypatch) -> None:
    monkeypatch.setattr(host_load, "_count_nvidia_gpus", lambda: 4)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert host_load.count_gpus() == count
