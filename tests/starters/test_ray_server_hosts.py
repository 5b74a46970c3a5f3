"""Claims about a run on a cluster of Ray whose servers are on several nodes: for themselves, or beside workers."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from tests.support.hosts.ray_nodes import COUNT, TRAINS, a_third_worker_joins, node
from tests.support.hosts.scripts import TRAIN
from tests.support.processes.kills import COUNTING, FOREVER
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]
HEAD_CPUS = 4  # room for all


def options(cluster: Any, *more: str, servers: int = 3) -> tuple[str, ...]:
    start = ("--engine", "ray", "--ray-address", cluster.address, "--workers", "2", "--servers", str(servers))
    return (*start, "--server-hosts", "own:2", *more)


def raylet(there: Any) -> str:
    (found,) = there.all_processes["raylet"]
    return str(found.process.pid)


def test_workers_are_on_none_of_the_servers_nodes_and_train_to_the_same_numbers(runner: Runner, cluster: Any) -> None:
    small, *large = [cluster.add_node(**node(count)) for count in (1, 2, 2)]
    runner.write("train.py", TRAINS)
    ended = runner.start_run("train.py", *options(cluster), args=["apart.json"]).end()
    assert ended.code == 0, ended.err
    assert (ended.answer["status"], ended.answer["workers"], ended.answer["steps"]) == ("done", 2, 24)
    on = {(runner.folder / f"node-{rank}").read_text() for rank in range(2)}
    assert on <= {raylet(there) for there in large}
    assert raylet(small) not in on  # where server 1 is
    runner.write("train.py", TRAIN.replace("nn.utils.clip_grad_norm_(model.parameters(), 1.0)", "pass"))
    here = runner.start_run("train.py", "--servers", "3", "--run-dir", "local", args=["local.json"]).end()
    assert here.code == 0, here.err
    theirs, ours = (json.loads((runner.folder / name).read_text()) for name in ("apart.json", "local.json"))
    assert theirs == ours


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_a_run_whose_server_s_node_is_lost_ends_in_words_and_goes_on(runner: Runner, cluster: Any, pace: str) -> None:
    runner.write("counting.py", COUNTING)
    runner.write("count.py", COUNT)
    os.mkfifo(runner.folder / "gone")
    small, *_ = [cluster.add_node(**node(count)) for count in (1, 2)]
    more = ("--pace", pace, "--checkpoint-every", "5", "--threads", "1")
    running = runner.start_run("count.py", *options(cluster, *more, servers=2))
    with open(runner.folder / "gone", "r+b", buffering=0) as pipe:
        running.until("it trains")
        cluster.remove_node(small, allow_graceful=False)
        ended = running.end()
        assert (ended.code, ended.summary["status"]) == (5, "failed")
        assert "server 1 is lost" in ended.error
        assert "paceline resume" in ended.err
        pipe.write(bytes(9))
        cluster.add_node(**node(1))
        told = runner.paceline("resume", "--json", ended.directory.name)
    assert told.code == 0, told.err
    assert told.answer["status"] == "done"
    assert json.loads((runner.folder / "counts.json").read_text()) == [3.0] * 64


def test_a_node_that_comes_is_used_for_a_worker(runner: Runner, cluster: Any) -> None:
    runner.write("counting.py", COUNTING)
    runner.write("forever.py", FOREVER)
    for count in (1, 2):
        cluster.add_node(**node(count))
    more = ("--max-workers", "3", "--pace", "bounded:2")
    running = runner.start_run("forever.py", *options(cluster, *more, servers=2))
    running.until("it trains")
    a_third_worker_joins(running, cluster)


def test_where_there_are_too_few_nodes_that_is_said(runner: Runner, cluster: Any) -> None:
    runner.write("counting.py", COUNTING)
    runner.write("forever.py", FOREVER)
    cluster.add_node(**node(2))
    ended = runner.start_run("forever.py", *options(cluster)).end()
    assert ended.code == 3
    assert "--server-hosts own:2 needs more nodes: the Ray cluster has 1 node beside this one" in ended.error
    cluster.add_node(**node(2))
    ended = runner.start_run("forever.py", *options(cluster, servers=6)).end()
    assert ended.code == 3
    assert "servers need one for themselves, with 3 CPUs" in ended.error
    assert not (runner.folder / "runs").exists()


@pytest.mark.parametrize(
    ("pace", "every", "told"),
    [
        ("sync", "3", "the run continues from step "),
        ("async", "3", "the run continues from step "),
        ("sync", "5m", "no checkpoint yet: the run starts again"),
    ],
)
def test_servers_are_spread_beside_workers_and_a_lost_one_sets_the_run_back(
    runner: Runner, cluster: Any, pace: str, every: str, told: str
) -> None:
    runner.write("counting.py", COUNTING)
    runner.write("count.py", COUNT)
    os.mkfifo(runner.folder / "gone")
    nodes = [cluster.add_node(**node(1)) for _ in range(2)]
    options = ("--engine", "ray", "--ray-address", cluster.address, "--workers", "3", "--servers", "3")
    running = runner.start_run("count.py", *options, "--checkpoint-every", every, "--pace", pace)
    with open(runner.folder / "gone", "r+b", buffering=0) as pipe:
        running.until("servers run on 3 nodes")
        running.until("it trains")
        cluster.remove_node(nodes[0], allow_graceful=False)
        running.until(told)
        pipe.write(bytes(9))
        ended = running.end()
    assert ended.code == 0, ended.err
    assert json.loads((runner.folder / "counts.json").read_text()) == [3.0] * 64
    assert (ended.answer["status"], ended.answer["workers"]) == ("done", 3)
