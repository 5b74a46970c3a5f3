"""Decides what ``LOCAL_RANK`` and its related variables tell a rank of a script for torchrun about its machine.

A machine has a number of *slots*: the workers that ``--hosts`` gives it, and in an open run at most its GPUs. A machine
with more ranks than slots counts as several nodes, so that no ``LOCAL_RANK`` names a GPU that does not exist.
"""

from __future__ import annotations

from typing import NamedTuple

from paceline.protocol.hosts.member_table import Member, MemberTable


class LocalRank(NamedTuple):
    """``node``: ranks with the same value are one group of ``LOCAL_WORLD_SIZE`` ranks."""

    node: str
    local_rank: int


def list_local_ranks(table: MemberTable, *, is_open: bool) -> list[LocalRank]:
    """Returns the place of each rank. A rank that moves in or out is the last of its machine, so the others keep their
    local ranks."""
    places = []
    for rank, member in table.member_by_rank.items():
        node, local_rank = divmod(member.ranks.index(rank), _count_slots(member, is_open=is_open))
        places.append(LocalRank(f"{member.machine.host_id if member.machine else member.name}/{node}", local_rank))
    return places


def _count_slots(member: Member, *, is_open: bool) -> int:
    """With only ``--hosts``, the user's numbers count as under torchrun: a script may not use the GPUs at all."""
    slots = max(len(member.ranks) if member.invitation_id else member.num_workers, 1)
    gpus = member.machine.gpus if member.machine and is_open else 0
    return min(slots, gpus or slots)
