"""Decides when workers that step without waiting for each other may stop after Ctrl-C.

A worker that knows of the stop request waits between two iterations of its script, and publishes its *position*: at
``local:H`` its number of steps since the last average, else 0. All stop once all wait at the same position. A worker
takes another step if a peer is ahead of it, or is blocked until it does.
"""

from __future__ import annotations

from collections.abc import Mapping

from paceline.protocol.sync_steps import Waiting


def check_may_stop(position: int, position_by_peer: Mapping[int, int | None], *, is_awaited: bool) -> bool | Waiting:
    """True if all workers stop now, False if this worker must take another step. A peer's position is None while it
    trains. ``is_awaited``: True if a peer waits for this worker in an average or a collective."""
    if is_awaited or any(other is not None and other > position for other in position_by_peer.values()):
        return False
    late = next((peer for peer, other in position_by_peer.items() if other != position), None)
    return late is None or Waiting(late, f"worker {late} has not finished its step")
