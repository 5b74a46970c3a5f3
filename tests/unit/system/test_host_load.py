"""The CPU time that counts as a run's own."""

from __future__ import annotations

import subprocess
import sys

import psutil

from paceline.system import process_stats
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
