"""Saves a worker's part of a checkpoint between two steps.

This happens before the loader returns a batch, or while the worker waits at the end of an epoch. At these points the
script has finished the last step, schedulers included, and has drawn no random number for the next one. Every worker
saves its own state; one worker also saves the shared parameters. In synchronous steps, that is the first worker with a
gradient, since the next step waits for it. In asynchronous modes, it is the worker whose gradient made the checkpoint
due.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from paceline.core.checkpoint import snapshot
from paceline.core.checkpoint.checkpoint_schedule import SaveTimes
from paceline.core.checkpoint.checkpoints import ROWS
from paceline.core.checkpoint.script_state import VARIABLES, ScriptState
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.recent_steps import recent_steps
from paceline.core.params.packing import Tensors, tensor_of
from paceline.core.process.context import Context
from paceline.core.variables.variable_files import STEM
from paceline.errors import PacelineError, warning
from paceline.protocol import messages
from paceline.protocol.update_log import Entry

# Bytes of embedding rows whose saving is assumed to cost one second of training time. With this value, automatic
# checkpoints are 100 s apart per GB of rows.
_ROW_BYTES_A_SECOND = 2e9


class WorkerCheckpointer:
    """Decides when a worker saves its part of a checkpoint. Calls ``position`` under the run's lock, for all workers'
    positions in their data, and ``own_state`` for additional state of this worker."""

    def __init__(
        self,
        context: Context,
        dist_optimizers: Sequence[DistOptimizer],
        keeper: ScriptState,
        *,
        position: Callable[[], dict[str, Any]],
        own_state: Callable[[], dict[str, Any]],
    ) -> None:
        self._context, self._run_state, self._dist_optimizers = context, context.run_state, dist_optimizers
        self._every, self._times = context.job.checkpoint_steps, SaveTimes(context.job)
        self._has_warned = False  # True once the user was warned that automatic checkpoints cannot be saved
        self._due = self._step = self._saved = 0
        self._shares = False
        self.keeper = keeper
        # Gets a new snapshot of the script's variables, if there is one, and returns the file with the newest.
        self.file_of_variables: Callable[[tuple[int, memoryview] | None], bytes] = lambda _: b""
        # Index of each optimizer with embeddings on servers -> the last step that was reported for these servers.
        self.followed: Mapping[int, int] = {}
        self._rows_s = 0.0  # estimated training time lost to writing the last checkpoint's embedding rows
        self._position, self._own_state = position, own_state

    @property
    def is_timed(self) -> bool:
        return self._times.is_regular

    @property
    def is_worthwhile(self) -> bool:
        """True if a checkpoint is worth saving, should the script raise an exception now."""
        return self._times.is_worthwhile

    @property
    def is_late(self) -> bool:
        """True if a timed checkpoint is due and this worker must request it, as the lowest rank that is training."""
        if not self._times.is_due:
            return False
        run_state = self._run_state
        if self._times.is_chosen and any(marks & 1 for marks in run_state.strikes):
            return False  # training may be diverging: keeps the last good checkpoint
        return all(run_state.gone[worker] or run_state.parked[worker] for worker in range(self._context.rank))

    def was_asked_for(self) -> None:
        """Restarts the timer for the next checkpoint. Called when this worker has requested a checkpoint."""
        self._times.restart()

    def after(self, number: int, before: int, step: int, *, shares: bool, is_asked: bool) -> None:
        """Requests checkpoint ``number`` if a checkpoint is due between training steps ``before`` and ``step``, or if
        ``is_asked``. ``shares``: includes the shared parameters and optimizer state."""
        if is_asked or (self._every is not None and step // self._every > before // self._every):
            self.want(number, step, shares=shares)

    def want(self, number: int, step: int, *, shares: bool) -> None:
        """Makes this worker save its part of checkpoint ``number`` before its next step. ``shares``: the part includes
        the shared parameters and optimizer state."""
        self._times.restart()
        if number > self._run_state.checkpoint:
            self._due, self._step, self._shares = number, step, shares

    @property
    def is_due(self) -> bool:
        """True if this worker must save its part of a checkpoint before its next step."""
        return self._due > self._saved or self._run_state.checkpoint > self._saved

    def at_step_boundary(self) -> None:
        """Saves this worker's part of a checkpoint if one is due. Call it between two steps."""
        if self.is_due:
            self._save()

    def _save(self) -> None:
        begun_s = time.monotonic()
        try:
            if self._due > self._run_state.checkpoint and self._shares:
                self._send_shared()
            self._saved = max(self._due, self._run_state.checkpoint)
            tensors: Tensors = {}
            name = f"worker-{self._context.rank}"
            own = self.keeper.state(self._dist_optimizers, tensors, random=True) | self._own_state()
            groups = {name: tensors} | self._variables(own, tensors)
            snapshot.send(self._context.channel, self._saved, 0, groups, {name: own})
        except PacelineError as error:
            self._saved = max(self._due, self._saved)
            if not (self._is_optional and self._has_warned):
                what = f"the checkpoint of step {self._step} was not saved: {error.what}"
                self._context.channel.send(messages.UserNotice(warning(what, why=error.why, fix=error.fix)))
            self._has_warned = self._is_optional
        self._times.saved(time.monotonic() - begun_s + self._rows_s)
        self._due, self._shares = 0, False

    def _variables(self, own: dict[str, Any], tensors: Tensors) -> dict[str, Tensors]:
        """Takes the script's variables out of the worker's state, and returns them as a file of their own."""
        loader, new = own.pop(VARIABLES, None), tensors.pop(VARIABLES, None)
        data = self.file_of_variables(None if new is None else (loader, new.numpy().data))
        return {f"{STEM}{self._context.rank}": {VARIABLES: tensor_of(data)}} if data else {}

    @property
    def _is_optional(self) -> bool:
        """True for a checkpoint that the user has not asked for, neither by an option nor by Ctrl-C."""
        return self._times.is_chosen and not self._run_state.interrupt

    def _send_shared(self) -> None:
        run_state, number = self._run_state, self._due
        with self._context.lock:
            if number <= run_state.checkpoint:
                return
            entries = [dist_optimizer.append_save() for dist_optimizer in self._dist_optimizers]
            state = self._position() | {
                "step": self._step,
                "exchanges": [dist_optimizer.counters() for dist_optimizer in self._dist_optimizers],
                "pace": str(self._context.job.pace),
            }
            run_state.request_checkpoint(number)
        groups = snapshot.shared_groups(self._dist_optimizers, self.keeper.models)
        if self._is_optional:
            snapshot.check_memory(groups)

        def send() -> None:
            documents = {"state": state} | self._keep_rows(number, entries)
            snapshot.send(self._context.channel, number, self._step, groups, documents)

        self._in_turn(list(zip(self._dist_optimizers, entries, strict=True)), send)

    def _keep_rows(self, number: int, entries: Sequence[Entry | None]) -> dict[str, Any]:
        """Makes the embedding servers snapshot their rows, which the launcher fetches later. Returns the checkpoint's
        JSON document that describes the snapshot.
        """
        if not self.followed or self.keeper.rows is None:
            return {}
        recent = {i: recent_steps(self._dist_optimizers[i], since, entries[i]) for i, since in self.followed.items()}
        saved = self.keeper.rows(number, recent)
        self._rows_s = saved.size_bytes / _ROW_BYTES_A_SECOND
        return {ROWS: saved}

    def _in_turn(self, waiting: list[tuple[DistOptimizer, Any]], copy: Callable[[], None]) -> None:
        """Calls ``copy`` while no process updates the parameters of any wrapped optimizer."""
        if not waiting:
            copy()
            return
        (dist_optimizer, entry), *others = waiting
        dist_optimizer.save(entry, lambda: self._in_turn(others, copy))
