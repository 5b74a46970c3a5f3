"""Takes snapshots of a script's variables: at both ends of each epoch, for each checkpoint, and between two steps as
often as the time budget allows. docs/design/variables.md has the reasons."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from paceline.core.checkpoint.kept_state import KeptState
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.epochs.stored_variables import VariableCalls
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.variables.capture import Capture
from paceline.core.variables.changes import Variables
from paceline.core.variables.generators import global_states
from paceline.core.variables.log_files import LogFiles
from paceline.core.variables.loop_positions import loop_positions
from paceline.core.variables.saved_variables import SavedVariables, TimeBudget, source_checksum
from paceline.errors import warning


@dataclass
class BatchLoop:
    """The script's outermost loop over a loader, if gradients were enabled when it began."""

    loader: int
    epoch: int
    ordinal: int  # how many loops over the loader this epoch had before, such as a peek at one batch
    is_real: bool  # False if the script only repeats a finished epoch, or training is over
    is_for: bool = True  # False if the script takes the batches by ``next``
    batches: int = 0  # how many the script has got, also before a restart
    stepped_at: int | None = None  # the value of ``batches`` at the script's last ``optimizer.step()``
    is_waiting: bool = True  # True while the script waits for a batch
    is_over: bool = False

    @property
    def key(self) -> tuple[int, int, int]:
        return self.loader, self.epoch, self.ordinal


class VariableSaver:
    """Serializes the script's changed variables, up to ``limit_bytes``. ``tell`` prints a warning for the user."""

    def __init__(
        self,
        calls: VariableCalls,
        keeper: ScriptState,
        dist_optimizers: Sequence[DistOptimizerBase],
        logs: LogFiles,
        limit_bytes: int,
        tell: Callable[[str], None],
    ) -> None:
        self._calls, self._keeper, self._dist_optimizers = calls, keeper, dist_optimizers
        self._limit_bytes, self._tell = limit_bytes, tell
        self.variables, self.logs, self.budget = Variables(self._new_capture), logs, TimeBudget()
        self.training_began_s: float | None = None
        self.initial_random: list[bytes] = []  # the global generators before training
        self.kept_state = KeptState(keeper, dist_optimizers, limit_bytes)
        self.is_alone: Callable[[], bool] = lambda: False  # True if no other worker could hand over that state
        self._has_warned = False

    def _new_capture(self) -> Capture:
        keeper, optimizers = self._keeper, [dist_optimizer.optimizer for dist_optimizer in self._dist_optimizers]
        layers = (layer for model in keeper.models for layer in model.modules())  # one walk for both kinds
        wrapped = [t for one in layers for t in (*one._parameters.values(), *one._buffers.values()) if t is not None]
        wrapped += [tensor for dist_optimizer in self._dist_optimizers for tensor in dist_optimizer.with_windows]
        settings = [part for one in optimizers for part in (one.param_groups, *one.param_groups, one.state)]
        kept = (*keeper.objects, *keeper.values, *keeper.find_schedulers(self._dist_optimizers), *optimizers, *settings)
        return Capture(wrapped, set(map(id, kept)))

    def is_between_steps(self, loop: BatchLoop) -> bool:
        """True if every batch that the script has got would count as trained on, should the worker die now."""
        has_local_steps = any(one.inner is not None and one.inner.steps for one in self._dist_optimizers)
        return loop.is_waiting and loop.stepped_at == loop.batches and not has_local_steps

    def save(self, loop: BatchLoop, step: int) -> None:
        began_s = time.thread_time()  # unlike the clock, this does not count other programs on a busy machine
        snapshot = self.take(loop)
        taken_s, sending_s = time.thread_time(), time.monotonic()
        if snapshot:
            self._calls.save_variables(loop.loader, snapshot)
        self.budget.spend(taken_s - began_s + time.monotonic() - sending_s, step)

    def take(self, loop: BatchLoop) -> bytes:
        """Returns empty bytes if the script's values cannot be read."""
        self.training_began_s = self.training_began_s or time.time()
        try:
            look = self.variables.look()
            saved = SavedVariables(
                loop=loop.key,
                batches=loop.batches,
                is_loop_over=loop.is_over,
                changes=self.variables.changes(look, self._limit_bytes),
                positions=loop_positions(look.scopes),
                generators=[b"" if state in self.initial_random else state for state in global_states()],
                source=source_checksum(look.scopes.values()),
                kept=[*self._keeper.values.state()],
                log_sizes=self.logs.flushed_sizes(),
                training_began_s=self.training_began_s,
                kept_state=self.kept_state.take() if self.is_alone() else None,
            )
            return msgspec.msgpack.encode(saved)
        except Exception as error:  # noqa: BLE001  of the script's own objects, or another thread has changed one
            self.warn_of(error)
            return b""

    def warn_of(self, error: Exception) -> None:
        if not self._has_warned:
            self._has_warned = True
            what = f"the script's variables could not be read: {type(error).__name__}: {error}"
            why = "after a failure or a resume, the script gets older values, or none"
            self._tell(warning(what, why=why, fix="keep what matters with run.keep, and add --save-variables 0"))
