"""A script that counts samples under Ray, and the nodes of a cluster on this machine."""

from __future__ import annotations

import signal
import tempfile
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from typing import Any

import pytest

from tests.support.hosts import ray_commands
from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import TRAIN_SCRIPT
from tests.support.processes.runner import Runner, RunningCommand

# Writes how often each sample was counted, and what the schedule has come to. In its third step of epoch 1 each worker
# reads a byte from a pipe: it waits until the test has taken a node away.
RAY_COUNT_SCRIPT = """
import json

import torch
from counting import job, mark

import paceline

samples, epochs = 64, 3
run = paceline.init()
counts, optimizer, loader = job(samples, shuffle=True)
optimizer.param_groups[0]["lr"] = 1.0
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
optimizer, schedule, loader = run.wrap(optimizer, schedule, loader)
for epoch in range(epochs):
    steps = 0
    for (numbers,) in loader:
        mark(counts, numbers)
        optimizer.step()
        schedule.step()
        run.log(steps=steps)
        steps += 1
        if (epoch, steps) == (1, 3):
            if run.is_main:
                print("it trains", flush=True)
            with open("gone", "rb", buffering=0) as pipe:
                pipe.read(1)
with open(f"schedule-{run.rank}.json", "w") as file:
    json.dump(schedule.last_epoch, file)
if run.is_main:
    with open("counts.json", "w") as file:
        json.dump(counts.detach().tolist(), file)
    print("all is counted")
"""


@pytest.fixture
def offline_ray(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the Ray clusters of a test from contacting other machines. Skips the test without Ray.

    All tests of a process have one home, since Ray keeps its token there.
    """
    if find_spec("ray") is None:
        pytest.skip("Ray is not installed (make ci installs it)")
    for name, value in ray_commands.offline_variables(tmp_path_factory.getbasetemp() / "home-of-ray").items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def cluster(offline_ray: None, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A cluster whose head has ``HEAD_CPUS`` of the test's module."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from ray.cluster_utils import Cluster

        # Keeps Ray 2.60 on loopback. It reads the variable when it is imported.
        monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
        monkeypatch.setattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False)
        made = Cluster(initialize_head=True, head_node_args=node_options(request.module.HEAD_CPUS))
        yield made
        made.shutdown()


def node_options(cpus: int) -> dict[str, Any]:
    return {"num_cpus": cpus, "include_dashboard": False, "object_store_memory": 80 * 2**20}


def assert_third_worker_joins(running: RunningCommand, cluster: Any) -> None:
    """On a node that comes; then Ctrl-C ends all."""
    cluster.add_node(**node_options(1))
    running.wait_for_output("3 workers instead of 2")
    running.wait_for_output("joining: worker 2")
    running.signal(signal.SIGINT)
    ended = running.end()
    assert (ended.code, ended.summary["status"], ended.summary["workers"]) == (130, "interrupted", 3)


# Without clipping, whose norm is of gradients that have crossed. Each worker leaves word of its node.
RAY_TRAIN_SCRIPT = TRAIN_SCRIPT.replace("nn.utils.clip_grad_norm_(model.parameters(), 1.0)", "pass").replace(
    "run = paceline.init()",
    "run = paceline.init()\nimport os\nopen(f'node-{run.rank}', 'w').write(os.environ['RAY_RAYLET_PID'])",
)


@pytest.fixture
def start_ray_cluster(
    runner: Runner, offline_ray: None, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[Sequence[Host]], tuple[str, ...]]]:
    """Starts a node of Ray on each host, and returns the start of a command that trains there."""
    for name, value in ray_commands.token_variables().items():
        monkeypatch.setenv(name, value)
    with tempfile.TemporaryDirectory(dir="/tmp") as short:

        def start(hosts: Sequence[Host]) -> tuple[str, ...]:
            for host in hosts:
                arguments = ray_commands.node_arguments(host, hosts[0], short)
                node = runner.start_in(host.exec_prefix, *arguments, PYTHONUNBUFFERED="1")
                node.wait_for_output(ray_commands.NODE_STARTED_TEXT)
            return ray_commands.run_arguments(hosts)

        yield start
        runner.close()
