"""Records a script's counters before each training batch, so that a restarted worker can restore them.

A restarted script runs each finished epoch with only one batch, so everything that it counts per batch is too low. The
record restores the step counts of learning-rate schedulers and the numbers given to ``run.keep``. The script's other
variables have snapshots of their own (``script_variables.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from weakref import ref

import msgspec
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint.schedulers import Replay, outer
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.epochs.data_position import done_in
from paceline.core.epochs.fast_forward import FastForward
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.run_state import RunState
from paceline.core.memory.worker_records import ROOM_BYTES
from paceline.core.params import optimizers
from paceline.core.process.context import Context
from paceline.core.steps.worker_progress import Progress

Number = bool | int | float | None  # None: the script has not computed the value yet, such as its best loss


class Record(msgspec.Struct, array_like=True):
    passes: int = -1  # number of epochs that the run had finished
    place: tuple[int, int] = (0, 0)  # (ID of the epoch, number of batches read, including the upcoming one)
    schedules: list[int] = []  # number of steps that each learning-rate scheduler has taken
    pace: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
    kept: dict[str, Number] = {}
    # Only in checkpoints of version 0.2.0: the name of a script's variable -> (its first value, its current value).
    carried: dict[str, tuple[Number, Number]] = {}


def finished_epochs(run_state: RunState, worker: int) -> int:
    """Returns how many epochs the run had finished when ``worker`` got its last batch; -1 before its first."""
    written = run_state.records.read(worker)
    return msgspec.msgpack.decode(written, type=Record).passes if written else -1


class ScriptCounters:
    def __init__(
        self,
        context: Context,
        dist_optimizers: Sequence[DistOptimizer],
        progress: Progress,
        catching_up: FastForward,
        keeper: ScriptState,
    ) -> None:
        self._context, self._dist_optimizers, self._progress, self._keeper = context, dist_optimizers, progress, keeper
        self._before: Record | None = None  # the replaced process's last record; None once this process trains
        is_replacement = not catching_up.joined and not catching_up.is_added and catching_up.resumed is None
        if is_replacement and (written := context.run_state.records.read(context.rank)):
            self._before = msgspec.msgpack.decode(written, type=Record)
            catching_up.last_begun = self._before.place[0]
        self._catching_up = catching_up
        self._replayed: object = None  # the hyper-parameters at the end of the last replayed epoch
        self._replays: list[Replay] | None = None
        self._schedules: list[ref[LRScheduler]] = []
        # (finished epochs, number of optimizers) at the last search for the script's schedulers
        self._known: tuple[int, int] | None = None
        self._pace: list[int] = []  # for each scheduler, how many steps it takes per optimizer step
        # At the last optimizer step: (this worker's steps, finished epochs, step count of each scheduler).
        self._counted = 0, -1, list[int]()

    def resume(self, saved: str) -> None:
        """Restores the variables that the user has moved into ``run.keep`` since version 0.2.0 saved this record in a
        checkpoint."""
        before = msgspec.msgpack.decode(bytes.fromhex(saved), type=Record)
        new = {name.rpartition(".")[2]: now for name, (_, now) in before.carried.items()}
        self._keeper.values.load({name: now for name, now in new.items() if name not in before.kept})

    # --- while the script trains ---

    def write_record(self, place: tuple[int, int] = (0, 0)) -> None:
        """Writes the script's counters to shared memory, before each training batch and when no batch is left.
        ``place``: (ID of the epoch, number of batches read).
        """
        kept = {name: value for name, value in self._keeper.values.state().items() if _is_number(value)}
        now, self._before = Record(self._progress.passes, place, self._count_schedules(), self._pace, kept), None
        encoded = msgspec.msgpack.encode(now)
        if len(encoded) > ROOM_BYTES:  # only if the script has hundreds of variables or schedulers
            shorter = Record(now.passes, place, now.schedules, now.pace), Record(now.passes, place)
            encoded = next(one for one in map(msgspec.msgpack.encode, shorter) if len(one) <= ROOM_BYTES)
        self._context.run_state.records.write(self._context.rank, encoded)

    def _count_schedules(self) -> list[int]:
        counts = [one.last_epoch for one in self._outer()]
        steps, passes, before = self._counted
        if len(self._pace) != len(counts):  # the script has created or dropped a scheduler
            self._pace = []
        if self._progress.own_steps > steps:
            # Measure only within one epoch, since some schedulers also step at the end of each epoch.
            if passes == self._progress.passes and len(before) == len(counts):
                self._pace = [now - then for now, then in zip(counts, before, strict=True)]
            self._counted = self._progress.own_steps, self._progress.passes, counts
        elif passes != self._progress.passes:
            self._counted = steps, self._progress.passes, counts
        return counts

    def _outer(self) -> list[LRScheduler]:
        known = self._progress.passes, len(self._dist_optimizers)
        if known != self._known:
            self._known = known
            self._schedules = [ref(one) for one in outer(self._keeper.find_schedulers(self._dist_optimizers))]
        return [one for its in self._schedules if (one := its()) is not None]

    # --- after a restart ---

    def replayed_epoch(self) -> None:
        self._replayed = self._settings()

    def _settings(self) -> object:
        return [dist_optimizer.settings for dist_optimizer in self._dist_optimizers]

    def restore(self, load: Callable[[], None] | None) -> None:
        """Restores the script's state after a restart.

        Calls ``load``, which copies another worker's state. Then resets the per-batch counters to the values of the
        replaced process, because the other worker has trained on more batches since. ``load`` is None if all workers
        died at once.
        """
        before = self._before
        if before is None:
            (load or self._load_last_settings)()
            return
        if self._replays is None:  # only on the first call: by later calls, a dummy batch has changed the schedulers
            self._replays = [Replay(one) for one in outer(self._keeper.find_schedulers(self._dist_optimizers))]
        (load or self._load_last_settings)()
        # With ``--batches-per-step``, schedulers follow the run's step count instead; ``follow_run`` sets them.
        counts = [] if self._context.job.batches_per_step else self._steps_of_schedules(before)
        for replay, steps in zip(reversed(self._replays), reversed(counts), strict=False):
            replay.to(steps)
        # If the replaced process had finished its epoch, the ``run.keep`` values copied from another worker are newer
        # than its own. Then restore only those that still have their initial value.
        is_newest, values = load is None or before.passes == self._progress.passes, self._keeper.values
        values.load({name: value for name, value in before.kept.items() if is_newest or values.is_unchanged(name)})

    def follow_run(self, place: tuple[int, int], load: Callable[[], None] | None) -> bool:
        """With ``--batches-per-step``, brings the script's state up to the run's step at data position ``place``.

        ``load`` copies the state from another worker. If ``load`` is None, advances the schedulers to the step counts
        that the workers have recorded. Returns False if these records are not enough to restore the schedulers.
        """
        run_state, schedules, values = self._context.run_state, self._outer(), self._keeper.values
        written = filter(None, map(run_state.records.read, range(run_state.width)))
        records = [msgspec.msgpack.decode(one, type=Record) for one in written]
        records = [one for one in records if len(one.schedules) == len(schedules)]
        self._pace = next((one.pace for one in records if one.pace), [])
        if load is not None:
            own = values.state()
            load()
            values.load({name: value for name, value in own.items() if values.is_unchanged(name)})
            return True
        if not self._progress.step_number:
            return True
        if not schedules and place[1] > 1:  # at an epoch's start, the script may have set newer hyper-parameters
            self._load_settings_of(max(range(run_state.width), key=self._dist_optimizers[0].memory.pushed.__getitem__))
        for index, schedule in enumerate(schedules):
            pace = self._pace[index] if self._pace else 0
            counts = [one.schedules[index] + pace * (one.place not in (place, (0, 0))) for one in records]
            # Suppresses torch's warning that ``scheduler.step()`` was called before ``optimizer.step()``.
            schedule.optimizer._opt_called = True  # type: ignore[attr-defined]
            for _ in range(max(counts, default=0) - schedule.last_epoch):
                schedule.step()
        is_known = bool(self._pace) or any(one.place == place for one in records)
        return self._keeper.is_of_this_process and (is_known or not schedules)

    def _steps_of_schedules(self, before: Record) -> list[int]:
        """Returns how many steps each scheduler should have taken. Adds the steps for the last batch if that batch
        counts as trained on, because the record was written before the batch.
        """
        rank, (epoch, batches) = self._context.rank, before.place
        counts = epoch != 0 and done_in(self._context.run_state.places, rank, epoch) >= batches
        return [
            steps + pace * counts
            for steps, pace in zip(before.schedules, before.pace or [0] * len(before.schedules), strict=True)
        ]

    def _load_last_settings(self) -> None:
        """Restores the hyper-parameters of this worker's last step, unless the script has just set newer ones for an
        epoch that has had no step yet.
        """
        is_set = self._replayed not in (None, self._settings()) and not self._catching_up.had_stepped_in_next
        if not is_set and not self._context.job.batches_per_step:  # with that option, ``follow_run`` restores them
            self._load_settings_of(self._context.rank)

    def _load_settings_of(self, worker: int) -> None:
        """Loads the hyper-parameters of ``worker``'s last step from shared memory into this script's optimizers."""
        for dist_optimizer in self._dist_optimizers:
            data = (
                dist_optimizer.memory.slots[worker].settings
                if dist_optimizer.stepped_by is dist_optimizer.optimizer
                else b""
            )
            groups = optimizers.decode(data) if data else []
            if len(groups) == len(dist_optimizer.optimizer.param_groups):
                dist_optimizer.load_settings(groups)


def _is_number(value: object) -> bool:
    """True for values that can be recorded: None, a bool, a 64-bit int, or a float other than NaN."""
    kind = type(value)
    return value == value if kind is float else value is None or (kind in (bool, int) and abs(value) < 2**63)  # type: ignore[arg-type]
