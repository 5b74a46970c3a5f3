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
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.process.process_config import encode_job
from paceline.errors import ConfigError
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.agent.agent import AGENT_MODULE
from paceline.starters.agent.agent_messages import (
    AgentConfig,
    AgentCoordinatorChannel,
    ClusterView,
    RunHostDescription,
    StartWorker,
    TrainingProgress,
    WorkerExited,
)
from paceline.starters.coordinator_address import start_module_process

SHORT_KEY = "ab"  # no worker starts with it


@pytest.mark.slow
def test_agent_reports_worker_exit_and_ends_with_coordinator(tmp_path: Path) -> None:
    machines = tuple(
        RunHostDescription(name, name, 1, "train.py", (), str(tmp_path / name)) for name in ("first", "second")
    )
    job, addresses = encode_job(Job("train")), (("127.0.0.1", 0), None)
    order = AgentConfig("job", os.urandom(32).hex(), job, (), "0", machines, (0, 1), 1, True, addresses)
    test_end, agent_end = socket.socketpair()
    with agent_end:
        first = start_module_process(AGENT_MODULE, order, agent_end.fileno(), pass_fds=(agent_end.fileno(),))
    line = AgentCoordinatorChannel(test_end)
    received = iter(line)
    try:
        view = next(received)
        assert isinstance(view, ClusterView)
        second = start_module_process(
            AGENT_MODULE, replace(order, host_index=1, agent_addresses=(view.agent_address, None))
        )
        assert next(received) == ClusterView(view.agent_address, (0, 1))
        assert stat.S_IMODE((tmp_path / "second/hands/1/order.json").stat().st_mode) == 0o600
        endpoint = ProxyEndpoints("127.0.0.1", (1,), "job", os.getpid())
        line.send(
            StartWorker(
                1, 7, RemoteProcessTask(False, 1, 0, 1, endpoint, "train.py", (), 1, "0", SHORT_KEY, 1, 1, 1, 0, 0)
            )
        )
        over = next(received)
    finally:
        line.shutdown()
        list(received)
    assert isinstance(over, WorkerExited)
    assert (over.rank, over.attempt, over.exit_code) == (1, 7, ConfigError.exit_code)
    assert "a job key has 1 bytes" in over.last_output
    assert (first.wait(timeout=60), second.wait(timeout=60)) == (0, 0)
    assert not list(tmp_path.glob("*/hands/*/order.json"))


@pytest.mark.long
def test_leader_shutdown_stops_coordinator_and_keeps_run_open(tmp_path: Path) -> None:
    machines = tuple(
        RunHostDescription(name, name, 1, "train.py", (), str(tmp_path / name)) for name in ("first", "second")
    )
    job, addresses = encode_job(Job("train")), (("127.0.0.1", 0), None)
    order = AgentConfig("job", os.urandom(32).hex(), job, (), "0", machines, (0, 1), 1, True, addresses)
    test_end, agent_end = socket.socketpair()
    with agent_end:
        first = start_module_process(AGENT_MODULE, order, agent_end.fileno(), pass_fds=(agent_end.fileno(),))
    line = AgentCoordinatorChannel(test_end)
    views = (one for one in line if isinstance(one, ClusterView))
    second = start_module_process(
        AGENT_MODULE, replace(order, host_index=1, agent_addresses=(next(views).agent_address, None))
    )
    try:
        line.send(TrainingProgress(0, 0))
        next(view for view in views if view.standby_host == 1)
        first.send_signal(signal.SIGTERM)
        first.send_signal(signal.SIGHUP)
        assert next(views).planned_handover_host == 1
        CheckpointStore(tmp_path / "first").write(7, {}, {"state": {}})
        line.shutdown()
        assert first.wait(timeout=60) == 0
        assert CheckpointStore(tmp_path / "second").load().step == 7
        assert (tmp_path / "first/hands/0/order.json").exists()  # for ``paceline attach``
        assert second.poll() is None
    finally:
        line.shutdown()
        list(views)
        for process in (first, second):
            process.kill()
            process.wait()
