"""Claims about `paceline run --hosts` that need no SSH server; tests/hosts/test_ssh.py has one."""

from __future__ import annotations

import json
import os
import socket

import pytest

from tests.support.hosts.scripts import TRAIN_SCRIPT
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(300)  # four processes import torch, one after the other


@pytest.mark.long
def test_local_host_trains_without_ssh(runner: Runner) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    ended = runner.start(
        "-m", "paceline", "run", "--hosts", "localhost:2", "train.py", "two.json", PATH=str(runner.cwd)
    ).end()
    assert ended.code == 0, ended.err
    runner.python("train.py", "one.json")
    two, one = (json.loads((runner.cwd / name).read_text()) for name in ("two.json", "one.json"))
    for a, b in zip(two, one, strict=True):
        assert a == pytest.approx(b, rel=1e-12, abs=1e-12)
    assert (ended.summary["status"], ended.summary["workers"], ended.summary["bytes_sent"]) == ("done", 2, 0)


@pytest.mark.slow
def test_open_run_on_one_machine_has_no_network_time(runner: Runner) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    ended = runner.paceline("run", "--open", "--auto", "--interface", "lo", "--port", port, "train.py", "one.json")
    assert ended.code == 0, ended.err
    assert (ended.summary["bytes_sent"], ended.summary["network"]) == (0, 0)


@pytest.mark.long
def test_hosts_that_are_one_machine_share_port_in_consecutive_runs(runner: Runner) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    runner.write("ssh", '#!/bin/sh\nfor last; do :; done\nexec sh -c "$last"\n')
    (runner.cwd / "ssh").chmod(0o755)
    with socket.create_server(("127.0.0.1", 0)) as sock:
        port = sock.getsockname()[1]
    words = ("run", "--hosts", "localhost,node7", "--port", str(port), "train.py", "two.json")
    for options in ((), ("--insecure",)):
        path = f"{runner.cwd}:{os.environ['PATH']}"
        ended = runner.start("-m", "paceline", words[0], *options, *words[1:], PATH=path).end()
        assert ended.code == 0, ended.err
        assert f"port {port}, " in ended.out + ended.err


@pytest.mark.long
def test_missing_ssh_command_is_reported(runner: Runner) -> None:
    runner.write("train.py", TRAIN_SCRIPT)
    ended = runner.start("-m", "paceline", "run", "--hosts", "node7", "train.py", PATH=str(runner.cwd)).end()
    assert ended.code == 3
    assert "the command ssh is not installed" in ended.err
