"""Keeps the run's schedule position (``protocol/schedule.py``) in shared memory and in checkpoints.

While the run's initial workers take their steps together, each counts its own batches, so the result never depends on
timing. Otherwise, and for the rest of an epoch in which a worker was missing or added, they count all workers' batches.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.config import Job
from paceline.core.memory.run_state import RunState
from paceline.core.positions.data_position import epoch_from_epoch_id, has_same_sharding, make_epoch_id
from paceline.core.positions.leases import WorkerLeases
from paceline.core.process.process_context import ProcessContext
from paceline.protocol.loader_progress import LoaderTable
from paceline.protocol.schedule import EpochProgress, ScheduleSize
from paceline.protocol.sharding import ALL_BATCHES
from paceline.protocol.sync_steps import EXITED

_SHARDING_BITS = make_epoch_id(0, 0, -1) - make_epoch_id(0, 0)
# Indices in ``RunState.schedule_bounds``, which describes the latest epoch that a worker has finished.
_EPOCH_ID, _START, _END = range(3)


@dataclass
class _Loop:
    """This worker's open training loop over one loader."""

    size: ScheduleSize
    progress: EpochProgress
    furthest: int = 0  # the largest position that this worker's schedulers may have reached
    num_batches: int = 0
    recount_at: int | None = None  # ``num_batches`` at the last synchronization, if ``progress`` is older than that


class RunSchedule:
    """One worker's view of the schedule position. ``commit_data_positions`` counts the batches of finished steps."""

    def __init__(
        self,
        context: ProcessContext,
        loaders: LoaderTable,
        leases: Mapping[int, WorkerLeases],
        commit_data_positions: Callable[[], None],
    ) -> None:
        self._run_state = context.run_state
        self._lock = context.lock
        self._job = context.job
        self._rank = context.rank
        self._loaders = loaders
        self._leases = leases
        self._commit_data_positions = commit_data_positions
        self._loops: dict[int, _Loop] = {}
        self.epoch_start = 0  # the position at the start of the current epoch, or between epochs of the next one

    def begin_loop(self, loader: int, size: ScheduleSize) -> None:
        # With ``--batches-per-step`` all workers step alike. With their own data, each has its own ``len(loader)``.
        if self._job.batches_per_step or self._job.data == "own":
            return
        epoch_id, num_done = self._loaders[loader].position
        if not self._loops.keys() - {loader}:
            self._read_epoch_start(epoch_id, if_latest=_START, otherwise=_END)
        workers = self._batches_per_scheduler_step(loader, size)
        # Other assignments may give a worker more than its share of batches.
        length = size.initial_length if size.is_by_length and self._job.assign not in ("round_robin", "lease") else None
        progress = EpochProgress(self.epoch_start, workers, workers * num_done, 0, length)
        assignment = self._loaders[loader].shard.assignment
        is_own_count = (
            self._counts_own_batches(loader)
            and (not assignment or assignment.num_shards == self._job.workers)
            and not self._needs_recount_after_restart(epoch_id, progress.num_batches)
        )
        self._loops[loader] = _Loop(size, progress, recount_at=None if is_own_count else 0)

    def _needs_recount_after_restart(self, epoch_id: int, num_batches_by_own_count: int) -> bool:
        """True if this worker is a replacement, and its own batch count disagrees with the total of all workers.

        A surviving worker normally calls ``recount`` after a step with a missing worker. There may be no survivor.
        """
        if not self._run_state.num_deaths[self._rank]:
            return False
        with self._lock:
            self._commit_data_positions()
            return _count_in_shards(self._run_state, epoch_id & ~_SHARDING_BITS) != num_batches_by_own_count

    def _read_epoch_start(self, epoch_id: int, *, if_latest: int, otherwise: int) -> None:
        bounds = self._run_state.schedule_bounds
        with self._lock:
            is_latest = _is_same_epoch(bounds[_EPOCH_ID], epoch_id)
            self.epoch_start = max(self.epoch_start, bounds[if_latest if is_latest else otherwise])

    def _batches_per_scheduler_step(self, loader: int, size: ScheduleSize) -> int:
        assignment = self._loaders[loader].shard.assignment
        if size.is_by_length or not self._job.pace.is_synchronous or assignment is None:
            return self._job.workers
        states = self._run_state.worker_state[: self._run_state.rank_limit]
        return sum(state != EXITED for state in states) if loader in self._leases else assignment.num_shards

    def _counts_own_batches(self, loader: int) -> bool:
        return not self._is_count_shared(loader, self._loaders[loader].position[0])

    def _is_count_shared(self, loader: int, epoch_id: int) -> bool:
        is_disturbed = _is_same_epoch(self._run_state.recount_epoch_ids[loader], epoch_id)
        return is_disturbed or loader in self._leases or not self._job.pace.is_synchronous

    def on_batch(self, loader: int) -> None:
        if (loop := self._loops.get(loader)) is not None:
            loop.num_batches += 1

    def after_sync(self, contributors: Sequence[int]) -> None:
        """Called when this worker has sent its gradient, or the result of its local steps."""
        for loader, loop in tuple(self._loops.items()):  # another thread may begin a loop
            if not self._counts_own_batches(loader):
                self._request_recount(loader, loop, is_batch_done=False)
            elif self._has_other_workers(contributors):
                self.recount(loader)

    def _has_other_workers(self, contributors: Sequence[int]) -> bool:
        """True if a worker was added, or an initial one is missing for another reason than a lack of batches."""
        initial = range(self._job.workers)
        missing = () if len(contributors) == len(initial) else set(initial).difference(contributors)
        is_lost = any(self._run_state.num_deaths[worker] or self._run_state.leaving[worker] for worker in missing)
        return is_lost or max(contributors, default=0) not in initial

    def _request_recount(self, loader: int, loop: _Loop, *, is_batch_done: bool) -> None:
        """Leaves the count to ``progress``, since it takes the run's lock and only schedulers need it."""
        if loop.recount_at is None and loader not in self._leases:
            loop.furthest = max(loop.furthest, loop.progress.position(loop.num_batches, is_batch_done=is_batch_done))
        loop.recount_at = loop.num_batches

    def recount(self, loader: int, num_own_batches: int | None = None) -> None:
        """Counts all workers' batches, and makes the others do so until the epoch ends. Call it before a new shard."""
        if (loop := self._loops.get(loader)) is None:
            return
        run_state = self._run_state
        epoch_id = self._loaders[loader].position[0]
        with self._lock:
            self._commit_data_positions()
            num_batches, workers = self._count_batches(loader, epoch_id, loop.progress.num_workers)
            latest_id = run_state.recount_epoch_ids[loader]
            if epoch_id >= latest_id or not _is_same_epoch(epoch_id, latest_id):  # a replacement may be in an old shard
                old_workers, workers = workers, self._batches_per_scheduler_step(loader, loop.size)
                num_batches = num_batches if workers == old_workers else -(-num_batches // old_workers) * workers
                _share_count(run_state, loader, epoch_id, num_batches - self._count_leases(loader, epoch_id), workers)
        # Each worker may get a part of the last batch. More batches show that the loader's length is wrong.
        max_batches = (loop.size.initial_length or 0) * workers + run_state.rank_limit
        length = loop.size.initial_length if workers == self._job.workers and num_batches <= max_batches else None
        own = loop.num_batches if num_own_batches is None else num_own_batches
        loop.progress = EpochProgress(loop.progress.start, workers, num_batches, own, length or None)
        loop.recount_at = None

    def _count_batches(self, loader: int, epoch_id: int, default_workers: int) -> tuple[int, int]:
        """Returns how many batches all workers have trained on in the epoch, and how many of them make a step."""
        run_state = self._run_state
        is_shared = _is_same_epoch(run_state.recount_epoch_ids[loader], epoch_id)
        earlier = int(run_state.earlier_batches.get_float(loader)) if is_shared else 0
        first_id = run_state.recount_epoch_ids[loader] if is_shared else epoch_id & ~_SHARDING_BITS
        workers = run_state.recount_workers[loader] if is_shared else default_workers
        return earlier + _count_in_shards(run_state, first_id) + self._count_leases(loader, epoch_id), workers

    def _count_leases(self, loader: int, epoch_id: int) -> int:
        leases = self._leases.get(loader)
        return 0 if leases is None else leases.lease_table.num_trained_in_epoch(epoch_from_epoch_id(epoch_id))

    def progress(self, loader: int) -> EpochProgress | None:
        """Returns None unless the script trains in a loop over ``loader``. Call it between this worker's steps."""
        loop = self._loops.get(loader)
        if loop is None or self._loaders[loader].is_second:
            return None
        if loop.recount_at is not None:
            self.recount(loader, loop.recount_at)
        pace = self._job.pace
        run = loop.progress
        num_steps_left = (run.length or 0) - run.num_batches // run.num_workers
        # With leases, a faster worker takes more local steps than the others, except in a whole period.
        is_even = pace.sends_gradients or (pace.averages_parameters and pace.local_steps <= num_steps_left)
        return run if is_even or loader not in self._leases else self._count_started(loader, run)

    def _count_started(self, loader: int, run: EpochProgress) -> EpochProgress:
        earlier = int(self._run_state.earlier_batches.get_float(loader))
        started = self._leases[loader].lease_table.num_started_in_epoch
        return run._replace(num_batches=earlier + started, num_own_batches=None)

    def discard_loop(self, loader: int) -> None:
        self._loops.pop(loader, None)

    def publish_epoch_end(self, loader: int) -> bool:
        """Publishes the least position at which this epoch ends; the last worker to call it has seen all batches.
        Returns True if any worker is known to have trained in the epoch, perhaps before a restart."""
        if (loop := self._loops.get(loader)) is None:
            return False
        if not self._counts_own_batches(loader):
            self._request_recount(loader, loop, is_batch_done=True)
            self.recount(loader)
        end = loop.progress.end_position(loop.num_batches)
        if loader in self._leases:
            # Schedulers may have counted batches that are started but not trained on. Round that count down, since
            # another worker may still release its batch.
            end = max(end, self._count_started(loader, loop.progress).position(loop.num_batches, is_batch_done=True))
        bounds = self._run_state.schedule_bounds
        with self._lock:
            if not _is_same_epoch(bounds[_EPOCH_ID], epoch_id := self._loaders[loader].position[0]):
                bounds[_EPOCH_ID] = epoch_id
                bounds[_START] = bounds[_END]
            bounds[_END] = max(bounds[_END], loop.furthest, end)
        return loop.progress.num_batches > 0

    def after_epoch(self, loader: int, epoch: int) -> None:
        self._read_epoch_start(make_epoch_id(loader, epoch), if_latest=_END, otherwise=_START)

    def state_dict(self, epochs: Sequence[int]) -> dict[str, Any]:
        """``epochs``: the checkpoint's epoch of each loader. Call it under the run's lock."""
        run_state = self._run_state
        ids = [*enumerate(map(make_epoch_id, range(len(epochs)), epochs))]
        return {
            "bounds": [run_state.schedule_bounds[index] for index in (_EPOCH_ID, _START, _END)],
            "batches": [self._count_batches(loader, epoch_id, self._job.workers) for loader, epoch_id in ids],
            "shared": [self._is_count_shared(loader, epoch_id) for loader, epoch_id in ids],
        }


def restore_schedule(state: Mapping[str, Any], run_state: RunState, job: Job) -> None:
    """Continues a checkpoint's schedule position, also with other workers. Call it after the positions in the data are
    restored. Checkpoints of version 0.5.0 and earlier have none, so theirs begins anew."""
    saved = state.get("schedule", {})
    for index, value in enumerate(saved.get("bounds", ())):
        run_state.schedule_bounds[index] = value
    for loader, loader_state in enumerate(state["loaders"]):
        num_batches, workers = saved["batches"][loader] if saved else (0, job.workers)
        is_known = max(loader_state["done"], default=0) < ALL_BATCHES >> 1  # else a count only means "all batches"
        if not (is_known and has_same_sharding(state, loader_state, job)) or (saved and saved["shared"][loader]):
            epoch, *_, num_leased = loader_state["ledger"] or (None, 0)
            is_leased = job.assign == "lease" and epoch == loader_state["passes"] and bool(saved)
            epoch_id = make_epoch_id(loader, loader_state["passes"])
            _share_count(run_state, loader, epoch_id, num_batches - num_leased * is_leased, workers)


def _share_count(run_state: RunState, loader: int, epoch_id: int, num_batches: int, workers: int) -> None:
    run_state.recount_epoch_ids[loader] = epoch_id
    run_state.recount_workers[loader] = workers
    run_state.earlier_batches.set_float(loader, num_batches - _count_in_shards(run_state, epoch_id))


def _count_in_shards(run_state: RunState, first_id: int) -> int:
    """Returns the trained batches of an epoch's shardings from ``first_id`` on."""
    positions = run_state.data_positions
    ids = ((worker, positions[2 * worker]) for worker in range(run_state.rank_limit))
    return sum(positions[2 * worker + 1] for worker, each in ids if each >= first_id and _is_same_epoch(each, first_id))


def _is_same_epoch(first_id: int, second_id: int) -> bool:
    return first_id | _SHARDING_BITS == second_id | _SHARDING_BITS
