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
from paceline.starters.torchrun.rendezvous import RankReport
from paceline.starters.torchrun.torchrun_coordinator import TorchrunCoordinator, TorchrunRank
from paceline.system.map_via_proc import this_host

OWN = RankReport(this_host(), "1")


class Ranks:
    """Processes with a store between them. Each call is one that a fresh process makes."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self.store, self._pool = HashStore(), pool
        self.coordinators: list[subprocess.Popen[bytes]] = []

    def come(self, rank: int, own: RankReport = OWN) -> Future[tuple[TorchrunCoordinator, int]]:
        """Any but rank 0."""
        return self._pool.submit(torchrun_coordinator.await_coordinator, self.store, rank, own)

    def start_coordinator(self, **fields: Any) -> TorchrunCoordinator:
        """What rank 0 does at the end. A process with the name of a coordinator stands for it."""
        # The shell's own ``read`` keeps it until its input ends, or it is killed.
        coordinator = subprocess.Popen(
            ["sh", "-c", "read line", "paceline.cli.coordinator_process"], stdin=subprocess.PIPE
        )
        self.coordinators.append(coordinator)
        number = torchrun_coordinator.next_number(self.store)
        started = TorchrunCoordinator(number=number, node=this_host(), pid=coordinator.pid, **fields)
        torchrun_coordinator.publish(self.store, started)
        return started

    def end_coordinator(self) -> None:
        self.coordinators[-1].communicate()

    def rank_0(self, world: int, own: RankReport = OWN) -> TorchrunCoordinator:
        """What rank 0 does. Raises what it tells the others."""
        try:
            hosts = rendezvous.gather(self.store, torchrun_coordinator.next_number(self.store), world, own)
        except PacelineError as error:
            torchrun_coordinator.tell_failure(self.store, TorchrunRank(0, world, False, "", "", True), error)
            raise
        return self.start_coordinator(hosts=hosts)


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with ThreadPoolExecutor(8) as pool:
        started = Ranks(pool)
        yield started
        for coordinator in started.coordinators:
            coordinator.communicate()


def said(call: Callable[[], object]) -> str:
    with pytest.raises((ConfigError, HostError)) as raised:
        call()
    return raised.value.what


def test_all_hear_where_all_are(ranks: Ranks) -> None:
    others = [ranks.come(rank, RankReport("b", "1")) for rank in (1, 2)]
    coordinator = ranks.rank_0(3, RankReport("a", "1"))
    assert coordinator.hosts == ["a", "b", "b"]
    assert [other.result() for other in others] == [(coordinator, 0)] * 2


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ("121", "rank 1 has another job key than rank 0"),
        ("122", "ranks 1, 2 have another job key than rank 0"),
        ("1 1", "rank 1 has no job key, and rank 0 has one"),
        ("1 2", "rank 1 has no job key, and rank 0 has one"),
        (" 1 ", "rank 1 has a job key, and rank 0 has none"),
    ],
)
def test_another_key_is_told_to_all(ranks: Ranks, keys: str, told: str) -> None:
    first, *rest = (RankReport("a", key.strip()) for key in keys)
    others = [ranks.come(rank, own) for rank, own in enumerate(rest, 1)]
    assert said(lambda: ranks.rank_0(3, first)) == told
    assert [said(other.result) for other in others] == [told] * 2


def test_who_cannot_take_part_is_heard_by_all(ranks: Ranks) -> None:
    other = ranks.come(1, RankReport(failed="the job key's file has mode 0644"))
    told = "rank 1 failed: the job key's file has mode 0644"
    assert said(lambda: ranks.rank_0(2)) == told
    assert said(other.result) == told


def test_who_does_not_come_is_named(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(rendezvous, "TELL_S", 0.0)
    monkeypatch.setattr(rendezvous, "COME_S", 0.3)
    assert said(lambda: ranks.rank_0(2)) == "rank 1 has not called paceline.init within 0.3 s"
    assert "waiting for rank 1, which has not called paceline.init yet" in capsys.readouterr().err


def test_a_rank_that_is_started_again_finds_coordinator(ranks: Ranks) -> None:
    first = ranks.come(1)
    coordinator = ranks.rank_0(2)
    assert first.result() == (coordinator, 0)
    assert [ranks.come(1).result() for _ in range(2)] == [(coordinator, 1), (coordinator, 2)]


def test_who_comes_before_the_next_coordinator_waits_for_it(ranks: Ranks) -> None:
    """Where torchrun's hosts have started their processes again differently often, and one of them is new."""
    others = [ranks.come(1), ranks.come(2)]
    ranks.rank_0(3)
    assert [other.result()[1] for other in others] == [0, 0]
    ranks.end_coordinator()
    others = [ranks.come(1), ranks.come(2, RankReport("a new host", "1"))]
    coordinator = ranks.rank_0(3)
    assert coordinator.hosts == [OWN.host, OWN.host, "a new host"]
    assert [other.result() for other in others] == [(coordinator, 0)] * 2


def test_a_failure_ends_each_rank_once(ranks: Ranks) -> None:
    """Started again, rank 1 comes before rank 0 has tried again."""
    first = ranks.come(1, RankReport("a", "2"))
    said(lambda: ranks.rank_0(2))
    assert "job key" in said(first.result)
    again = ranks.come(1)
    coordinator = ranks.rank_0(2)
    assert again.result() == (coordinator, 0)


def test_a_server_elsewhere_that_is_started_again_waits_for_the_next_coordinator(ranks: Ranks) -> None:
    """The one before it has taken its part of the parameters with it."""
    apart = {"hosts": ["a", "b", "c"], "without_workers": 2, "server_ports": [0, 501]}
    first = ranks.come(1)
    coordinator = ranks.start_coordinator(**apart)
    assert first.result() == (coordinator, 0)
    again = ranks.come(1)
    ranks.end_coordinator()
    following = ranks.start_coordinator(**apart)
    assert again.result() == (following, 0)
