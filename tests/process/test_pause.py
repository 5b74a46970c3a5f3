"""Claims about Ctrl-Z: the workers stop with the launcher, and go on with it."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.processes.printing_script import TRAIN
from tests.support.timeouts import scaled_timeout


def process_state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def session_members(session: int) -> list[int]:
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                if os.getsid(int(entry.name)) == session:
                    found.append(int(entry.name))
            except ProcessLookupError:
                pass
    return found


@pytest.mark.no_fork_server  # whose idle copy would be in the session too
@pytest.mark.long
def test_ctrl_z_stops_and_continues_all_processes(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(TRAIN.replace("for (x,) in loader:", "for (x,) in [*loader] * 200:"))
    command = [sys.executable, "-m", "paceline", "run", "--workers", "2", "train.py"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, process_group=0) as run:
        assert run.stdout is not None
        assert any("a step" in line for line in run.stdout)
        os.kill(run.pid, signal.SIGTSTP)
        assert os.WIFSTOPPED(os.waitpid(run.pid, os.WUNTRACED)[1])
        forkserver = int(Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split()[0])
        workers = session_members(forkserver)
        assert len(workers) == 3
        ends_s = time.monotonic() + scaled_timeout(10)
        while {process_state(pid) for pid in workers} != {"T"}:
            assert time.monotonic() < ends_s
        os.kill(run.pid, signal.SIGCONT)
        assert "another takes its place" not in run.stdout.read()
    assert run.returncode == 0
