"""Claims about who serves: whatever is wished for and whoever dies, the crew is of those who are there and stay."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.effects import AddProcess, Effect, Replace, SetServers, ShowMessage
from paceline.protocol.server_changes import Servers
from paceline.protocol.server_group import server_group_size, server_group_word

PLACES = 5


def acts(effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if not isinstance(effect, ShowMessage)]


def died(servers: Servers, rank: int, status: int = -9) -> list[Effect]:
    return servers.died(rank, status, f"server {rank} was killed by SIGKILL", may_replace=True)


@given(st.integers(0, 2**40), st.integers(0, 64))
def test_a_crew_has_a_number_and_a_size(number: int, size: int) -> None:
    assert server_group_size(server_group_word(number, size)) == size
    assert server_group_word(number, size) != server_group_word(number + 1, size)


def test_one_that_is_added_steps_when_it_is_there() -> None:
    servers = Servers(1, restarts=1)
    assert acts(servers.scale(3)) == [
        SetServers(server_group_word(0, 1), 3),
        AddProcess(1, "server"),
        AddProcess(2, "server"),
    ]
    assert acts(servers.joined(2)) == []  # the crew is the lowest so many
    assert acts(servers.joined(1)) == [SetServers(server_group_word(1, 3), 3)]
    assert servers.joined(1) == []  # said by the next process of it


def test_one_that_is_to_leave_steps_no_more_and_has_left_when_its_process_ends_by_itself() -> None:
    servers = Servers(3, restarts=1)
    assert acts(servers.scale(1)) == [SetServers(server_group_word(1, 1), 1)]
    assert acts(died(servers, 1)) == [Replace(1, "server")]  # it may have been in the midst of something
    assert acts(died(servers, 1, 0)) == []
    assert acts(died(servers, 2, 0)) == []
    assert acts(servers.scale(2)) == [SetServers(server_group_word(1, 1), 2), AddProcess(1, "server")]


def test_one_that_is_wished_for_again_while_it_leaves_comes_again_when_it_has_left() -> None:
    servers = Servers(2, restarts=1)
    servers.scale(1)
    assert acts(servers.scale(2)) == []
    assert acts(died(servers, 1, 0)) == [SetServers(server_group_word(1, 1), 2), AddProcess(1, "server")]
    assert acts(servers.joined(1)) == [SetServers(server_group_word(2, 2), 2)]


def test_one_that_was_added_and_cannot_start_is_given_up_and_those_above_it_leave() -> None:
    servers = Servers(1, restarts=1)
    servers.scale(3)
    servers.joined(2)
    assert acts(died(servers, 1, 1)) == [Replace(1, "server")]
    assert acts(died(servers, 1, 1)) == [SetServers(server_group_word(0, 1), 1)]
    assert servers.wanted == 1
    assert acts(died(servers, 2, 0)) == []


def test_one_that_dies_again_and_again_is_not_replaced() -> None:
    servers = Servers(2, restarts=1)
    assert acts(died(servers, 1)) == [Replace(1, "server")]
    assert died(servers, 1) == []
    servers.deaths.clear()  # a worker has got on
    assert acts(died(servers, 1)) == [Replace(1, "server")]
    assert servers.died(0, -9, "killed", may_replace=False) == []


@given(st.integers(1, PLACES), st.data())
@pytest.mark.parametrize("restarts", [0, 1000])
def test_the_crew_is_of_those_who_are_there_and_comes_to_what_is_wished_for(
    restarts: int, count: int, data: st.DataObject
) -> None:
    servers = Servers(count, restarts)
    alive, coming = set(range(count)), set[int]()  # processes; those of them that have not said that they are there
    server_group, kept, crews = count, count, {server_group_word(0, count): count}

    def obey(effects: list[Effect]) -> None:
        nonlocal server_group, kept
        for effect in acts(effects):
            match effect:
                case AddProcess(rank=rank, role="server") | Replace(rank=rank, role="server"):
                    assert rank not in alive
                    alive.add(rank)
                    coming.add(rank)
                case SetServers(server_group=word, kept=rank):
                    server_group, kept = server_group_size(word), rank
                    assert crews.setdefault(word, server_group) == server_group
                    assert 1 <= server_group <= kept

    def ends(rank: int, status: int) -> None:
        alive.discard(rank)
        coming.discard(rank)
        obey(died(servers, rank, status))

    for _ in range(data.draw(st.integers(0, 12))):
        what = data.draw(st.sampled_from(["wish", "joins", "dies", "leaves"]))
        leaving = [rank for rank in sorted(alive) if rank >= kept]
        # With no restarts only one that is just coming may die: any other's death ends the run.
        mortal = sorted(alive if restarts else coming - set(range(server_group)))
        if what == "wish":
            obey(servers.scale(data.draw(st.integers(1, PLACES))))
        elif what == "joins" and coming:
            rank = data.draw(st.sampled_from(sorted(coming)))
            coming.discard(rank)
            obey(servers.joined(rank))
        elif what == "dies" and mortal:
            ends(data.draw(st.sampled_from(mortal)), -9)
        elif what == "leaves" and leaving:
            ends(data.draw(st.sampled_from(leaving)), 0)
        assert set(range(server_group)) <= alive
    while coming or any(rank >= kept for rank in alive):
        for rank in sorted(coming):
            coming.discard(rank)
            obey(servers.joined(rank))
        for rank in [rank for rank in sorted(alive) if rank >= kept]:
            ends(rank, 0)
    assert alive == set(range(servers.wanted))
    assert server_group == kept == servers.wanted
