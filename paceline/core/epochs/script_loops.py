"""Follows a script's loops over its wrapped loaders, and does the work that needs the script's models and gradients.

    script --> core/data/loader_iterator.py --> ScriptLoops --> Passes: which batches the worker reads, and where it
    waits

``EpochTracker`` (``epoch_tracker.py``) is in the same process. For a worker on another machine it is in the worker's
proxy, and gets the same calls as messages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import nn

from paceline.core.data.indexed_batches import Turns
from paceline.core.data.loader_iterator import LeaseCalls, Pending, Restoring
from paceline.core.data.prefetch_tracker import ReadAhead
from paceline.core.epochs.script_variables import ScriptVariables
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.process.script_signals import call_late_handlers
from paceline.core.steps.sample_weights import gradient_marks
from paceline.core.variables.frames import is_item_needed
from paceline.protocol.loop_calls import LoopCalls
from paceline.protocol.sharding import ShardAssignment


class LoopState(Protocol):
    """The run's state that controls a worker's loops. A remote worker sees the values of its latest reply."""

    @property
    def over(self) -> bool:
        """True once training is over."""

    @property
    def saves(self) -> bool:
        """True if the worker must save its part of a checkpoint before its next step."""

    @property
    def takes(self) -> bool:
        """True if the state of the script's schedulers must be restored before the next batch."""

    @property
    def may_drop(self) -> bool:
        """True if a slow worker's gradient may be dropped. The batch of a dropped gradient is read again."""

    def epoch(self, loader: int) -> int: ...

    def deal(self, loader: int) -> ShardAssignment | None: ...

    def verdict(self, loader: int) -> bool | None: ...

    def leases(self, loader: int) -> LeaseCalls | None: ...


class PassTurns(Turns, Protocol):
    """Gives a loop the batches that this worker claims with ``--batches-per-step``. ``StepClaims``
    (``core/worker/step_claims.py``) documents the methods.
    """

    stepped: bool

    def begin_pass(self) -> None: ...

    def end_pass(self) -> None: ...


class ScriptLoops:
    """Receives the wrapped loaders' calls in the script's process (``LoaderCalls`` of
    ``core/data/loader_iterator.py``).

    ``dist_optimizers``: the wrapped optimizers. ``turns``: claims batches with ``--batches-per-step``, otherwise None.
    ``before_batch``: called before the script gets a batch.
    """

    def __init__(
        self,
        run: LoopCalls,
        decided: LoopState,
        dist_optimizers: Sequence[DistOptimizerBase],
        turns: PassTurns | None,
        before_batch: Callable[[], None],
    ) -> None:
        self._run, self._decided, self._dist_optimizers = run, decided, dist_optimizers
        self._turns, self._before_batch = turns, before_batch
        self._in_training_mode: dict[int, bool] = {}  # loader -> True if its last loop began in training mode
        self.models: list[nn.Module] = []
        self.variables: ScriptVariables | None = None  # None if the script's variables are not saved
        self.after_catching_up: Callable[[], object] = lambda: None  # called when a restarted script may have done so
        self.before_loop: Callable[[], None] = lambda: None
        self.has_trained = False  # True once the script has stepped, or finished a loop in training mode
        self.ahead = ReadAhead(self._version, run.read_ahead, self._is_within)
        self.has_begun = False  # True once the script has iterated over a wrapped loader
        self.batches = 0  # how many batches the script has got, of all loaders
        self.has_dummy_batch = False  # True while the script computes on a dummy batch
        self._in_progress: set[int] = set()  # loaders that the script is iterating over
        self._has_batch: set[int] = set()  # loaders of which this worker has read a batch in the current loop
        self._stepped_in: set[int] = set()  # loaders in whose last loop the script has stepped
        self._last, self._is_real = -1, True  # the loader that gave the last batch, and whether that batch was real
        # The optimizers whose next step is on a dummy batch that the script has prefetched from a loop that is over.
        self._prefetched_dummy = set[int]()
        self._prefetching = set[int]()  # loaders of which the script has taken two dummy batches before it used one
        self._skips: dict[int, int] = {}
        self._is_leased: dict[int, bool] = {}
        self._pending: defaultdict[int, Pending] = defaultdict(Pending)
        self._held: dict[int, int] = {}  # loader -> number of batches read ahead, as last reported
        self._version_before: dict[int, int] = {}  # loader -> version counter of the gradients when its loop began
        self._marks: tuple[int, object] = (0, None)  # (version counter of the gradients, their last fingerprint)

    @property
    def over(self) -> bool:
        return self._decided.over

    @property
    def has_dummy(self) -> bool:
        """True while the script computes on a dummy batch, including in a finished epoch that it only replays."""
        return self.has_dummy_batch or (not self._is_real and self._last in self._in_progress)

    @property
    def is_muted(self) -> bool:
        """True while a restarted script replays the batches after its snapshot, up to an evaluation after the last."""
        return self.variables is not None and self.variables.is_muted

    def epoch(self, loader: int) -> int:
        return self._decided.epoch(loader)

    def deal(self, loader: int) -> ShardAssignment | None:
        return self._decided.deal(loader)

    def verdict(self, loader: int) -> bool | None:
        return self._decided.verdict(loader)

    def pending(self, loader: int) -> Pending | None:
        return self._pending[loader] if self._decided.may_drop else None

    def begin_loop(self, loader: int, length: int | None) -> bool:
        self.has_begun = True
        self.before_loop()
        self._prefetched_dummy = set()
        is_training = torch.is_grad_enabled() and (not self.models or any(model.training for model in self.models))
        version = self._version_before[loader] = self._version()
        if self.variables is not None:
            self.variables.before_loop(loader, self.epoch)
        is_peek = self.variables is not None and self.variables.is_peek_in_first_epoch(loader)
        is_real, self._skips[loader], self._is_leased[loader] = self._run.begin_loop(
            loader, length, is_training and not is_peek, version
        )
        self._keep_version()  # if this worker has just joined the run, it has cleared a dummy batch's gradients
        self._in_training_mode[loader] = is_training
        if self._turns is not None and self._is_leased[loader]:
            self._turns.begin_pass()
        self._has_batch.discard(loader)
        self._stepped_in.discard(loader)
        self._last, self._is_real = loader, is_real
        self._in_progress.add(loader)
        if self.variables is not None:
            if not self.has_trained:
                self.variables.forget_initial()  # what the script sets before it trains, it sets again
            rereads = not (self._is_leased[loader] or self._decided.may_drop)
            self._skips[loader] = self.variables.begin_loop(
                loader,
                self.epoch(loader),
                self._skips[loader],
                is_real=is_real,
                is_training=is_training,
                rereads=rereads,
            )
        self.after_catching_up()
        return is_real

    def restoring(self, loader: int) -> Restoring | None:
        return self.variables.restorer if self.variables is not None and self.variables.is_in(loader) else None

    def skip(self, loader: int) -> int:
        return self._skips[loader]

    def leases(self, loader: int) -> LeaseCalls | None:
        return self._decided.leases(loader) if self._is_leased[loader] and self._turns is None else None

    def turns(self, loader: int) -> Turns | None:
        return self._turns if self._is_leased[loader] else None

    def has_stepped(self, loader: int) -> bool:
        return loader in self._stepped_in

    def has_evaluated(self, loader: int) -> bool:
        return not self._in_training_mode.get(loader, True)

    def fetching(self) -> None:
        if self._decided.takes:
            self._run.fetching()

    def reads(self, loader: int, mark: int) -> None:
        self._run.report_data_fingerprint(loader, mark)

    def fetched(self, loader: int) -> None:
        self._has_batch.add(loader)
        if self.variables is None or not self.variables.is_rereading(loader):
            self._run.fetched(loader)

    def drawn(self, loader: int, samples: int) -> None:
        self._before_batch()
        if self.variables is not None:
            self.variables.before_batch(loader)
        self.after_catching_up()
        self._last, self._is_real = loader, True
        self.batches += 1
        self._run.on_batch(loader, samples)

    def step_boundary(self, loader: int) -> None:
        call_late_handlers()
        if self.variables is not None and (self._turns is None or self._turns.stepped):
            self.variables.after_batch(loader)
        # A checkpoint within an evaluation would have the script's variables of an earlier batch.
        is_within = self.variables is not None and self.variables.is_within_batch(loader)
        self._run.on_step_boundary(self._decided.saves and not is_within)

    def needs_dummy_batch(self, loader: int) -> bool:
        self.has_dummy_batch = loader not in self._has_batch and self._run.needs_dummy_batch(loader)
        return self.has_dummy_batch

    def needs_all_batches(self, loader: int, given: int) -> bool:
        if given == 1 and self._is_unused(loader):
            self._prefetching.add(loader)
        return not self.over and is_item_needed()

    def more(self, loader: int) -> bool:
        more = self._run.wait_for_more_batches(loader)
        self._skips[loader] = 0  # batches taken over from other workers are never skipped
        return more

    def end_loop(self, loader: int) -> None:
        self.has_trained |= self._in_training_mode[loader]
        self._report_loop_end(loader, self._run.end_loop, has_left=False)

    def leave(self, loader: int) -> None:
        self._report_loop_end(loader, self._run.on_loop_break, has_left=True)

    def _report_loop_end(self, loader: int, report: Callable[[int, int], None], *, has_left: bool) -> None:
        if self.variables is not None:
            self.variables.end_loop(loader, has_left=has_left)
        try:
            report(loader, self._close(loader, has_left=has_left))
        finally:
            if self.variables is not None:
                self.variables.after_loop(loader)
        self.after_catching_up()

    def _is_unused(self, loader: int) -> bool:
        """True if the script is in training mode, but has computed no gradient in its loop over ``loader``."""
        is_untouched = loader not in self._stepped_in and self._version() == self._version_before[loader]
        return is_untouched and self._in_training_mode[loader]

    def _close(self, loader: int, *, has_left: bool) -> int:
        """Ends a loop over ``loader``, and returns the version counter of the gradients. If the loop has changed no
        gradient, its batches are not queued to be read again.
        """
        self._in_progress.discard(loader)
        had_dummy = self.has_dummy_batch or (not self._is_real and self._last == loader)
        if had_dummy and not has_left and (loader in self._prefetching or self._is_unused(loader)):
            self._prefetched_dummy = set(range(len(self._dist_optimizers)))
        if self._turns is not None and self._in_training_mode[loader] and not self._in_progress & self._stepped_in:
            self._turns.end_pass()
        if self.has_dummy_batch:
            self.has_dummy_batch = False
            self.forget_gradients()
        version = self._version()
        if version == self._version_before[loader]:
            self._pending[loader].forget()
        return version

    # --- outside of loops ---

    def stepping(self) -> None:
        """Called before each optimizer step. Reports the batches that the script has prefetched for later steps."""
        call_late_handlers()  # runs deferred signal handlers, in case the script has no wrapped loader to do so
        self._stepped_in |= {self._last} & self._in_progress
        if not self._is_real:
            self._version()  # notices a dummy batch's gradients before the script clears them
        self.ahead.use()
        for loader in self._version_before:
            if (held := self.ahead.held(loader)) != self._held.get(loader, 0):
                self._held[loader] = held
                self._run.on_prefetch(loader, held)
        if self.variables is not None:
            self.variables.stepping(reads_ahead=any(self._held.values()))
        if not self.has_trained:
            self.has_trained = True
            self.after_catching_up()

    def is_step_void(self, index: int, *, takes_it: bool = False) -> bool:
        """True if the next step of optimizer ``index`` is on a replayed batch, or on a prefetched dummy batch."""
        is_dummy = index in self._prefetched_dummy and not self.over
        if is_dummy and takes_it:
            self._prefetched_dummy.remove(index)
            self._dist_optimizers[index].forget_gradients()
        return is_dummy or (self.variables is not None and self.variables.is_replaying)

    def script_ended(self) -> None:
        """Ends the loops that are still open. Called when the script has ended."""
        self.ahead.end_deferred()
        if self.variables is not None:
            self.variables.finish()
        self._run.ended(self._version())

    def forget_gradients(self) -> None:
        """Clears gradients that must not be applied: those of a dummy batch, or of outdated parameters."""
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.forget_gradients()
        self._keep_version()

    def _keep_version(self) -> None:
        """Keeps the gradients' version counter unchanged after paceline itself has cleared gradients. Otherwise an
        evaluation would look like training.
        """
        self._marks = (self._marks[0], self._gradient_marks())

    def _is_within(self, loader: int) -> bool:
        return bool(self._in_progress - {loader})

    def _version(self) -> int:
        """Returns a number that changes whenever ``backward()`` has added to a gradient."""
        marks = self._gradient_marks()
        if marks != self._marks[1]:
            self._marks = (self._marks[0] + 1, marks)
        return self._marks[0]

    def _gradient_marks(self) -> object:
        return gradient_marks([p for dist_optimizer in self._dist_optimizers for p in dist_optimizer.with_windows])
