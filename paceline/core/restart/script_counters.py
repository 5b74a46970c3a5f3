"""Records a script's counters before each training batch, so that a restarted worker can restore them.

A restarted script runs each finished epoch with only one batch, so everything that it counts per batch is too low. The
record restores the step counts of learning-rate schedulers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import zip_longest
from typing import Any
from weakref import ref

import msgspec
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.run_state import RunState
from paceline.core.memory.worker_records import MAX_RECORD_BYTES
from paceline.core.params import optimizers
from paceline.core.positions.data_position import loader_from_epoch_id, num_steps_in_epoch, num_trained_batches
from paceline.core.positions.leases import WorkerLeases
from paceline.core.process.process_context import ProcessContext
from paceline.core.restart.fast_forward import FastForward
from paceline.core.schedules.schedulers import replayable_schedulers
from paceline.core.steps.worker_progress import WorkerProgress
from paceline.protocol.schedule import (
    PatternProgress,
    Remainder,
    SchedulerCount,
    SchedulerProgress,
    SchedulerSeek,
    merge_pattern_progress,
)
from paceline.protocol.step_units import SchedulePosition


class CounterRecord(msgspec.Struct, array_like=True):
    num_finished_epochs: int = -1  # number of epochs that the run had finished
    data_position: tuple[int, int] = (0, 0)  # (ID of the epoch, number of batches read, including the upcoming one)
    scheduler_steps: list[int] = []  # number of steps that each learning-rate scheduler has taken
    scheduler_step_rates: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
    period_start: CounterRecord | None = None  # the record from before the local steps that are not sent yet
    # With leases: the batches that the worker has read in all epochs, including the upcoming one. Otherwise 0.
    num_leased_batches: int = 0
    scheduler_progress: list[SchedulerProgress | None] = []


def epochs_finished_at_last_batch(run_state: RunState, worker: int) -> int:
    """Returns how many epochs the run had finished when ``worker`` got its last batch; -1 if it has had no batch."""
    encoded = run_state.worker_records.read(worker)
    return msgspec.msgpack.decode(encoded, type=CounterRecord).num_finished_epochs if encoded else -1


class ScriptCounters:
    def __init__(
        self,
        context: ProcessContext,
        dist_optimizers: Sequence[DistOptimizer],
        progress: WorkerProgress,
        fast_forward: FastForward,
        script_state: ScriptState,
        leases: Mapping[int, WorkerLeases],
    ) -> None:
        self._context = context
        self._dist_optimizers = dist_optimizers
        self._progress = progress
        self._script_state = script_state
        self._leases_by_loader = leases
        # The replaced process's last record; None once this process trains.
        self._replaced_process_record: CounterRecord | None = None
        is_replacement = (
            not fast_forward.has_joined and not fast_forward.is_added_worker and fast_forward.resume_checkpoint is None
        )
        if is_replacement and (encoded := context.run_state.worker_records.read(context.rank)):
            self._replaced_process_record = msgspec.msgpack.decode(encoded, type=CounterRecord)
            fast_forward.last_started_epoch_id = self._replaced_process_record.data_position[0]
        self._fast_forward = fast_forward
        # Without a real batch, a replacement restores its record again, perhaps after it has ended that record's epoch.
        self._num_epochs_at_first_restore = math.inf
        self._period_start: CounterRecord | None = None  # the last record that was written without unsent local steps
        self._num_steps_at_record: int | None = None  # this process's steps when it wrote its last record
        self._hyperparams_after_replay: object = None  # the hyper-parameters at the end of the last replayed epoch
        self.remote_scheduler_steps: list[
            SchedulerCount
        ] = []  # in a proxy: the step counts that its worker has reported last
        self._merged_patterns = 0, list[PatternProgress | None]()
        self._scheduler_refs: list[ref[LRScheduler]] = []
        # (finished epochs, number of optimizers) at the last search for the script's schedulers
        self._scheduler_cache_key: tuple[int, int] | None = None
        self._scheduler_steps_per_step: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
        # At the last optimizer step: (this worker's steps, finished epochs, step count of each scheduler).
        self._counts_at_last_step = 0, -1, list[int]()

    # --- while the script trains ---

    def write_counter_record(self, position: tuple[int, int] = (0, 0)) -> None:
        """Writes the script's counters to shared memory, before each training batch and when no batch is left.
        ``position``: (ID of the epoch, number of batches read).
        """
        counts = self.remote_scheduler_steps or [
            SchedulerCount(each.last_epoch, self._script_state.schedulers.progress.get(each))
            for each in self._top_level_schedulers()
        ]
        steps = [count.steps for count in counts]
        self._measure_scheduler_rates(steps, is_loop_over=not position[0])
        record = CounterRecord(
            self._progress.num_finished_epochs,
            position,
            steps,
            self._scheduler_steps_per_step,
            scheduler_progress=[count.progress for count in counts],
        )
        if (leases := self._leases_by_loader.get(loader_from_epoch_id(position[0]))) is not None:
            record.num_leased_batches = leases.total_batches_read
        if not any(dist_optimizer.period.num_steps for dist_optimizer in self._dist_optimizers):
            self._period_start = record if position[0] else None
        elif self._context.job.assign != "lease":  # with leases, a replacement does not get the same batches again
            record.period_start = self._period_start
        if position[0]:  # otherwise a dummy batch may follow, after which the record is restored again
            self._replaced_process_record = None
        self._num_steps_at_record = self._progress.num_worker_steps
        encoded = msgspec.msgpack.encode(record)
        if len(encoded) > MAX_RECORD_BYTES:  # only if the script has dozens of schedulers
            encoded = msgspec.msgpack.encode(msgspec.structs.replace(record, period_start=None))
        if len(encoded) > MAX_RECORD_BYTES:
            encoded = msgspec.msgpack.encode(CounterRecord(record.num_finished_epochs, position))
        self._context.run_state.worker_records.write(self._context.rank, encoded)

    def merge_scheduler_call_patterns(self, epoch_start: SchedulePosition) -> list[PatternProgress | None]:
        """Returns what all workers have recorded of each scheduler's calls, from the newest scheduler backwards."""
        if self._merged_patterns[0] != epoch_start:
            by_scheduler = zip_longest(*(record.scheduler_progress[::-1] for record in self._read_all_records()))
            patterns = [
                merge_pattern_progress([each and each.periodic for each in row], epoch_start) for row in by_scheduler
            ]
            self._merged_patterns = epoch_start, patterns
        return self._merged_patterns[1]

    def are_calls_after_loop_known(self, epoch_start: SchedulePosition) -> bool:
        """True if the records tell whether the scripts call their schedulers after the last loop."""
        self._merged_patterns = -1, []
        patterns = filter(None, self.merge_scheduler_call_patterns(epoch_start))
        return all(each.start == epoch_start or each.pattern.remainder > Remainder.CARRIED for each in patterns)

    def mark_last_batch_unused(self, loader: int) -> None:
        """Records that no step has followed the last leased batch, if that is so. Called before the end of a loop
        counts all batches as trained on, including one at which the script has left with ``break``."""
        records = self._context.run_state.worker_records
        if self._progress.num_worker_steps == self._num_steps_at_record:
            record = msgspec.msgpack.decode(records.read(self._context.rank), type=CounterRecord)
            if loader_from_epoch_id(record.data_position[0]) == loader:
                record.num_leased_batches = 0
                records.write(self._context.rank, msgspec.msgpack.encode(record))

    def _measure_scheduler_rates(self, counts: list[int], *, is_loop_over: bool) -> None:
        steps, epochs, previous_counts = self._counts_at_last_step
        if len(self._scheduler_steps_per_step) != len(counts):  # the script has created or dropped a scheduler
            self._scheduler_steps_per_step = []
        if self._progress.num_worker_steps > steps:
            # Some schedulers step between epochs, or in an epoch's last batch, so prefer the earlier batches.
            is_typical = epochs == self._progress.num_finished_epochs and len(previous_counts) == len(counts)
            if is_typical and not (is_loop_over and self._scheduler_steps_per_step):
                self._scheduler_steps_per_step = [now - then for now, then in zip(counts, previous_counts, strict=True)]
            self._counts_at_last_step = self._progress.num_worker_steps, self._progress.num_finished_epochs, counts
        elif epochs != self._progress.num_finished_epochs:
            self._counts_at_last_step = steps, self._progress.num_finished_epochs, counts

    def _top_level_schedulers(self) -> list[LRScheduler]:
        cache_key = self._progress.num_finished_epochs, len(self._dist_optimizers)
        if cache_key != self._scheduler_cache_key:
            self._scheduler_cache_key = cache_key
            self._scheduler_refs = [
                ref(scheduler)
                for scheduler in replayable_schedulers(self._script_state.schedulers.find(self._dist_optimizers))
            ]
        return [scheduler for reference in self._scheduler_refs if (scheduler := reference()) is not None]

    # --- after a restart ---

    def save_hyperparams_after_replay(self) -> None:
        self._hyperparams_after_replay = self._current_hyperparameters()

    def _current_hyperparameters(self) -> list[Any]:
        return [dist_optimizer.hyperparameters for dist_optimizer in self._dist_optimizers]

    @property
    def can_restore_schedule(self) -> bool:
        """True if the workers' records and the replay give the schedulers and hyper-parameters, without a peer."""
        return bool(self._find_usable_records())

    def restore_schedulers_after_epoch(self) -> None:
        """Restores the schedulers at the end of a replayed epoch, if the records are from it. The script itself then
        repeats what it does between the epochs."""
        epoch = self._progress.num_finished_epochs - 1
        self._seek_schedulers([record for record in self._find_usable_records() if record.num_finished_epochs == epoch])

    def restore(self, load: Callable[[], None] | None, *, loads_schedule: bool) -> None:
        """Restores the script's state after a restart.

        Calls ``load``, which copies another worker's state. Then resets the per-batch counters to the values of the
        replaced process, because the other worker has trained on more batches since. ``load`` is None if all workers
        died at once. ``loads_schedule``: True if it includes the schedulers and hyper-parameters.
        """
        if self._own_record is not None:
            self._num_epochs_at_first_restore = min(
                self._num_epochs_at_first_restore, self._progress.num_finished_epochs
            )
        records = [] if loads_schedule and self._own_record is None else self._find_usable_records()
        if any(record.scheduler_steps for record in records):
            self._script_state.schedulers.snapshot(self._dist_optimizers)
        if load is not None:
            load()
        if not loads_schedule:
            self._load_last_hyperparameters()
        self._seek_schedulers(records, is_from_snapshot=True, has_old_rate=not loads_schedule)

    def advance_to_run_step(self, position: tuple[int, int], load: Callable[[], None] | None) -> bool:
        """With ``--batches-per-step``, brings the script's state up to the run's step at data position ``position``.

        ``load`` copies the state from another worker. If ``load`` is None, advances the schedulers to the step counts
        that the workers have recorded. Returns False if these records are not enough to restore the schedulers.
        """
        records = self._find_usable_records()
        self._scheduler_steps_per_step = _first_known_rates(records)
        if load is not None:
            load()
            return True
        has_schedulers = any(record.scheduler_steps for record in records)
        # Skip this at an epoch's start, where the script may have set newer values.
        if not has_schedulers and position[1] > 1:
            pushed_steps = self._dist_optimizers[0].memory.last_pushed_step
            self._load_worker_hyperparameters(
                max(range(self._context.run_state.rank_limit), key=pushed_steps.__getitem__)
            )
        self._seek_schedulers(records)
        is_exact = any(record.data_position in (position, (0, 0)) for record in records)
        return is_exact or bool(self._scheduler_steps_per_step) or not (has_schedulers and self._progress.step_number)

    @property
    def _own_record(self) -> CounterRecord | None:
        record = self._replaced_process_record
        if record is not None and record.period_start is not None and not self._is_batch_trained(record.period_start):
            return record.period_start  # the local steps since then are lost, and this worker takes them again
        return record

    def _find_usable_records(self) -> list[CounterRecord]:
        """Returns the replaced process's record. Without one, or with ``--batches-per-step``, where all workers step
        alike, returns all records of the latest epoch that this script has begun."""
        if (record := self._own_record) is not None and not self._context.job.batches_per_step:
            return [record]
        position = self._progress.script_position
        max_epoch = position.num_epochs if position.is_training else self._progress.num_finished_epochs - 1
        records = [record for record in self._read_all_records() if record.num_finished_epochs <= max_epoch]
        latest = max((record.num_finished_epochs for record in records), default=0)
        return [record for record in records if record.num_finished_epochs == latest]

    def _read_all_records(self) -> list[CounterRecord]:
        run_state = self._context.run_state
        encoded = filter(None, map(run_state.worker_records.read, range(run_state.rank_limit)))
        return [msgspec.msgpack.decode(record, type=CounterRecord) for record in encoded]

    def _seek_schedulers(
        self, records: Sequence[CounterRecord], *, is_from_snapshot: bool = False, has_old_rate: bool = False
    ) -> None:
        """Sets the schedulers to the furthest of these records. ``has_old_rate``: the rate may be a step old."""
        targets = [self._count_steps_after_batch(record) for record in records]
        if counts := max(targets, key=lambda counts: [count.steps for count in counts], default=None):
            has_old_rate &= any(any(record.scheduler_step_rates) for record in records) or any(
                count.progress and count.progress.streak for count in counts
            )
            seek = SchedulerSeek(counts, is_from_snapshot, has_old_rate)
            self._script_state.schedulers.seek(self._dist_optimizers, seek)

    def _count_steps_after_batch(self, record: CounterRecord) -> list[SchedulerCount]:
        """Returns how many steps each scheduler should have taken. Adds the steps for the last batch if that batch
        counts as trained on, because the record was written before the batch.
        """
        is_trained = self._is_batch_trained(record)
        num_epochs = min(self._progress.num_finished_epochs, self._num_epochs_at_first_restore)
        was_left_by_break = bool(record.data_position[0]) and record.num_finished_epochs < num_epochs
        is_last = was_left_by_break and (is_trained or self._context.job.assign == "lease")
        num_schedulers = len(record.scheduler_steps)
        # A record from before the process's first step has no rates yet.
        rates = record.scheduler_step_rates or _first_known_rates(
            [other for other in self._read_all_records() if len(other.scheduler_steps) == num_schedulers]
        )
        return [
            SchedulerCount(steps, progress).after_batch(rate, is_trained=is_trained, is_last=is_last)
            for steps, progress, rate in zip(
                record.scheduler_steps, record.scheduler_progress, rates or [0] * num_schedulers, strict=True
            )
        ]

    def _is_batch_trained(self, record: CounterRecord) -> bool:
        """True if the batch before which the record was written counts as trained on."""
        epoch, batches = record.data_position
        if (leases := self._leases_by_loader.get(loader_from_epoch_id(epoch))) is not None:
            return 0 < record.num_leased_batches <= leases.lease_table.num_batches_trained(self._context.rank)
        positions = self._context.run_state.data_positions
        if self._context.job.batches_per_step:
            return epoch != 0 and num_steps_in_epoch(positions, epoch) >= batches
        return epoch != 0 and num_trained_batches(positions, self._context.rank, epoch) >= batches

    def _load_last_hyperparameters(self) -> None:
        """Restores the hyper-parameters of this worker's last step, unless the script has just set newer ones at the
        start of an epoch.
        """
        is_set = (
            self._hyperparams_after_replay not in (None, self._current_hyperparameters())
            and not self._fast_forward.had_stepped_in_next_epoch
        )
        # With ``--batches-per-step``, ``advance_to_run_step`` restores the hyper-parameters.
        if not is_set and not self._context.job.batches_per_step:
            self._load_worker_hyperparameters(self._context.rank)

    def _load_worker_hyperparameters(self, worker: int) -> None:
        """Loads the hyper-parameters of ``worker``'s last step from shared memory into this script's optimizers."""
        for dist_optimizer in self._dist_optimizers:
            data = (
                dist_optimizer.memory.worker_slots[worker].hyperparameters
                if dist_optimizer.global_optimizer is dist_optimizer.optimizer
                else b""
            )
            groups = optimizers.decode_hyperparameters(data) if data else []
            if len(groups) == len(dist_optimizer.optimizer.param_groups):
                dist_optimizer.load_hyperparameters(groups)


def _first_known_rates(records: Sequence[CounterRecord]) -> list[int]:
    return next((record.scheduler_step_rates for record in records if record.scheduler_step_rates), [])
