"""What paceline asks of the kernel also works in gVisor, the sandbox of GKE Sandbox and of some cloud services."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

WORKER = """
import signal, subprocess
from paceline.core.process.script_children import kill_children_on_death
from paceline.system.process_memory import peak_bytes_per_process

kill_children_on_death()
subprocess.Popen(["sleep", "infinity"])
print(*peak_bytes_per_process([]), flush=True)
signal.pause()
"""
# The worker's output ends only when its child has ended too.
PARENT = f"""
import subprocess, sys

worker = subprocess.Popen([sys.executable, "-c", {WORKER!r}], stdout=subprocess.PIPE)
print(int(worker.stdout.readline()))
worker.kill()
worker.stdout.read()
"""


def test_killed_worker_leaves_no_child_and_has_peak_memory(tmp_path: Path) -> None:
    sandbox = ["runsc", f"--root={tmp_path}", "--network=none", "--ignore-cgroups", "do"]
    if os.getuid() or not shutil.which("runsc") or subprocess.run([*sandbox, "true"], capture_output=True).returncode:
        pytest.skip("gVisor does not start here: it needs root, and Debian's runsc")
    peak_bytes = int(subprocess.check_output([*sandbox, sys.executable, "-c", PARENT], timeout=240))
    assert peak_bytes > 10**6
