"""A script that counts samples under Ray, and the nodes of a cluster on this machine."""

from __future__ import annotations

import secrets
import signal
import tempfile
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from typing import Any

import pytest

from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import TRAIN_SCRIPT
from tests.support.processes.runner import Runner, RunningCommand

_RAY_START = "-m", "ray.scripts.scripts", "start", "--block", "--num-cpus", "1", "--disable-usage-stats"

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

    The head node of Ray 2.60 asks the clouds' metadata servers where it runs, even with usage statistics off, unless
    ~/ray_bootstrap_config.yaml exists. All tests of a process have one home, since Ray keeps its token there.
    """
    if find_spec("ray") is None:
        pytest.skip("Ray is not installed (make ci installs it)")
    home = tmp_path_factory.getbasetemp() / "home-of-ray"
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("RAY_worker_niceness", "0")  # at the default of 15, other tests would starve Ray's workers


@pytest.fixture
def cluster(offline_ray: None, request: pytest.FixtureRequest) -> Iterator[Any]:
    """A cluster whose head has ``HEAD_CPUS`` of the test's module."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from ray.cluster_utils import Cluster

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
    # Without these, the head node of Ray 2.60 requires a token if ~/.ray has one, and the other nodes send none.
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # the paths of Ray's sockets must be short

        def start(hosts: Sequence[Host]) -> tuple[str, ...]:
            head = f"{hosts[0].address}:6379"
            for host in hosts:
                first = "--head", "--include-dashboard", "false", "--temp-dir", short
                own = "--node-ip-address", host.address, "--object-store-memory", "80000000"
                role = first if host is hosts[0] else ("--address", head)
                runner.start_in(host.exec_prefix, *_RAY_START, *own, *role, PYTHONUNBUFFERED="1").wait_for_output(
                    "Ray runtime started"
                )
            return "-m", "paceline", "run", "--engine", "ray", "--ray-address", head, "--workers", str(len(hosts))

        yield start
        runner.close()
