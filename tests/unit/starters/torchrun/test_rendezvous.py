"""What ranks tell each other in torch's store, before there is a run and when some of them are started again."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from torch.distributed import HashStore

from paceline.errors import ConfigError, HostError, PacelineError
from paceline.starters.torchrun import rendezvous, torchrun_coordinator
from paceline.starters.torchrun.rendezvous import RankHostAndKeyReport
from paceline.starters.torchrun.torchrun_coordinator import TorchrunCoordinatorHandle, TorchrunEnvironment
from paceline.system.host_identity import host_id

LOCAL_REPORT = RankHostAndKeyReport(host_id(), "1")


class Ranks:
    """Processes with a store between them. Each call is one that a fresh process makes."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.store, self._pool = HashStore(), pool
        self.coordinators: list[subprocess.Popen[bytes]] = []

    def join(
        self, rank: int, own: RankHostAndKeyReport = LOCAL_REPORT
    ) -> Future[tuple[TorchrunCoordinatorHandle, int]]:
        """Any but rank 0."""
        return self._pool.submit(torchrun_coordinator.wait_for_coordinator, self.store, rank, own)

    def start_coordinator(self, **fields: Any) -> TorchrunCoordinatorHandle:
        """What rank 0 does at the end. A process with the name of a coordinator stands for it."""
        # The shell's own ``read`` keeps it until its input ends, or it is killed.
        coordinator = subprocess.Popen(
            ["sh", "-c", "read line", "paceline.cli.coordinator_process"], stdin=subprocess.PIPE
        )
        self.coordinators.append(coordinator)
        number = torchrun_coordinator.next_coordinator_generation(self.store)
        started = TorchrunCoordinatorHandle(generation=number, host_id=host_id(), pid=coordinator.pid, **fields)
        torchrun_coordinator.publish_coordinator(self.store, started)
        return started

    def end_coordinator(self) -> None:
        self.coordinators[-1].communicate()

    def rank_0(self, world: int, own: RankHostAndKeyReport = LOCAL_REPORT) -> TorchrunCoordinatorHandle:
        """What rank 0 does. Raises what it tells the others."""
        try:
            hosts = rendezvous.gather_rank_hosts(
                self.store, torchrun_coordinator.next_coordinator_generation(self.store), world, own
            )
        except PacelineError as error:
            torchrun_coordinator.publish_startup_failure(
                self.store, TorchrunEnvironment(0, world, False, "", "", True), error
            )
            raise
        return self.start_coordinator(host_by_rank=hosts)


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with ThreadPoolExecutor(8) as pool:
        started = Ranks(pool)
        yield started
        for coordinator in started.coordinators:
            coordinator.communicate()


def error_text(call: Callable[[], object]) -> str:
    with pytest.raises((ConfigError, HostError)) as raised:
        call()
    return raised.value.what


def test_all_ranks_learn_topology(ranks: Ranks) -> None:
    others = [ranks.join(rank, RankHostAndKeyReport("b", "1")) for rank in (1, 2)]
    coordinator = ranks.rank_0(3, RankHostAndKeyReport("a", "1"))
    assert coordinator.host_by_rank == ["a", "b", "b"]
    assert [other.result() for other in others] == [(coordinator, 0)] * 2


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("121", "rank 1 has another job key than rank 0"),
        ("122", "ranks 1, 2 have another job key than rank 0"),
        ("1 1", "rank 1 has no job key, and rank 0 has one"),
        ("1 2", "rank 1 has no job key, and rank 0 has one"),
        (" 1 ", "rank 1 has a job key, and rank 0 has none"),
    ],
)
def test_key_mismatch_is_reported_to_all_ranks(ranks: Ranks, keys: str, expected: str) -> None:
    first, *rest = (RankHostAndKeyReport("a", key.strip()) for key in keys)
    others = [ranks.join(rank, own) for rank, own in enumerate(rest, 1)]
    assert error_text(lambda: ranks.rank_0(3, first)) == expected
    assert [error_text(other.result) for other in others] == [expected] * 2


def test_rank_failure_is_reported_to_all_ranks(ranks: Ranks) -> None:
    other = ranks.join(1, RankHostAndKeyReport(failure_reason="the job key's file has mode 0644"))
    expected = "rank 1 failed: the job key's file has mode 0644"
    assert error_text(lambda: ranks.rank_0(2)) == expected
    assert error_text(other.result) == expected


def test_missing_rank_is_named(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(rendezvous, "WAIT_NOTICE_DELAY_S", 0.0)
    monkeypatch.setattr(rendezvous, "JOIN_TIMEOUT_S", 0.3)
    assert error_text(lambda: ranks.rank_0(2)) == "rank 1 has not called paceline.init within 0.3 s"
    assert "waiting for rank 1, which has not called paceline.init yet" in capsys.readouterr().err


def test_restarted_rank_finds_coordinator(ranks: Ranks) -> None:
    first = ranks.join(1)
    coordinator = ranks.rank_0(2)
    assert first.result() == (coordinator, 0)
    assert [ranks.join(1).result() for _ in range(2)] == [(coordinator, 1), (coordinator, 2)]


def test_early_rank_waits_for_next_coordinator(ranks: Ranks) -> None:
    """Where torchrun's hosts have started their processes again differently often, and one of them is new."""
    others = [ranks.join(1), ranks.join(2)]
    ranks.rank_0(3)
    assert [other.result()[1] for other in others] == [0, 0]
    ranks.end_coordinator()
    others = [ranks.join(1), ranks.join(2, RankHostAndKeyReport("a new host", "1"))]
    coordinator = ranks.rank_0(3)
    assert coordinator.host_by_rank == [LOCAL_REPORT.host_id, LOCAL_REPORT.host_id, "a new host"]
    assert [other.result() for other in others] == [(coordinator, 0)] * 2


def test_failure_ends_each_rank_once(ranks: Ranks) -> None:
    """Started again, rank 1 comes before rank 0 has tried again."""
    first = ranks.join(1, RankHostAndKeyReport("a", "2"))
    error_text(lambda: ranks.rank_0(2))
    assert "job key" in error_text(first.result)
    again = ranks.join(1)
    coordinator = ranks.rank_0(2)
    assert again.result() == (coordinator, 0)


def test_restarted_remote_server_waits_for_next_coordinator(ranks: Ranks) -> None:
    """The one before it has taken its part of the parameters with it."""
    apart = {"host_by_rank": ["a", "b", "c"], "num_server_only_hosts": 2, "server_ports": [0, 501]}
    first = ranks.join(1)
    coordinator = ranks.start_coordinator(**apart)
    assert first.result() == (coordinator, 0)
    again = ranks.join(1)
    ranks.end_coordinator()
    following = ranks.start_coordinator(**apart)
    assert again.result() == (following, 0)
