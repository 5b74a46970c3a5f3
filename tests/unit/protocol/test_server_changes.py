"""Claims about who serves: whatever is wished for and whoever dies, the server group is of those who are there and
stay."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.effects import AddProcess, Effect, ReplaceProcess, SetServerGroup, ShowMessage
from paceline.protocol.server_changes import ServerScaler
from paceline.protocol.server_group import encode_server_group, server_group_size

MAX_SERVERS = 5


def actions(effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if not isinstance(effect, ShowMessage)]


def died(servers: ServerScaler, rank: int, status: int = -9) -> list[Effect]:
    return servers.on_server_exit(rank, status, f"server {rank} was killed by SIGKILL", may_replace=True)


@given(st.integers(0, 2**40), st.integers(0, 64))
def test_server_group_has_id_and_size(number: int, size: int) -> None:
    assert server_group_size(encode_server_group(number, size)) == size
    assert encode_server_group(number, size) != encode_server_group(number + 1, size)


def test_added_server_steps_after_joining() -> None:
    servers = ServerScaler(1, restarts=1)
    assert actions(servers.scale(3)) == [
        SetServerGroup(encode_server_group(0, 1), 3),
        AddProcess(1, "server"),
        AddProcess(2, "server"),
    ]
    assert actions(servers.on_server_ready(2)) == []  # the server group is the lowest so many
    assert actions(servers.on_server_ready(1)) == [SetServerGroup(encode_server_group(1, 3), 3)]
    assert servers.on_server_ready(1) == []  # said by the next process of it


def test_removed_server_stops_stepping_and_leaves_on_exit() -> None:
    servers = ServerScaler(3, restarts=1)
    assert actions(servers.scale(1)) == [SetServerGroup(encode_server_group(1, 1), 1)]
    assert actions(died(servers, 1)) == [ReplaceProcess(1, "server")]  # it may have been in the midst of something
    assert actions(died(servers, 1, 0)) == []
    assert actions(died(servers, 2, 0)) == []
    assert actions(servers.scale(2)) == [SetServerGroup(encode_server_group(1, 1), 2), AddProcess(1, "server")]


def test_server_requested_while_leaving_restarts_after_exit() -> None:
    servers = ServerScaler(2, restarts=1)
    servers.scale(1)
    assert actions(servers.scale(2)) == []
    assert actions(died(servers, 1, 0)) == [SetServerGroup(encode_server_group(1, 1), 2), AddProcess(1, "server")]
    assert actions(servers.on_server_ready(1)) == [SetServerGroup(encode_server_group(2, 2), 2)]


def test_added_server_start_failure_removes_higher_ranks() -> None:
    servers = ServerScaler(1, restarts=1)
    servers.scale(3)
    servers.on_server_ready(2)
    assert actions(died(servers, 1, 1)) == [ReplaceProcess(1, "server")]
    assert actions(died(servers, 1, 1)) == [SetServerGroup(encode_server_group(0, 1), 1)]
    assert servers.desired_count == 1
    assert actions(died(servers, 2, 0)) == []


def test_repeatedly_dying_server_is_not_replaced() -> None:
    servers = ServerScaler(2, restarts=1)
    assert actions(died(servers, 1)) == [ReplaceProcess(1, "server")]
    assert died(servers, 1) == []
    servers.consecutive_deaths_by_server.clear()  # a worker has got on
    assert actions(died(servers, 1)) == [ReplaceProcess(1, "server")]
    assert servers.on_server_exit(0, -9, "killed", may_replace=False) == []


@given(st.integers(1, MAX_SERVERS), st.data())
@pytest.mark.parametrize("restarts", [0, 1000])
def test_server_group_is_live_and_converges_to_desired_size(restarts: int, count: int, data: st.DataObject) -> None:
    servers = ServerScaler(count, restarts)
    alive, joining = set(range(count)), set[int]()  # processes; those of them that have not said that they are there
    server_group, kept, crews = count, count, {encode_server_group(0, count): count}

    def apply_effects(effects: list[Effect]) -> None:
        nonlocal server_group, kept
        for effect in actions(effects):
            match effect:
                case AddProcess(rank=rank, role="server") | ReplaceProcess(rank=rank, role="server"):
                    assert rank not in alive
                    alive.add(rank)
                    joining.add(rank)
                case SetServerGroup(server_group=word, server_rank_limit=rank):
                    server_group, kept = server_group_size(word), rank
                    assert crews.setdefault(word, server_group) == server_group
                    assert 1 <= server_group <= kept

    def ends(rank: int, status: int) -> None:
        alive.discard(rank)
        joining.discard(rank)
        apply_effects(died(servers, rank, status))

    for _ in range(data.draw(st.integers(0, 12))):
        what = data.draw(st.sampled_from(["wish", "joins", "dies", "leaves"]))
        leaving = [rank for rank in sorted(alive) if rank >= kept]
        # With no restarts only one that is just coming may die: any other's death ends the run.
        mortal = sorted(alive if restarts else joining - set(range(server_group)))
        if what == "wish":
            apply_effects(servers.scale(data.draw(st.integers(1, MAX_SERVERS))))
        elif what == "joins" and joining:
            rank = data.draw(st.sampled_from(sorted(joining)))
            joining.discard(rank)
            apply_effects(servers.on_server_ready(rank))
        elif what == "dies" and mortal:
            ends(data.draw(st.sampled_from(mortal)), -9)
        elif what == "leaves" and leaving:
            ends(data.draw(st.sampled_from(leaving)), 0)
        assert set(range(server_group)) <= alive
    while joining or any(rank >= kept for rank in alive):
        for rank in sorted(joining):
            joining.discard(rank)
            apply_effects(servers.on_server_ready(rank))
        for rank in [rank for rank in sorted(alive) if rank >= kept]:
            ends(rank, 0)
    assert alive == set(range(servers.desired_count))
    assert server_group == kept == servers.desired_count
