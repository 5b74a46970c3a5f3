"""Divides the batches of an epoch among workers, and divides the rest again if a worker is lost (docs/design/data.md).

A *sharding* is one division of an epoch's batches into equal shards. Usually an epoch has one sharding. If a worker
dies and is not replaced, the others first finish their shards. A second sharding then divides the dead worker's unused
batches among them.

Law 8 (``sync_steps.py`` has laws 1 to 7): a worker that has read its shard waits at the *end of the shard*. When
every worker in the run waits there or has finished the epoch, a worker decides under the run's lock:
  - If no worker was lost during the sharding, the epoch is over.
  - Otherwise there is another sharding, as soon as the workers that have finished the epoch wait at its end. No
    synchronous step is then in progress, so all workers take part in the next one.

A worker that joins within an epoch may request a sharding. The others then end their shards early, each after a step,
and the next sharding divides all that is left among the workers that wait at the end of their shards. If the
workers divide each batch, a death or a departure requests such a sharding too: all later steps would lack a slice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from paceline.protocol import sync_steps

ALL_BATCHES = 1 << 40  # a batch count that means "all batches assigned to the worker"
# The bits of ``RunState.needs_reshard``.
WORKER_LOST = 1
WORKER_JOINED = 2
MAX_JOINS_PER_EPOCH = 32  # further workers wait for the next epoch


class PendingJoin(NamedTuple):
    """A joining worker's request for a shard of this loader's epoch. ``max_shards``: the most shards into which the
    remaining batches may be divided; 1 if every worker gets a slice of each."""

    loader: int
    max_shards: int


class ShardAssignment(NamedTuple):
    """Says which batches of an epoch a worker reads: shard ``shard_index`` (-1: none) of ``num_shards`` equal shards.
    The remaining batches are divided again when a worker is lost; ``batches_done_in_past_shardings`` lists, for each
    earlier division, how many batches of each shard were trained on."""

    shard_index: int
    num_shards: int
    batches_done_in_past_shardings: tuple[tuple[int, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class ShardingHistory:
    """The history of how one epoch's batches were divided among workers; they are divided again when a worker is lost.

    ``first_sharding_id``, ``latest_sharding_id``: the numbers of the first and the last division.
    ``initial_shard_owners``: the workers in the first division. ``progress_by_lost_worker``: lost worker -> (the last
    division that includes it, how many of its batches were trained on). ``batches_done_before_join``: for each division
    before the latest join of a worker, how many batches of each shard were trained on. A join starts a new history, so
    these divisions precede ``first_sharding_id``.
    """

    first_sharding_id: int
    latest_sharding_id: int
    initial_shard_owners: tuple[int, ...]
    progress_by_lost_worker: Mapping[int, tuple[int, int]]
    batches_done_before_join: tuple[tuple[int, ...], ...] = ()

    def owners_in_sharding(self, sharding: int) -> tuple[int, ...]:
        return tuple(
            worker
            for worker in self.initial_shard_owners
            if self.progress_by_lost_worker.get(worker, (sharding, 0))[0] >= sharding
        )

    def batches_done_in_past_shardings(self, sharding: int) -> tuple[tuple[int, ...], ...]:
        return self.batches_done_before_join + tuple(
            tuple(
                self.progress_by_lost_worker[w][1]
                if self.progress_by_lost_worker.get(w, (sharding, 0))[0] == earlier
                else ALL_BATCHES
                for w in self.owners_in_sharding(earlier)
            )
            for earlier in range(self.first_sharding_id, sharding)
        )

    def has_shard(self, worker: int) -> bool:
        return worker in self.initial_shard_owners and worker not in self.progress_by_lost_worker

    def shard_assignment(self, worker: int, sharding: int) -> ShardAssignment:
        shard_owners = self.owners_in_sharding(sharding)
        return ShardAssignment(
            shard_owners.index(worker) if self.has_shard(worker) else -1,
            len(shard_owners),
            self.batches_done_in_past_shardings(sharding),
        )


def can_shard_epoch(loader: int, epoch: int, run_state: sync_steps.RunStateView) -> bool:
    """True if the batches of epoch ``epoch`` (from 0) may be divided now. The run state stores the divisions of two
    epochs, so all workers must have finished epoch ``epoch - 2``."""
    return sync_steps.is_barrier_open(loader, epoch - 1, run_state)


def end_of_shard_wait_state(loader: int, sharding: int, *, is_empty: bool) -> int:
    """Returns the value of ``RunState.wait_state`` for a worker that has read its batches and waits for the other
    workers."""
    return loader + 1 + sync_steps.AWAITS_RESHARD + (sync_steps.GOT_NO_BATCH if is_empty else 0) + (sharding << 35)


def is_at_end_of_shard(worker: int, loader: int, epoch: int, run_state: sync_steps.RunStateView) -> bool:
    """True if the worker has read all batches assigned to it in epoch ``epoch``, and waits for the other workers."""
    wait_state = end_of_shard_wait_state(
        loader, run_state.sharding_ids[sync_steps.epoch_slot(loader, epoch - 1)], is_empty=False
    )
    return (
        run_state.wait_state[worker] & ~sync_steps.GOT_NO_BATCH == wait_state
        and run_state.finished_epochs(loader)[worker] + 1 == epoch
    )


def check_resharded_batches(worker: int, run_state: sync_steps.RunStateView) -> bool | sync_steps.Waiting:
    """For a worker that has read all its batches of an epoch: returns True if a lost worker's batches are
    redistributed, and False if the epoch is over.

    Unless the decision is already recorded in the run state, the caller must confirm it with ``needs_reshard``.
    """
    wait_state = run_state.wait_state[worker]
    loader = sync_steps.loader_from_wait_state(wait_state)
    epoch = run_state.finished_epochs(loader)[worker] + 1
    if run_state.drained_epochs[loader] >= epoch:
        return False
    if run_state.sharding_ids[sync_steps.epoch_slot(loader, epoch - 1)] > sync_steps.sharding_id_from_wait_state(
        wait_state
    ):
        return True
    decision = needs_reshard(loader, epoch, run_state)
    if not isinstance(decision, sync_steps.Waiting):
        return decision
    if not sync_steps.is_excluded(worker, run_state):
        return False
    return sync_steps.Waiting(run_state.any_rank, decision.reason)


def needs_reshard(loader: int, epoch: int, run_state: sync_steps.RunStateView) -> bool | sync_steps.Waiting:
    """True if the remaining batches of epoch ``epoch`` must be divided again, since a worker was lost. False if the
    epoch is over. Call it while holding the run's lock."""
    finished_epochs = run_state.finished_epochs(loader)
    has_lost_worker = run_state.needs_reshard[sync_steps.epoch_slot(loader, epoch - 1)] != 0
    for worker in range(run_state.rank_limit):
        if run_state.worker_state[worker] == sync_steps.EXITED or is_at_end_of_shard(worker, loader, epoch, run_state):
            continue
        if finished_epochs[worker] < epoch:
            return sync_steps.Waiting(worker, f"worker {worker} has not finished its part of the data")
        if has_lost_worker and not sync_steps.is_at_barrier(run_state.wait_state[worker]):
            return sync_steps.Waiting(worker, f"worker {worker} has left the pass, and may be about to step")
    return has_lost_worker
