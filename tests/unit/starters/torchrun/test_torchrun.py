"""Claims about what a process makes of the environment that torchrun gives it, before anything is started."""

from __future__ import annotations

import socket
from typing import Any

import pytest
from torch.distributed import HashStore

from paceline.cli.coordinator_process import build_job_from_options
from paceline.config import Job
from paceline.errors import ConfigError, HostError, UsageError
from paceline.hosts.allreduce.placement import ParameterPlacementPolicy
from paceline.hosts.allreduce.topology import Topology
from paceline.paces import Bounded
from paceline.protocol.hosts import mirror_messages
from paceline.run.initialization import init
from paceline.starters.coordinator_address import is_insecure_env_set, reserve_proxy_ports, worker_and_server_ports
from paceline.starters.torchrun import rendezvous, torchrun, torchrun_coordinator
from paceline.starters.torchrun.torchrun_coordinator import CoordinatorConfig, TorchrunCoordinatorHandle

FULL_ENVIRONMENT = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def coordinator_config(hosts: tuple[int, ...] = (2, 2), **options: Any) -> CoordinatorConfig:
    return CoordinatorConfig(
        script="/somewhere/train.py",
        args=[],
        processes_per_host=list(hosts),
        init_options=options,
        has_restarts=True,
        listen_address="127.0.0.1",
        job_id="a",
        starter_pid=1,
        report_fd=3,
    )


@pytest.mark.parametrize("name", ["RANK", "MASTER_ADDR", "MASTER_PORT"])
def test_partial_environment_is_refused_naming_missing_variables(name: str) -> None:
    with pytest.raises(HostError, match=f"{name} is not set"):
        torchrun_coordinator.TorchrunEnvironment.from_environment(
            {key: value for key, value in FULL_ENVIRONMENT.items() if key != name}
        )


def test_rendezvous_wait_explains_how_to_train_alone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As with variables that are left over from another program."""
    port = free_port()
    for name, value in (FULL_ENVIRONMENT | {"RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(rendezvous, "WAIT_NOTICE_DELAY_S", 0.0)
    with pytest.raises(HostError, match="could not connect"):
        torchrun.connect_to_store("", timeout_s=0.1)
    stderr = capsys.readouterr().err
    assert f"waiting for the other processes at 127.0.0.1:{port}, since WORLD_SIZE is 4" in stderr
    assert "env -u WORLD_SIZE" in stderr


@pytest.mark.parametrize(("local", "is_one"), [("4", True), ("2", False), (None, False)])
def test_single_host_requires_all_ranks_local(local: str | None, is_one: bool) -> None:
    known = FULL_ENVIRONMENT | ({"LOCAL_WORLD_SIZE": local} if local else {})
    assert torchrun_coordinator.TorchrunEnvironment.from_environment(known).is_single_host is is_one


@pytest.mark.parametrize(("text", "insecure"), [("1", True), ("yes", True), ("0", False), ("", False)])
def test_job_key_required_unless_insecure(text: str, insecure: bool) -> None:
    assert is_insecure_env_set({"PACELINE_INSECURE": text}) is insecure


def test_invalid_insecure_flag_or_address_is_refused() -> None:
    with pytest.raises(ConfigError, match="PACELINE_INSECURE is 'maybe'"):
        is_insecure_env_set({"PACELINE_INSECURE": "maybe"})
    with pytest.raises(ConfigError, match="PACELINE_INSECURE is set, and a job key too"):
        is_insecure_env_set({"PACELINE_INSECURE": "1", "PACELINE_JOB_KEY": "00" * 32})
    with pytest.raises(HostError, match=r"MASTER_ADDR is 127.0.0.1, .* other machines cannot reach it"):
        torchrun_coordinator._resolve_master_addr("127.0.0.1")


def test_init_arguments_override_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_PACE", "async")
    monkeypatch.setenv("PACELINE_SEED", "7")
    job = build_job_from_options(coordinator_config(pace="bounded:3"))
    assert (job.name, job.workers, job.pace, job.seed) == ("train", 4, Bounded(3), 7)


def test_options_unsupported_on_remote_hosts_are_refused() -> None:
    with pytest.raises(UsageError, match="data is served"):
        build_job_from_options(coordinator_config(data="served"))


def test_dedicated_server_host_runs_no_workers() -> None:
    job = build_job_from_options(coordinator_config((1, 3), servers=2, servers_apart=True, min_workers=3))
    assert (job.workers, job.worker_limit, job.min_workers) == (3, 3, 3)
    with pytest.raises(UsageError, match="min-workers is 3; it must be 2 or less"):
        build_job_from_options(coordinator_config((2, 2), servers=2, servers_apart=True, min_workers=3))


def test_job_without_workers_is_refused() -> None:
    with pytest.raises(UsageError, match="all 4 processes are on the servers' machine") as raised:
        build_job_from_options(coordinator_config((4,), servers=2, servers_apart=True))
    assert "--nnodes N" in raised.value.fix


def test_worker_ranks_skip_server_hosts() -> None:
    hosts = ["a", "b", "a", "c", "b"]
    assert TorchrunCoordinatorHandle(host_by_rank=hosts).worker_ranks == [0, 1, 2, 3, 4]
    assert TorchrunCoordinatorHandle(host_by_rank=hosts, num_server_only_hosts=1).worker_ranks == [1, 3, 4]
    assert TorchrunCoordinatorHandle(host_by_rank=hosts, num_server_only_hosts=2).worker_ranks == [3]


def test_multiple_server_hosts_run_no_workers() -> None:
    apart = {"servers_apart": True, "servers": 4}
    job = build_job_from_options(coordinator_config((1, 2, 3, 2), server_hosts=2, **apart))
    assert (job.workers, job.servers_elsewhere) == (5, [1, 3])
    assert build_job_from_options(coordinator_config((1, 2, 3, 2), server_hosts="own:2", servers=4)) == job
    assert build_job_from_options(coordinator_config((1, 1, 1, 2), server_hosts=3, **apart)).workers == 2
    assert build_job_from_options(coordinator_config((1, 2, 3, 2), server_hosts=1, **apart)).workers == 7


@pytest.mark.parametrize(
    ("hosts", "options", "what", "fix"),
    [
        (
            (3, 4),
            {},
            "all 7 processes are on 2 machines: no machine is left for workers",
            "on 3 machines",
        ),
        (
            (7,),
            {},
            "server-hosts is own:2, and all 7 processes are on one machine: no machine is left for workers",
            "on 3 machines",
        ),
        ((2, 1, 2), {}, "machine 1 needs 2 processes for its servers, and has 1 process", "--nproc-per-node 2 there"),
        (
            (2, 1, 2),
            {"server_hosts": 5},
            "server-hosts is own:5, and all 5 processes are on 3 machines",
            "on 6 machines",
        ),
        ((2, 1, 2), {"server_hosts": "2"}, "server-hosts is '2'; it must be an integer", ""),
        ((2, 1, 2), {"server_hosts": -1}, "server-hosts is -1; it must be 0 or more", ""),
        ((2, 2, 2), {"servers_apart": False}, "server-hosts is 2; under torchrun it must be own:2", "own:2"),
    ],
)
def test_server_hosts_must_exist(hosts: tuple[int, ...], options: dict[str, Any], what: str, fix: str) -> None:
    with pytest.raises(UsageError) as raised:
        build_job_from_options(
            coordinator_config(hosts, **{"servers": 4, "servers_apart": True, "server_hosts": 2} | options)
        )
    assert what in raised.value.what
    assert fix in raised.value.fix


def test_servers_are_assigned_to_hosts_round_robin() -> None:
    hosts = ["a", "b", "c", "b", "a", "b", "d", "c"]
    apart = TorchrunCoordinatorHandle(host_by_rank=hosts, num_server_only_hosts=3, server_ports=[0, 501, 502, 0, 504])
    assert apart.server_index_by_rank == {1: 1, 3: 4, 2: 2}  # ranks 5 and 7 have nothing to do
    assert apart.worker_ranks == [6]
    assert (
        TorchrunCoordinatorHandle(host_by_rank=hosts, num_server_only_hosts=1, server_ports=[0, 0]).server_index_by_rank
        == {}
    )


@pytest.mark.parametrize(("rank", "waits"), [(1, True), (2, True), (3, False)], ids=["server", "idle", "worker"])
def test_restarted_ranks_of_server_host_wait_for_next_run(rank: int, waits: bool) -> None:
    """They may start before the coordinator has noticed that their server is lost."""
    store, report = HashStore(), rendezvous.RankHostAndKeyReport("b")
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        running = TorchrunCoordinatorHandle(
            listen_address="127.0.0.1",
            worker_ports=[proxy.getsockname()[1]],
            server_ports=[0, 501],
            num_server_only_hosts=2,
            host_id="a",
            host_by_rank=["a", "b", "b", "c"],
        )
        torchrun_coordinator.publish_coordinator(store, running)
        assert torchrun_coordinator.wait_for_coordinator(store, rank, report, 0.0) == (running, 0)
        if waits:
            with pytest.raises(HostError, match="rank 0 did not start the run"):
                torchrun_coordinator.wait_for_coordinator(store, rank, report, 0.0)
        else:
            assert torchrun_coordinator.wait_for_coordinator(store, rank, report, 0.0) == (running, 1)


def test_remote_server_ports_follow_worker_ports() -> None:
    job = Job("a", workers=2, max_workers=3, servers=5, servers_apart=True, server_hosts=2, engine="ray")
    held = reserve_proxy_ports("127.0.0.1", job)
    try:
        ports = [sock.getsockname()[1] for sock in held]
        assert worker_and_server_ports(job, held) == (tuple(ports[:3]), (0, ports[3], 0, ports[4], 0))
    finally:
        for sock in held:
            sock.close()


@pytest.mark.parametrize("apart", [["c", "c"], ["b", "c"], ["b", "b", "c", "c"], ["b", "c", "d"]])
def test_workers_map_no_peer_memory_with_servers(apart: list[str]) -> None:
    """Whatever hosts there are: gradients go to the coordinator and parameters come back."""
    job = Job("train", workers=len(apart), servers=1, servers_apart=True, engine="torchrun")
    for rank in range(job.workers):
        placement = ParameterPlacementPolicy(
            job,
            Topology(apart),
            rank,
            "a",
            can_map_shared_memory=False,
            has_same_cpu_and_torch=True,
            is_late_joiner=False,
        )
        assert not placement.can_join_allreduce
        assert placement.choose_placement(uses_allreduce=False) == mirror_messages.PRIVATE_COPY


@pytest.mark.parametrize("name", ["paces", "workers", "name"])
def test_init_accepts_only_job_options(name: str) -> None:
    with pytest.raises(
        UsageError, match=f"paceline.init has no option '{name}'\nwhy:   its options are allow_changes, "
    ):
        init(**{name: 1})


def test_init_refuses_unknown_pace_in_single_process() -> None:
    with pytest.raises(UsageError, match="unknown synchronization mode 'fast'"):
        init(pace="fast")
