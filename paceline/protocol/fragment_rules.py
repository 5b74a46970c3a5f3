"""Decides whether a worker at ``--pace overlap`` waits for the early average of a fragment.

A worker sends fragment j (from 0) in step j + 1 of its period. The early average only brings the workers closer to each
other: the synchronous step at the period's end sets the shared parameters, with or without it. So a worker may always
stop waiting. To keep runs repeatable, it does so only if a peer cannot send the fragment before that step.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from paceline.protocol.sync_steps import Waiting


@dataclass(frozen=True, slots=True)
class PeerProgress:
    rank: int
    is_blocked: bool  # True if it is dead, has no data, or waits for the asking worker. Read it before ``num_steps``
    num_steps: int  # in the current period


def check_fragment_sent(fragment: int, peers: Iterable[PeerProgress]) -> bool | Waiting:
    """True if all peers have sent the fragment, False if one will not send it."""
    late = [peer for peer in peers if peer.num_steps <= fragment]
    if any(peer.is_blocked for peer in late):
        return False
    return not late or Waiting(late[0].rank, f"worker {late[0].rank} has not sent fragment {fragment}")
