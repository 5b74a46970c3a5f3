"""Claims about the process from which a machine's agent forks its workers."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.starters.agent.agent_forkserver import AgentForkserver

PROGRAM = """
import atexit, json, os, signal, sys
from paceline.system.prctl import die_with_parent

def main(parent_pid, descriptor=-1):
    die_with_parent(parent_pid)
    action = json.load(sys.stdin)
    if action == "wait":
        os.write(descriptor, b"x")
        signal.pause()
    atexit.register(print, json.dumps([hash("a"), "torch" in sys.modules, parent_pid == os.getppid()]))
    sys.exit(action)
"""

pytestmark = pytest.mark.slow


@pytest.fixture
def forkserver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AgentForkserver]:
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    server = AgentForkserver(["program", "missing_module"], "7")
    yield server
    process, requests = server.start_if_not_running()
    requests.close()
    process.kill()
    process.wait()


def test_forked_process_behaves_like_new_one(forkserver: AgentForkserver, tmp_path: Path) -> None:
    with (tmp_path / "log").open("wb") as log, socket.socket() as sock:
        early = forkserver.fork("program", "wait", sock, log=log)
        early.kill()  # while the forkserver imports
        assert early.wait() == -signal.SIGKILL
        assert forkserver.fork("missing_module", 0, log=log).wait() == 1
    assert "No module named 'missing_module'" in (tmp_path / "log").read_text()
    process = forkserver.fork("program", 3)
    assert process.stdout is not None
    hashed = subprocess.check_output(
        [sys.executable, "-c", "print(hash('a'))"], env=os.environ | {"PYTHONHASHSEED": "7"}
    )
    with process.stdout:
        assert (json.loads(process.stdout.read()), process.wait()) == ([int(hashed), True, True], 3)


def test_forked_process_ends_when_killed_or_with_forkserver(forkserver: AgentForkserver, tmp_path: Path) -> None:
    for kills_forkserver in (False, True):
        test_end, process_end = socket.socketpair()
        with test_end, (tmp_path / "log").open("wb") as log:
            with process_end:
                process = forkserver.fork("program", "wait", process_end, log=log)
            assert test_end.recv(1) == b"x"
            (forkserver.start_if_not_running()[0] if kills_forkserver else process).kill()
            assert (process.wait(), test_end.recv(1)) == (-signal.SIGKILL, b"")
    with (tmp_path / "log").open("wb") as log:
        assert forkserver.fork("program", 0, log=log).wait() == 0
