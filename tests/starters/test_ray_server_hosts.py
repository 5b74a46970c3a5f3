"""Claims about a run on a cluster of Ray whose servers are on several nodes: for themselves, or beside workers."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from tests.support.hosts.ray_nodes import RAY_COUNT_SCRIPT, RAY_TRAIN_SCRIPT, assert_third_worker_joins, node_options
from tests.support.hosts.scripts import TRAIN_SCRIPT
from tests.support.processes.kills import COUNTING_MODULE, ENDLESS_COUNT_SCRIPT
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]
HEAD_CPUS = 4  # room for all


def options(cluster: Any, *more: str, servers: int = 3) -> tuple[str, ...]:
    start = ("--engine", "ray", "--ray-address", cluster.address, "--workers", "2", "--servers", str(servers))
    return (*start, "--server-hosts", "own:2", *more)


def raylet(there: Any) -> str:
    (found,) = there.all_processes["raylet"]
    return str(found.process.pid)


def test_dedicated_server_nodes_have_no_workers_and_same_result(runner: Runner, cluster: Any) -> None:
    small, *large = [cluster.add_node(**node_options(count)) for count in (1, 2, 2)]
    runner.write("train.py", RAY_TRAIN_SCRIPT)
    ended = runner.start_run("train.py", *options(cluster), args=["apart.json"]).end()
    assert ended.code == 0, ended.err
    assert (ended.json_output["status"], ended.json_output["workers"], ended.json_output["steps"]) == ("done", 2, 24)
    on = {(runner.cwd / f"node-{rank}").read_text() for rank in range(2)}
    assert on <= {raylet(there) for there in large}
    assert raylet(small) not in on  # where server 1 is
    runner.write("train.py", TRAIN_SCRIPT.replace("nn.utils.clip_grad_norm_(model.parameters(), 1.0)", "pass"))
    here = runner.start_run("train.py", "--servers", "3", "--run-dir", "local", args=["local.json"]).end()
    assert here.code == 0, here.err
    actual, expected = (json.loads((runner.cwd / name).read_text()) for name in ("apart.json", "local.json"))
    assert actual == expected


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_lost_server_node_fails_run_and_resume_works(runner: Runner, cluster: Any, pace: str) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    runner.write("count.py", RAY_COUNT_SCRIPT)
    os.mkfifo(runner.cwd / "gone")
    small, *_ = [cluster.add_node(**node_options(count)) for count in (1, 2)]
    more = ("--pace", pace, "--checkpoint-every", "5", "--threads", "1")
    running = runner.start_run("count.py", *options(cluster, *more, servers=2))
    with open(runner.cwd / "gone", "r+b", buffering=0) as pipe:
        running.wait_for_output("it trains")
        cluster.remove_node(small, allow_graceful=False)
        ended = running.end()
        assert (ended.code, ended.summary["status"]) == (5, "failed")
        assert "server 1 is lost" in ended.error
        assert "paceline resume" in ended.err
        pipe.write(bytes(9))
        cluster.add_node(**node_options(1))
        resumed = runner.paceline("resume", "--json", ended.directory.name)
    assert resumed.code == 0, resumed.err
    assert resumed.json_output["status"] == "done"
    assert json.loads((runner.cwd / "counts.json").read_text()) == [3.0] * 64


def test_added_node_gets_worker(runner: Runner, cluster: Any) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    runner.write("forever.py", ENDLESS_COUNT_SCRIPT)
    for count in (1, 2):
        cluster.add_node(**node_options(count))
    more = ("--max-workers", "3", "--pace", "bounded:2")
    running = runner.start_run("forever.py", *options(cluster, *more, servers=2))
    running.wait_for_output("it trains")
    assert_third_worker_joins(running, cluster)


def test_too_few_nodes_is_reported(runner: Runner, cluster: Any) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    runner.write("forever.py", ENDLESS_COUNT_SCRIPT)
    cluster.add_node(**node_options(2))
    ended = runner.start_run("forever.py", *options(cluster)).end()
    assert ended.code == 3
    assert "--server-hosts own:2 needs more nodes: the Ray cluster has 1 node beside this one" in ended.error
    cluster.add_node(**node_options(2))
    ended = runner.start_run("forever.py", *options(cluster, servers=6)).end()
    assert ended.code == 3
    assert "servers need one for themselves, with 3 CPUs" in ended.error
    assert not (runner.cwd / "runs").exists()


@pytest.mark.parametrize(
    ("pace", "every", "message"),
    [
        ("sync", "3", "the run continues from the checkpoint of step "),
        ("async", "3", "the run continues from the checkpoint of step "),
        ("sync", "5m", "the run continues from the start, as there is no checkpoint"),
    ],
)
def test_colocated_servers_spread_and_server_loss_rolls_back(
    runner: Runner, cluster: Any, pace: str, every: str, message: str
) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    runner.write("count.py", RAY_COUNT_SCRIPT)
    os.mkfifo(runner.cwd / "gone")
    nodes = [cluster.add_node(**node_options(1)) for _ in range(2)]
    options = ("--engine", "ray", "--ray-address", cluster.address, "--workers", "3", "--servers", "3")
    running = runner.start_run("count.py", *options, "--checkpoint-every", every, "--pace", pace)
    with open(runner.cwd / "gone", "r+b", buffering=0) as pipe:
        running.wait_for_output("servers run on 3 nodes")
        running.wait_for_output("it trains")
        cluster.remove_node(nodes[0], allow_graceful=False)
        running.wait_for_output(message)
        pipe.write(bytes(9))
        ended = running.end()
    assert ended.code == 0, ended.err
    assert json.loads((runner.cwd / "counts.json").read_text()) == [3.0] * 64
    assert (ended.json_output["status"], ended.json_output["workers"]) == ("done", 3)
