"""Claims about what a process makes of the environment that torchrun gives it, before anything is started."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from paceline.cli.coordinator_process import resolved
from paceline.config import Job
from paceline.errors import ConfigError, HostError, UsageError
from paceline.hosts.allreduce.placement import Placement
from paceline.hosts.allreduce.topology import Topology
from paceline.paces import Bounded
from paceline.protocol.hosts import mirror_messages
from paceline.run.initialization import init
from paceline.starters.coordinator_address import hold_ports, is_insecure, ports_of
from paceline.starters.torchrun import rendezvous, torchrun, torchrun_coordinator
from paceline.starters.torchrun.torchrun_coordinator import CoordinatorOrder, TorchrunCoordinator

WHOLE = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def order(hosts: tuple[int, ...] = (2, 2), **options: Any) -> CoordinatorOrder:
    return CoordinatorOrder(
        script="/somewhere/train.py",
        args=[],
        hosts=list(hosts),
        options=options,
        restarts=True,
        host="127.0.0.1",
        job="a",
        starter=1,
        report=3,
    )


@pytest.mark.parametrize("name", ["RANK", "MASTER_ADDR", "MASTER_PORT"])
def test_half_an_environment_is_refused_by_what_is_missing(name: str) -> None:
    with pytest.raises(HostError, match=f"{name} is not set"):
        torchrun_coordinator.TorchrunRank.read({key: value for key, value in WHOLE.items() if key != name})


def test_a_process_that_waits_for_others_in_vain_says_how_to_train_alone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As with variables that are left over from another program."""
    port = free_port()
    for name, value in (WHOLE | {"RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(rendezvous, "TELL_S", 0.0)
    with pytest.raises(HostError, match="could not connect"):
        torchrun._store("", patience_s=0.1)
    told = capsys.readouterr().err
    assert f"waiting for the other processes at 127.0.0.1:{port}, since WORLD_SIZE is 4" in told
    assert "env -u WORLD_SIZE" in told


@pytest.mark.parametrize(("local", "is_one"), [("4", True), ("2", False), (None, False)])
def test_only_who_has_all_ranks_beside_it_is_on_one_host(local: str | None, is_one: bool) -> None:
    known = WHOLE | ({"LOCAL_WORLD_SIZE": local} if local else {})
    assert torchrun_coordinator.TorchrunRank.read(known).is_one_host is is_one


@pytest.mark.parametrize(("text", "insecure"), [("1", True), ("yes", True), ("0", False), ("", False)])
def test_going_without_encryption_has_to_be_said(text: str, insecure: bool) -> None:
    assert is_insecure({"PACELINE_INSECURE": text}) is insecure


def test_what_cannot_be_meant_is_refused() -> None:
    with pytest.raises(ConfigError, match="PACELINE_INSECURE is 'maybe'"):
        is_insecure({"PACELINE_INSECURE": "maybe"})
    with pytest.raises(ConfigError, match="PACELINE_INSECURE is set, and a job key too"):
        is_insecure({"PACELINE_INSECURE": "1", "PACELINE_JOB_KEY": "00" * 32})
    with pytest.raises(HostError, match=r"MASTER_ADDR is 127.0.0.1, .* other machines cannot reach it"):
        torchrun_coordinator._address("127.0.0.1")


def test_what_init_is_given_wins_over_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_PACE", "async")
    monkeypatch.setenv("PACELINE_SEED", "7")
    job = resolved(order(pace="bounded:3"))
    assert (job.name, job.workers, job.pace, job.seed) == ("train", 4, Bounded(3), 7)


def test_what_does_not_work_elsewhere_yet_is_refused() -> None:
    with pytest.raises(UsageError, match="data is served"):
        resolved(order(data="served"))


def test_with_servers_apart_those_beside_them_are_no_workers() -> None:
    job = resolved(order((1, 3), servers=2, servers_apart=True, min_workers=3))
    assert (job.workers, job.places, job.min_workers) == (3, 3, 3)
    with pytest.raises(UsageError, match="min-workers is 3; it must be 2 or less"):
        resolved(order((2, 2), servers=2, servers_apart=True, min_workers=3))


def test_somebody_has_to_train() -> None:
    with pytest.raises(UsageError, match="all 4 processes are on the servers' host") as raised:
        resolved(order((4,), servers=2, servers_apart=True))
    assert "--nnodes N" in raised.value.fix


def test_workers_are_numbered_among_themselves() -> None:
    hosts = ["a", "b", "a", "c", "b"]
    assert TorchrunCoordinator(hosts=hosts).workers == [0, 1, 2, 3, 4]
    assert TorchrunCoordinator(hosts=hosts, without_workers=1).workers == [1, 3, 4]
    assert TorchrunCoordinator(hosts=hosts, without_workers=2).workers == [3]


def test_with_servers_on_several_hosts_none_of_these_trains() -> None:
    apart = {"servers_apart": True, "servers": 4}
    job = resolved(order((1, 2, 3, 2), server_hosts=2, **apart))
    assert (job.workers, job.servers_elsewhere) == (5, [1, 3])
    assert resolved(order((1, 2, 3, 2), server_hosts="own:2", servers=4)) == job
    assert resolved(order((1, 1, 1, 2), server_hosts=3, **apart)).workers == 2
    assert resolved(order((1, 2, 3, 2), server_hosts=1, **apart)).workers == 7


@pytest.mark.parametrize(
    ("hosts", "options", "what", "fix"),
    [
        (
            (3, 4),
            {},
            "all 7 processes are on 2 hosts: no host is left for workers",
            "on 3 hosts",
        ),
        (
            (7,),
            {},
            "server-hosts is own:2, and all 7 processes are on one host: no host is left for workers",
            "on 3 hosts",
        ),
        ((2, 1, 2), {}, "host 1 needs 2 processes for its servers, and has 1 process", "--nproc-per-node 2 there"),
        ((2, 1, 2), {"server_hosts": 5}, "server-hosts is own:5, and all 5 processes are on 3 hosts", "on 6 hosts"),
        ((2, 1, 2), {"server_hosts": "2"}, "server-hosts is '2'; it must be a whole number", ""),
        ((2, 1, 2), {"server_hosts": -1}, "server-hosts is -1; it must be 0 or more", ""),
        ((2, 2, 2), {"servers_apart": False}, "server-hosts is 2; under torchrun it must be own:2", "own:2"),
    ],
)
def test_server_hosts_have_to_be_there(hosts: tuple[int, ...], options: dict[str, Any], what: str, fix: str) -> None:
    with pytest.raises(UsageError) as raised:
        resolved(order(hosts, **{"servers": 4, "servers_apart": True, "server_hosts": 2} | options))
    assert what in raised.value.what
    assert fix in raised.value.fix


def test_servers_are_processes_of_their_hosts_in_turn() -> None:
    hosts = ["a", "b", "c", "b", "a", "b", "d", "c"]
    apart = TorchrunCoordinator(hosts=hosts, without_workers=3, server_ports=[0, 501, 502, 0, 504])
    assert apart.servers == {1: 1, 3: 4, 2: 2}  # ranks 5 and 7 have nothing to do
    assert apart.workers == [6]
    assert TorchrunCoordinator(hosts=hosts, without_workers=1, server_ports=[0, 0]).servers == {}


def test_ports_of_servers_elsewhere_follow_those_of_workers() -> None:
    job = Job("a", workers=2, max_workers=3, servers=5, servers_apart=True, server_hosts=2, engine="ray")
    held = hold_ports("127.0.0.1", job)
    try:
        ports = [sock.getsockname()[1] for sock in held]
        assert ports_of(job, held) == (tuple(ports[:3]), (0, ports[3], 0, ports[4], 0))
    finally:
        for sock in held:
            sock.close()


@pytest.mark.parametrize("apart", [["c", "c"], ["b", "c"], ["b", "b", "c", "c"], ["b", "c", "d"]])
def test_with_servers_no_worker_looks_for_memory_of_others(apart: list[str]) -> None:
    """Whatever hosts there are: gradients go to the coordinator and parameters come back."""
    job = Job("train", workers=len(apart), servers=1, servers_apart=True, engine="torchrun")
    for rank in range(job.workers):
        its = Placement(job, Topology(apart), rank, "a", can_borrow=False, computes_alike=True, is_joiner=False)
        assert not its.may_reduce
        assert its.place(reduces=False) == mirror_messages.OWN


@pytest.mark.parametrize("name", ["paces", "workers", "name"])
def test_init_takes_the_options_of_a_job_only(name: str) -> None:
    with pytest.raises(
        UsageError, match=f"paceline.init has no option '{name}'\nwhy:   its options are allow_changes, "
    ):
        init(**{name: 1})


def test_init_refuses_an_unknown_pace_also_in_one_process() -> None:
    with pytest.raises(UsageError, match="unknown pace 'fast'"):
        init(pace="fast")
