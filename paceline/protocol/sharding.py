"""Divides the batches of an epoch among workers, and divides the rest again if a worker is lost (docs/design/data.md).

A *deal* is one division of an epoch's batches into equal parts. Usually an epoch has one deal. If a worker has died and
is not replaced, a second deal divides its unused batches when all other workers have read their parts.

Law 8 (``sync_steps.py`` has laws 1 to 7): a worker that has read its part of a deal waits at the deal's *tail*. When
every worker in the run is at this tail or has finished the epoch, a worker decides under the run's lock:
  - If no worker was lost during the deal, the epoch is over.
  - Otherwise there is another deal, as soon as the workers that have finished the epoch wait at its end. No synchronous
    step is then in progress, so all workers take part in the next one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from paceline.protocol import sync_steps

ALL = 1 << 40  # a batch count that means "all batches assigned to the worker"


class ShardAssignment(NamedTuple):
    """Says which batches of an epoch a worker reads: part ``rank`` (-1: none) of ``workers`` equal parts. The remaining
    batches are divided again when a worker is lost; ``before`` lists, for each earlier division, how many batches of
    each part were trained on."""

    rank: int
    workers: int
    before: tuple[tuple[int, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class ShardingHistory:
    """The history of how one epoch's batches were divided among workers; they are divided again when a worker is lost.

    ``first``, ``newest``: the numbers of the first and the last division. ``shard_owners``: the workers in the first
    division. ``outs``: lost worker -> (the last division that includes it, how many of its batches were trained on).
    """

    first: int
    newest: int
    shard_owners: tuple[int, ...]
    outs: Mapping[int, tuple[int, int]]

    def shard_owners_of(self, sharding: int) -> tuple[int, ...]:
        return tuple(worker for worker in self.shard_owners if self.outs.get(worker, (sharding, 0))[0] >= sharding)

    def before(self, sharding: int) -> tuple[tuple[int, ...], ...]:
        return tuple(
            tuple(
                self.outs[w][1] if self.outs.get(w, (sharding, 0))[0] == one else ALL for w in self.shard_owners_of(one)
            )
            for one in range(self.first, sharding)
        )

    def is_in(self, worker: int) -> bool:
        return worker in self.shard_owners and worker not in self.outs

    def part(self, worker: int, sharding: int) -> ShardAssignment:
        shard_owners = self.shard_owners_of(sharding)
        return ShardAssignment(
            shard_owners.index(worker) if self.is_in(worker) else -1, len(shard_owners), self.before(sharding)
        )


def may_settle(loader: int, number: int, run_state: sync_steps.RunStateView) -> bool:
    """True if the batches of epoch ``number`` (from 0) may be divided now. The status board stores the divisions of two
    epochs, so all workers must have finished epoch ``number - 2``."""
    return sync_steps.barrier_open(loader, number - 1, run_state)


def place_at_tail(loader: int, sharding: int, *, is_empty: bool) -> int:
    """Returns the value of ``RunState.parked`` for a worker that has read its batches and waits for the other
    workers."""
    return loader + 1 + sync_steps.SHARDING + (sync_steps.EMPTY if is_empty else 0) + (sharding << 35)


def is_at_tail(worker: int, loader: int, number: int, run_state: sync_steps.RunStateView) -> bool:
    """True if the worker has read all batches assigned to it in epoch ``number``, and waits for the other workers."""
    place = place_at_tail(loader, run_state.shardings[sync_steps.place_of(loader, number - 1)], is_empty=False)
    return run_state.parked[worker] & ~sync_steps.EMPTY == place and run_state.passes(loader)[worker] + 1 == number


def more_of_pass(worker: int, run_state: sync_steps.RunStateView) -> bool | sync_steps.Waiting:
    """For a worker that has read all its batches of an epoch: returns True if a lost worker's batches are
    redistributed, and False if the epoch is over.

    Confirm the result with ``sharding_over``, unless the status board already has this decision.
    """
    parked = run_state.parked[worker]
    loader = sync_steps.parked_at(parked)
    number = run_state.passes(loader)[worker] + 1
    if run_state.drained[loader] >= number:
        return False
    if run_state.shardings[sync_steps.place_of(loader, number - 1)] > sync_steps.sharding_parked_at(parked):
        return True
    over = sharding_over(loader, number, run_state)
    if not isinstance(over, sync_steps.Waiting):
        return over
    if not sync_steps.is_out(worker, run_state):
        return False
    return sync_steps.Waiting(run_state.common, over.reason)


def sharding_over(loader: int, number: int, run_state: sync_steps.RunStateView) -> bool | sync_steps.Waiting:
    """True if the remaining batches of epoch ``number`` must be divided again, since a worker was lost. False if the
    epoch is over. Call it while holding the run's lock."""
    passes, lost = run_state.passes(loader), run_state.lost[sync_steps.place_of(loader, number - 1)] != 0
    for worker in range(run_state.width):
        if run_state.gone[worker] == sync_steps.LEFT or is_at_tail(worker, loader, number, run_state):
            continue
        if passes[worker] < number:
            return sync_steps.Waiting(worker, f"worker {worker} has not finished its part of the data")
        if lost and not sync_steps.is_parked(run_state.parked[worker]):
            return sync_steps.Waiting(worker, f"worker {worker} has left the pass, and may be about to step")
    return lost
