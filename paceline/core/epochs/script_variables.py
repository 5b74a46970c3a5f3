"""Follows a script's loops, and decides when its variables are saved and where a restarted script gets them back.

ScriptLoops --> ScriptVariables --> VariableSaver ----> StoredVariables (``variables/worker-N`` in the run's folder)
                                '-> VariableRestorer <--'
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Protocol

import torch

from paceline.config import Job
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.epochs.peer_variables import PeerVariables, load_snapshot
from paceline.core.epochs.stored_variables import REPLACED, RESUMED, VariableCalls
from paceline.core.epochs.variable_restorer import OUTDATED, VariableRestorer
from paceline.core.epochs.variable_saver import BatchLoop, VariableSaver
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.variables.changes import Described, changed_between
from paceline.core.variables.frames import is_item_needed, running_scopes
from paceline.core.variables.generators import global_states
from paceline.core.variables.log_files import LogFiles, size_of
from paceline.core.variables.loop_positions import is_in_for
from paceline.core.variables.restore_report import ALL, RestoreReport, name_of, names_in
from paceline.core.variables.saved_variables import SavedVariables
from paceline.protocol import messages
from paceline.protocol.loop_calls import LoopCalls


class RunConnection(Protocol):
    """What ``ScriptVariables`` needs of a worker's connection to the run (``core/worker/runtime.py``)."""

    rank: int
    job: Job
    keeper: ScriptState

    @property
    def dist_optimizers(self) -> Sequence[DistOptimizerBase]: ...

    @property
    def variable_calls(self) -> VariableCalls: ...

    @property
    def loop_calls(self) -> LoopCalls: ...

    @property
    def is_main(self) -> bool: ...

    @property
    def finished(self) -> bool: ...

    @property
    def step_number(self) -> int: ...

    @property
    def num_workers(self) -> int: ...

    def show_notice(self, text: str, kind: str = "alarm") -> None: ...


class ScriptVariables:
    """Saves and restores the variables of the script that runs in this thread. ``before_replay`` and
    ``forget_gradients`` are called before and after a restarted script replays batches."""

    def __init__(
        self,
        runtime: RunConnection,
        logs: LogFiles,
        forget_gradients: Callable[[], None],
        before_replay: Callable[[], object],
    ) -> None:
        self._runtime, self._calls, self._forget_gradients = runtime, runtime.variable_calls, forget_gradients
        self._saver = VariableSaver(
            self._calls,
            runtime.keeper,
            runtime.dist_optimizers,
            logs,
            runtime.job.save_variables << 20,
            runtime.show_notice,
        )
        self._variables, self._report, self._thread = self._saver.variables, RestoreReport(), threading.get_ident()
        self._peers, self._before_replay = PeerVariables(self._calls, self._variables, self._report), before_replay
        # The snapshot to restore.
        self.pending = load_snapshot(self._calls, runtime.rank) if self._calls.restart else None
        self.before_warning: Callable[[RestoreReport], None] = lambda _: None  # may add to the warning
        self.restorer: VariableRestorer | None = None  # set during the loop of that snapshot
        self.is_replaying = False  # True while the script's steps have no effect
        self.is_muted = False  # True while its sums, evaluations and prints have none either
        self._undo_replay: Callable[[], None] = lambda: None
        self._is_outdated = False  # True if the restored values are not those of the position in the data
        self._before_first_step: Described | None = None
        self._restored: SavedVariables | None = None  # set until this process has saved a snapshot of its own
        self._is_starting = bool(self._calls.restart)  # True until a restarted script gets its first batch that counts
        self._is_new = self._is_starting and self.pending is None  # True while it lacks the values of any snapshot
        self._must_save, self._was_first = self._is_starting, runtime.rank == 0
        self._inner = set[int]()  # loaders whose newest loop is within ``_loop``, or has no gradients
        self._loop: BatchLoop | None = None
        self._ordinals = Counter[tuple[int, int]]()
        self._stepped_in: dict[int, int] = {}  # loader -> the epoch of the script's last step in a loop over it
        self._only_read = set[int]()  # loaders over which the script has looped without a step
        self._beginning: tuple[int, Callable[[int], int]] | None = None  # the arguments of ``before_loop``
        self._reads_ahead = self._is_urgent = self._has_forbidden_replay = self._has_named_loader = False
        runtime.keeper.snapshot_of_variables = self._for_checkpoint
        self._saver.is_alone = lambda: runtime.num_workers == 1 and not runtime.job.batches_per_step
        if self.pending is not None:
            self._take_over_logs(self.pending)
            runtime.keeper.is_in_snapshot = self._calls.restart == REPLACED and self.pending.kept_state is not None

    @property
    def is_restored(self) -> bool:
        """True from the moment at which the script gets its variables back, until its next snapshot."""
        return self._restored is not None and (self.restorer is None or self.restorer.is_restored)

    def _take_over_logs(self, saved: SavedVariables) -> None:
        self._saver.training_began_s = saved.training_began_s
        self._saver.logs.inherit(list(saved.log_sizes))
        for path, size_bytes in saved.log_sizes.items():
            if (now_bytes := size_of(path) or 0) != size_bytes:
                more = "has lines from after the last snapshot, which the script may write again"
                reason = more if now_bytes > size_bytes else "has lost earlier lines"
                self._report.add([os.path.relpath(path)], reason, suggests_keep=False)

    # --- the script's loops ---

    def forget_initial(self) -> None:
        """Makes the next loop the one from which changes count."""
        self._variables.forget_initial()
        self._saver.initial_random = global_states()

    def before_loop(self, loader: int, epoch_of: Callable[[int], int]) -> None:
        """Called before the run begins a loop, which may save a checkpoint."""
        self.before_evaluation()
        if self._loop is None and loader in self._stepped_in and torch.is_grad_enabled():
            self._beginning = loader, epoch_of

    def begin_loop(self, loader: int, epoch: int, skip: int, *, is_real: bool, is_training: bool, rereads: bool) -> int:
        """Returns how many batches the loader must skip: fewer than ``skip`` if the script replays them. ``rereads``:
        True if the loader would give the same batches as before a restart."""
        self._beginning, is_for = None, is_in_for(running_scopes())
        if not self._is_outermost(loader, is_for=is_for and is_training):
            self._inner.add(loader)
            self._is_urgent = True  # an evaluation within an epoch often changes what matters most
            return skip
        self._inner.discard(loader)
        epoch = epoch if is_real else self._calls.current_epoch(loader)
        is_peek = self._is_peek(loader, epoch)
        loop = self._loop = BatchLoop(loader, epoch, self._ordinals[loader, epoch], is_real, is_for)
        self._ordinals[loader, epoch] += 1
        try:
            self._variables.note_initial()
        except Exception as error:  # noqa: BLE001  of the script's own objects
            self._saver.warn_of(error)
        trains = loader in self._stepped_in or (is_training and loader not in self._only_read)
        if self.pending is not None and self.pending.loop == loop.key:
            return skip - self._begin_restoring(self.pending, loop, skip if rereads else 0)
        if is_peek:
            return 0  # a peek at the first batch, as before the restart
        if self.pending is not None and is_real and loader == self.pending.loop[0] and loop.key > self.pending.loop:
            self._drop_pending_snapshot()
        if self._calls.restart == REPLACED and is_real and not (self._stepped_in or epoch or skip):
            self._is_new = False  # the replaced process had not trained
        if self._restored is not None and trains and (skip or not is_real) and not self._runtime.finished:
            self._note_outdated(self._restored)
        if trains:
            self._save(loop)
        return skip

    def _is_outermost(self, loader: int, *, is_for: bool) -> bool:
        """False for a loop without gradients, or within another loop. A ``next(iterator)`` outside the training loop,
        whose iterator stays open, is not such another loop."""
        if not torch.is_grad_enabled() or threading.get_ident() != self._thread:
            return False
        other = self._loop
        return other is None or other.loader == loader or not (other.is_for or (self._stepped_in and not is_for))

    def _is_peek(self, loader: int, epoch: int) -> bool:
        """True if the script calls ``next(iter(loader))`` before the loop of its snapshot, in the same epoch."""
        key = loader, epoch, self._ordinals[loader, epoch]
        return self.pending is not None and key < self.pending.loop < (loader, epoch + 1) and is_item_needed()

    def is_peek_in_first_epoch(self, loader: int) -> bool:
        """True if the loop that begins now is such a peek, in the first epoch. It must not continue that epoch."""
        return not self._stepped_in and self._is_peek(loader, 0)

    def _begin_restoring(self, saved: SavedVariables, loop: BatchLoop, rereadable: int) -> int:
        """Returns how many batches the loader must read again."""
        self.pending, self._restored, missed = None, saved, self._calls.missed_batches()
        if saved.is_loop_over and not loop.is_real and missed is None:
            missed = 0
        elif missed is None or (missed and saved.is_loop_over):
            self._note_outdated(saved)
            missed = 0
        rereads = loop.is_real and missed <= rereadable
        self.restorer = restorer = VariableRestorer(
            saved,
            loop,
            self._variables,
            self._runtime.keeper,
            self._report,
            missed=missed,
            rereads=rereads,
            muted=lambda: self._muted(keeps_random=not rereads),
        )
        # Else the run's own states are the right ones.
        if not (self._runtime.job.batches_per_step or self._is_outdated):
            restorer.initial_random = self._saver.initial_random
            if loop.is_real and not saved.batches:
                self._runtime.loop_calls.fetching()  # the run's state comes first: the snapshot has older generators
        if self._runtime.keeper.is_in_snapshot:
            restorer.kept_state = self._saver.kept_state
        restorer.begin()
        return missed if rereads else 0

    def _names_in(self, saved: SavedVariables) -> list[str]:
        return [
            *names_in(saved.changes),
            *(self._saver.kept_state.names() if self._runtime.keeper.is_in_snapshot else ()),
        ]

    def _muted(self, *, keeps_random: bool) -> ExitStack:
        """Mutes the script. Closing the result undoes what it has done to schedulers, buffers and ``run.keep``."""
        self._before_replay()
        with ExitStack() as stack:
            stack.callback(self._forget_gradients)
            self._undo_replay = stack.enter_context(
                self._runtime.keeper.unchanged(self._runtime.dist_optimizers, random=keeps_random)
            )
            self._mute(True)
            self.is_replaying = True
            stack.callback(self._mute, False)
            stack.callback(setattr, self, "is_replaying", False)
            return stack.pop_all()

    def _mute(self, is_muted: bool) -> None:
        self.is_muted = is_muted
        self._calls.mute(is_muted)

    def before_evaluation(self) -> None:
        """Called before a loop or a sum. After the last replayed step, the weights are those that an evaluation there
        is meant to see, so it runs in full."""
        loop, restorer = self._loop, self.restorer
        is_last = loop is not None and restorer is not None and not restorer.left and loop.stepped_at == loop.batches
        if self.is_muted and is_last and loop is not None and loop.is_real and not self._runtime.job.batches_per_step:
            self._undo_replay()  # such as the statistics of batch norm
            self._mute(False)

    def is_rereading(self, loader: int) -> bool:
        """True if the batch that ``loader`` reads now is one to replay."""
        restorer = self.restorer
        return restorer is not None and restorer.rereads and restorer.left > 0 and self.is_in(loader)

    def is_within_batch(self, loader: int) -> bool:
        """True for a loop that runs between the training loop's step and its next batch, such as an evaluation."""
        if (loop := self._loop) is None or self.is_in(loader):
            return False
        return loop.is_for and loop.stepped_at == loop.batches and not loop.is_waiting

    def is_in(self, loader: int) -> bool:
        return self._loop is not None and self._loop.loader == loader and loader not in self._inner

    def before_batch(self, loader: int) -> None:
        """Called before the script gets a batch that counts."""
        if (loop := self._loop) is None:
            return
        if not self.is_in(loader):
            if torch.is_grad_enabled() and any(model.training for model in self._runtime.keeper.models):
                if not self._has_named_loader and self._calls.restart and self._runtime.step_number:
                    reason = "a loader that is read within another one's epoch begins anew"
                    self._report.add([f"the batches of loader {loader}"], reason, suggests_keep=False)
                    self._has_named_loader = True
                    self.warn()
                self._forbid_replay()
            return
        if self._is_starting and self.pending is None and loader not in self._only_read:
            self._before_first_real_batch(loop)
        loop.batches += 1
        loop.is_waiting = False

    def stepping(self, *, reads_ahead: bool) -> None:
        if reads_ahead and not self._reads_ahead:
            self._reads_ahead = True
            self._forbid_replay()
        if (loop := self._loop) is not None:
            loop.stepped_at = loop.batches
            self._stepped_in[loop.loader] = loop.epoch
            if self.pending is not None and loop.is_real and not loop.is_waiting:
                self._drop_pending_snapshot()
        elif self._is_starting and not self._ordinals and self._runtime.step_number:
            self._is_starting = False
            reason = "they begin anew, as its main thread loops over no wrapped loader; only run.step continues"
            self._report.add([ALL], reason, suggests_keep=False)
            self.warn()

    def _forbid_replay(self) -> None:
        if not self._has_forbidden_replay:
            self._has_forbidden_replay = True
            self._calls.forbid_replay()

    def after_batch(self, loader: int) -> None:
        if (loop := self._loop) is None or not self.is_in(loader):
            return
        loop.is_waiting = True
        if self._before_first_step is not None and loop.stepped_at is not None:
            self._warn_after_first_step(self._before_first_step)
        budget = self._saver.budget
        is_due = self._is_urgent or self._must_save or (budget.may_be_due and budget.is_due(self._runtime.step_number))
        if is_due and not self._reads_ahead and self._saver.is_between_steps(loop):
            self._save(loop)

    def end_loop(self, loader: int, *, has_left: bool) -> None:
        """``has_left``: the script has left its loop by ``break`` or an exception."""
        if (loop := self._loop) is None or not self.is_in(loader):
            return
        restorer, self.restorer = self.restorer, None
        if restorer is not None:
            restorer.end(has_left=has_left)
            self.warn()
        loop.is_over = not has_left
        if has_left or self._reads_ahead:  # the script no longer stands at the loop's head
            self._loop = None
        elif loader in self._stepped_in:
            self._save(loop)
        elif loop.batches:
            self._only_read.add(loader)

    def after_loop(self, loader: int) -> None:
        """Called when the other workers have finished the epoch, too."""
        if self.is_in(loader):
            self._loop = None
        self._inner.discard(loader)

    # --- saving ---

    def _save(self, loop: BatchLoop) -> None:
        if self._can_save(loop) and not self._runtime.finished and (self._must_save or self._saver.budget.has_time):
            if self._runtime.is_main and not self._was_first:
                self._was_first = True
                self._peers.succeed_worker_0()
                self.warn()
            self._saver.save(loop, self._runtime.step_number)
            self._restored, self._is_urgent, self._must_save = None, False, False

    def _can_save(self, loop: BatchLoop) -> bool:
        is_restoring = self.restorer is not None and (self.restorer.left or not self.restorer.is_restored)
        return loop.is_real and self.pending is None and not is_restoring and not self._is_new

    def _for_checkpoint(self) -> tuple[int, bytes] | None:
        """Returns the loader of the loop and a snapshot; None if the last stored snapshot must do."""
        if self._beginning is not None:  # a remote worker does not know yet that an epoch with a ``break`` is over
            loader, epoch_of = self._beginning
            epoch = max(epoch_of(loader), self._stepped_in[loader] + 1)
            loop, is_fit = BatchLoop(loader, epoch, self._ordinals[loader, epoch], is_real=True), True
        elif self._loop is not None and not self._reads_ahead:
            loop = self._loop
            is_fit = (loop.is_over and loop.loader in self._stepped_in) or self._saver.is_between_steps(loop)
        else:
            return None
        is_fit = is_fit and self._can_save(loop) and threading.get_ident() == self._thread
        return (loop.loader, snapshot) if is_fit and (snapshot := self._saver.take(loop)) else None

    # --- a restarted script begins to train ---

    def _before_first_real_batch(self, loop: BatchLoop) -> None:
        if self._is_new:
            if copied := self._peers.copy_from_peer(loop.loader):
                self._runtime.show_notice(f"note: worker {self._runtime.rank} is new, and has copied {copied}", "note")
        elif self._runtime.rank == 0 and self._calls.restart == RESUMED:
            self._peers.name_sums_of_absent(loop, self._runtime.job.workers)
        self._is_starting = self._is_new = False
        if self._is_outdated:  # the first step shows which other variables lack batches
            self._before_first_step = self._variables.look().live_variables(in_body=True)
        else:
            self.warn()

    def _note_outdated(self, saved: SavedVariables) -> None:
        self._is_outdated = True
        self._report.add(self._names_in(saved), OUTDATED)

    def _warn_after_first_step(self, before: Described) -> None:
        changed = changed_between(before, self._variables.look().live_variables(in_body=True))
        self._report.add([name_of(path) for path, _, _ in changed], OUTDATED)
        self._before_first_step, self._is_outdated = None, False
        self.warn()

    def _drop_pending_snapshot(self) -> None:
        assert self.pending is not None
        self._report.add(self._names_in(self.pending), "saved in a loop that the script has not come to")
        self.pending = None
        self.warn()

    def finish(self) -> None:
        """Called when the script has ended."""
        if self.pending is not None and not self._runtime.finished:
            self._drop_pending_snapshot()
        self.warn()

    def warn(self) -> None:
        self.before_warning(self._report)
        is_resumed = self._calls.restart == RESUMED  # all workers of a resumed run tend to have the same to say
        who = "the resumed script" if is_resumed else f"the script of worker {self._runtime.rank}"
        if text := self._report.take_warning(who):
            self._runtime.show_notice(text, messages.ONCE if is_resumed else "alarm")
