"""Claims about the process that starts and ends the workers of one machine."""

from __future__ import annotations

import os
import signal
import socket
import stat
from pathlib import Path

import pytest
from msgspec.structs import replace

from paceline.config import Job
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.process.process_config import encode_job
from paceline.errors import ConfigError
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.starters.actor_task import ActorTask
from paceline.starters.coordinator_address import start_process
from paceline.starters.ssh.agent import MODULE
from paceline.starters.ssh.agent_messages import (
    AgentChannel,
    AgentConfig,
    Machine,
    Start,
    TrainedSoFar,
    View,
    WorkerExited,
)

SHORT_KEY = "ab"  # no worker starts with it


@pytest.mark.slow
def test_hands_report_why_a_worker_has_ended_and_end_with_the_coordinator(tmp_path: Path) -> None:
    machines = tuple(Machine(name, name, 1, "train.py", (), str(tmp_path / name)) for name in ("first", "second"))
    job, addresses = encode_job(Job("train")), (("127.0.0.1", 0), None)
    order = AgentConfig("job", os.urandom(32).hex(), job, (), "0", machines, (0, 1), 1, True, addresses)
    mine, its = socket.socketpair()
    with its:
        first = start_process(MODULE, order, its.fileno(), pass_fds=(its.fileno(),))
    line = AgentChannel(mine)
    told = iter(line)
    try:
        view = next(told)
        assert isinstance(view, View)
        second = start_process(MODULE, replace(order, me=1, addresses=(view.address, None)))
        assert next(told) == View(view.address, (0, 1))
        assert stat.S_IMODE((tmp_path / "second/hands/1/order.json").stat().st_mode) == 0o600
        endpoint = ProxyEndpoints("127.0.0.1", (1,), "job", os.getpid())
        line.send(Start(1, 7, ActorTask(False, 1, 0, 1, endpoint, "train.py", (), 1, "0", SHORT_KEY, 1, 1, 1, 0, 0)))
        over = next(told)
    finally:
        line.hang_up()
        list(told)
    assert isinstance(over, WorkerExited)
    assert (over.rank, over.attempt, over.code) == (1, 7, ConfigError.exit_code)
    assert "a job key has 1 bytes" in over.said
    assert (first.wait(timeout=60), second.wait(timeout=60)) == (0, 0)
    assert not list(tmp_path.glob("*/hands/*/order.json"))


@pytest.mark.long
def test_a_leader_that_shuts_down_stops_its_coordinator_and_leaves_the_run_open(tmp_path: Path) -> None:
    machines = tuple(Machine(name, name, 1, "train.py", (), str(tmp_path / name)) for name in ("first", "second"))
    job, addresses = encode_job(Job("train")), (("127.0.0.1", 0), None)
    order = AgentConfig("job", os.urandom(32).hex(), job, (), "0", machines, (0, 1), 1, True, addresses)
    mine, its = socket.socketpair()
    with its:
        first = start_process(MODULE, order, its.fileno(), pass_fds=(its.fileno(),))
    line = AgentChannel(mine)
    views = (one for one in line if isinstance(one, View))
    second = start_process(MODULE, replace(order, me=1, addresses=(next(views).address, None)))
    try:
        line.send(TrainedSoFar(0, 0))
        next(view for view in views if view.standby == 1)
        first.send_signal(signal.SIGTERM)
        first.send_signal(signal.SIGHUP)
        assert next(views).heir == 1
        Checkpoints(tmp_path / "first").write(7, {}, {"state": {}})
        line.hang_up()
        assert first.wait(timeout=60) == 0
        assert Checkpoints(tmp_path / "second").load().step == 7
        assert (tmp_path / "first/hands/0/order.json").exists()  # for ``paceline attach``
        assert second.poll() is None
    finally:
        line.hang_up()
        list(views)
        for process in (first, second):
            process.kill()
            process.wait()
