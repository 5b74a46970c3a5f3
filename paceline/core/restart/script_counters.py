"""Records a script's counters before each training batch, so that a restarted worker can restore them.

A restarted script runs each finished epoch with only one batch, so everything that it counts per batch is too low. The
record restores the step counts of learning-rate schedulers and the numbers given to ``run.keep``. The script's other
variables have snapshots of their own (``script_variables.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import ref

import msgspec
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint.schedulers import load_scheduler_states, pack_scheduler_states, replayable_schedulers
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.run_state import RunState
from paceline.core.memory.worker_records import MAX_RECORD_BYTES
from paceline.core.params import optimizers
from paceline.core.params.packing import TensorsByKey
from paceline.core.positions.data_position import loader_from_epoch_id, num_trained_batches
from paceline.core.positions.leases import WorkerLeases
from paceline.core.process.process_context import ProcessContext
from paceline.core.restart.fast_forward import FastForward
from paceline.core.steps.worker_progress import WorkerProgress

CounterValue = bool | int | float | None  # None: the script has not computed the value yet, such as its best loss


class CounterRecord(msgspec.Struct, array_like=True):
    num_finished_epochs: int = -1  # number of epochs that the run had finished
    data_position: tuple[int, int] = (0, 0)  # (ID of the epoch, number of batches read, including the upcoming one)
    scheduler_steps: list[int] = []  # number of steps that each learning-rate scheduler has taken
    scheduler_step_rates: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
    user_values: dict[str, CounterValue] = {}
    # Only in checkpoints of version 0.2.0: the name of a script's variable -> (its first value, its current value).
    legacy_variables: dict[str, tuple[CounterValue, CounterValue]] = {}
    period_start: CounterRecord | None = None  # the record from before the local steps that are not sent yet
    # With leases: the batches that the worker has read in all epochs, including the upcoming one. Otherwise 0.
    num_leased_batches: int = 0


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
        self._period_start: CounterRecord | None = None  # the last record that was written without unsent local steps
        self._num_steps_at_record: int | None = None  # this process's steps when it wrote its last record
        self._hyperparams_after_replay: object = None  # the hyper-parameters at the end of the last replayed epoch
        self.remote_scheduler_steps: list[int] = []  # in a proxy: the step counts that its worker has reported last
        self._scheduler_refs: list[ref[LRScheduler]] = []
        # (finished epochs, number of optimizers) at the last search for the script's schedulers
        self._scheduler_cache_key: tuple[int, int] | None = None
        self._scheduler_steps_per_step: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
        # At the last optimizer step: (this worker's steps, finished epochs, step count of each scheduler).
        self._counts_at_last_step = 0, -1, list[int]()

    def load_legacy_record(self, saved: str) -> None:
        """Loads a record from a checkpoint of version 0.2.0. Restores those of its variables that the user has since
        moved into ``run.keep``."""
        record = msgspec.msgpack.decode(bytes.fromhex(saved), type=CounterRecord)
        new = {name.rpartition(".")[2]: now for name, (_, now) in record.legacy_variables.items()}
        self._script_state.kept_values.load_state_dict(
            {name: now for name, now in new.items() if name not in record.user_values}
        )

    # --- while the script trains ---

    def write_counter_record(self, position: tuple[int, int] = (0, 0)) -> None:
        """Writes the script's counters to shared memory, before each training batch and when no batch is left.
        ``position``: (ID of the epoch, number of batches read).
        """
        user_values = {
            name: value for name, value in self._script_state.kept_values.state_dict().items() if _is_recordable(value)
        }
        record = CounterRecord(
            self._progress.num_finished_epochs,
            position,
            self._count_scheduler_steps(),
            self._scheduler_steps_per_step,
            user_values,
        )
        if (leases := self._leases_by_loader.get(loader_from_epoch_id(position[0]))) is not None:
            record.num_leased_batches = leases.total_batches_read
        if not any(dist_optimizer.period.num_steps for dist_optimizer in self._dist_optimizers):
            self._period_start = record if position[0] else None
        elif self._context.job.assign != "lease":  # with leases, a replacement does not get the same batches again
            record.period_start = self._period_start
        self._replaced_process_record = None
        self._num_steps_at_record = self._progress.num_worker_steps
        encoded = msgspec.msgpack.encode(record)
        if len(encoded) > MAX_RECORD_BYTES:  # only if the script has hundreds of variables or schedulers
            shorter = (
                msgspec.structs.replace(record, period_start=None),
                msgspec.structs.replace(record, period_start=None, user_values={}),
                CounterRecord(record.num_finished_epochs, position),
            )
            encoded = next(
                candidate for candidate in map(msgspec.msgpack.encode, shorter) if len(candidate) <= MAX_RECORD_BYTES
            )
        self._context.run_state.worker_records.write(self._context.rank, encoded)

    def mark_last_batch_unused(self, loader: int) -> None:
        """Records that no step has followed the last leased batch, if that is so. Called before the end of a loop
        counts all batches as trained on, including one at which the script has left with ``break``."""
        records = self._context.run_state.worker_records
        if self._progress.num_worker_steps == self._num_steps_at_record:
            record = msgspec.msgpack.decode(records.read(self._context.rank), type=CounterRecord)
            if loader_from_epoch_id(record.data_position[0]) == loader:
                record.num_leased_batches = 0
                records.write(self._context.rank, msgspec.msgpack.encode(record))

    def _count_scheduler_steps(self) -> list[int]:
        counts = self.remote_scheduler_steps or [scheduler.last_epoch for scheduler in self._top_level_schedulers()]
        steps, epochs, previous_counts = self._counts_at_last_step
        if len(self._scheduler_steps_per_step) != len(counts):  # the script has created or dropped a scheduler
            self._scheduler_steps_per_step = []
        if self._progress.num_worker_steps > steps:
            # Measure only within one epoch, since some schedulers also step at the end of each epoch.
            if epochs == self._progress.num_finished_epochs and len(previous_counts) == len(counts):
                self._scheduler_steps_per_step = [now - then for now, then in zip(counts, previous_counts, strict=True)]
            self._counts_at_last_step = self._progress.num_worker_steps, self._progress.num_finished_epochs, counts
        elif epochs != self._progress.num_finished_epochs:
            self._counts_at_last_step = steps, self._progress.num_finished_epochs, counts
        return counts

    def _top_level_schedulers(self) -> list[LRScheduler]:
        cache_key = self._progress.num_finished_epochs, len(self._dist_optimizers)
        if cache_key != self._scheduler_cache_key:
            self._scheduler_cache_key = cache_key
            self._scheduler_refs = [
                ref(scheduler)
                for scheduler in replayable_schedulers(self._script_state.find_schedulers(self._dist_optimizers))
            ]
        return [scheduler for reference in self._scheduler_refs if (scheduler := reference()) is not None]

    # --- after a restart ---

    def save_hyperparams_after_replay(self) -> None:
        self._hyperparams_after_replay = self._current_hyperparameters()

    def _current_hyperparameters(self) -> list[Any]:
        return [dist_optimizer.hyperparameters for dist_optimizer in self._dist_optimizers]

    def restore(self, load: Callable[[], None] | None) -> None:
        """Restores the script's state after a restart.

        Calls ``load``, which copies another worker's state. Then resets the per-batch counters to the values of the
        replaced process, because the other worker has trained on more batches since. ``load`` is None if all workers
        died at once.
        """
        record = self._replaced_process_record
        if record is None:
            (load or self._load_last_hyperparameters)()
            return
        if record.period_start is not None and not self._is_batch_trained(record.period_start):
            record = record.period_start  # the local steps since then are lost, and this worker takes them again
        # With ``--batches-per-step``, schedulers follow the run's step count instead; ``advance_to_run_step`` sets
        # them.
        counts = [] if self._context.job.batches_per_step else self._target_scheduler_steps(record)
        if counts:
            self._script_state.snapshot_schedulers(self._dist_optimizers)
        (load or self._load_last_hyperparameters)()
        if counts:
            self._script_state.seek_schedulers(counts, has_old_rate=load is None and any(record.scheduler_step_rates))
        # If the replaced process had finished its epoch, the ``run.keep`` values copied from another worker are newer
        # than its own. In that case, restore only the values that still equal their initial value.
        is_latest = load is None or record.num_finished_epochs == self._progress.num_finished_epochs
        values = self._script_state.kept_values
        values.load_state_dict(
            {name: value for name, value in record.user_values.items() if is_latest or values.has_initial_value(name)}
        )

    def advance_to_run_step(self, position: tuple[int, int], load: Callable[[], None] | None) -> bool:
        """With ``--batches-per-step``, brings the script's state up to the run's step at data position ``position``.

        ``load`` copies the state from another worker. If ``load`` is None, advances the schedulers to the step counts
        that the workers have recorded. Returns False if these records are not enough to restore the schedulers.
        """
        run_state = self._context.run_state
        schedulers = self._top_level_schedulers()
        values = self._script_state.kept_values
        records = self._read_all_records(len(schedulers))
        self._scheduler_steps_per_step = _first_known_rates(records)
        if load is not None:
            local_values = values.state_dict()
            load()
            values.load_state_dict(
                {name: value for name, value in local_values.items() if values.has_initial_value(name)}
            )
            return True
        if not self._progress.step_number:
            return True
        # Skip this at an epoch's start, where the script may have set newer values.
        if not schedulers and position[1] > 1:
            self._load_worker_hyperparameters(
                max(range(run_state.rank_limit), key=self._dist_optimizers[0].memory.last_pushed_step.__getitem__)
            )
        for index, scheduler in enumerate(schedulers):
            rate = self._scheduler_steps_per_step[index] if self._scheduler_steps_per_step else 0
            counts = [
                record.scheduler_steps[index] + rate * (record.data_position not in (position, (0, 0)))
                for record in records
            ]
            _step_scheduler_to(scheduler, max(counts, default=0))
        is_known = bool(self._scheduler_steps_per_step) or any(record.data_position == position for record in records)
        return self._script_state.is_script_on_this_host and (is_known or not schedulers)

    def keep_changes_between_epochs(self, load: Callable[[], None]) -> Callable[[], None]:
        """Wraps ``load``, whose state may be from the last epoch's end, so that it does not undo what this script has
        done since: a scheduler's step, or without schedulers a new learning rate."""
        counts = [(scheduler, scheduler.last_epoch) for scheduler in self._top_level_schedulers()]
        hyperparameters = self._current_hyperparameters()
        has_scheduler = bool(self._script_state.find_schedulers(self._dist_optimizers))
        is_set_by_script = not has_scheduler and hyperparameters != self._hyperparams_after_replay

        def load_and_redo_changes() -> None:
            load()
            for scheduler, count in counts:
                _step_scheduler_to(scheduler, count)
            if is_set_by_script:
                self._load_hyperparameters(hyperparameters)

        return load_and_redo_changes if self._script_state.is_script_on_this_host else load

    def keep_own_schedulers(self, load: Callable[[], None]) -> Callable[[], None]:
        """Wraps ``load``, so that it leaves the schedulers and hyper-parameters as they are now."""
        schedulers = self._script_state.find_schedulers(self._dist_optimizers)
        tensors: TensorsByKey = {}
        states = pack_scheduler_states(schedulers, tensors)
        hyperparameters = self._current_hyperparameters()

        def load_and_reset_schedulers() -> None:
            load()
            load_scheduler_states(schedulers, states, tensors)
            self._load_hyperparameters(hyperparameters)

        return load_and_reset_schedulers if self._script_state.is_script_on_this_host else load

    def _load_hyperparameters(self, hyperparameters: list[Any]) -> None:
        for dist_optimizer, groups in zip(self._dist_optimizers, hyperparameters, strict=True):
            dist_optimizer.load_hyperparameters(groups)

    def _read_all_records(self, num_schedulers: int) -> list[CounterRecord]:
        """Returns the records of all workers that have this many schedulers."""
        run_state = self._context.run_state
        encoded = filter(None, map(run_state.worker_records.read, range(run_state.rank_limit)))
        records = [msgspec.msgpack.decode(record, type=CounterRecord) for record in encoded]
        return [record for record in records if len(record.scheduler_steps) == num_schedulers]

    def _target_scheduler_steps(self, record: CounterRecord) -> list[int]:
        """Returns how many steps each scheduler should have taken. Adds the steps for the last batch if that batch
        counts as trained on, because the record was written before the batch.
        """
        is_trained = self._is_batch_trained(record)
        # With leases, the number of steps between two batches varies; ``leased_schedules.py`` adds the missing steps.
        is_leased = self._context.job.assign == "lease" and not self._context.job.pace.averages_gradients
        num_schedulers = len(record.scheduler_steps)
        # A record from before the process's first step has no rates yet.
        rates = record.scheduler_step_rates or _first_known_rates(self._read_all_records(num_schedulers))
        return [
            steps + (min(rate, 1) if is_leased else rate) * is_trained
            for steps, rate in zip(record.scheduler_steps, rates or [0] * num_schedulers, strict=True)
        ]

    def _is_batch_trained(self, record: CounterRecord) -> bool:
        """True if the batch before which the record was written counts as trained on."""
        epoch, batches = record.data_position
        if (leases := self._leases_by_loader.get(loader_from_epoch_id(epoch))) is not None:
            return 0 < record.num_leased_batches <= leases.lease_table.num_batches_trained(self._context.rank)
        positions = self._context.run_state.data_positions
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


def _step_scheduler_to(scheduler: LRScheduler, count: int) -> None:
    # Suppresses torch's warning that ``scheduler.step()`` was called before ``optimizer.step()``.
    scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]
    for _ in range(count - scheduler.last_epoch):
        scheduler.step()


def _first_known_rates(records: Sequence[CounterRecord]) -> list[int]:
    return next((record.scheduler_step_rates for record in records if record.scheduler_step_rates), [])


def _is_recordable(value: object) -> bool:
    """True for values that can be recorded: None, a bool, a 64-bit int, or a float other than NaN."""
    kind = type(value)
    return value == value if kind is float else value is None or (kind in (bool, int) and abs(value) < 2**63)  # type: ignore[arg-type]
