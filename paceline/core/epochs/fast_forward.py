"""Fast-forwards a new worker's script through the epochs that the run has already finished.

A new worker runs the script from the top and *replays* each finished epoch: the loader yields one dummy batch (a
"ghost" in the code), whose effects are undone (docs/design/faults.md). A dead worker's replacement replays the epochs
that the dead worker had finished. A worker added to a running job replays those that all others have finished. A
resumed run replays those in the checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from paceline.core.checkpoint.snapshot import ResumeState
from paceline.core.epochs.data_position import loader_of, number_of
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.run_state import COLLECTIVES
from paceline.core.process.context import Context
from paceline.protocol.sync_steps import LEFT

_EVALUATED, _TRAINED = 1, 2  # what a finished pass over a loader was: an evaluation, or a training epoch


class FastForward:
    def __init__(self, context: Context, dist_optimizers: Sequence[DistOptimizer], *, is_joiner: bool) -> None:
        self._run_state, self._rank, self._dist_optimizers = context.run_state, context.rank, dist_optimizers
        resume = None if is_joiner else context.resume
        self.resumed = None if resume is None else ResumeState(resume, context.job.pace)
        self.joined = not is_joiner and self.resumed is None  # True once this worker takes part in the run's steps
        self._behind: dict[int, int] = {}  # loader -> number of finished epochs left to replay
        self._done: dict[int, int] = {}  # loader -> number of epochs that the script has replayed
        # Loader -> kind of pass being replayed: _EVALUATED, _TRAINED, 0 for none.
        self._dummy_batches: dict[int, int] = {}
        if self.is_added:
            self.count_behind()
        elif not self.joined:
            passes = {loader: self._run_state.passes(loader)[self._rank] for loader in range(COLLECTIVES)}
            self._behind = {loader: count for loader, count in passes.items() if count}
        self.last_begun = 0  # ID of the epoch in which the replaced process was last; 0 if unknown
        # True while the script computes on a dummy batch, for lack of a real one in this epoch.
        self.has_dummy_batch = False
        self.is_replaying_batches = False  # True while the script repeats the batches after its variables' snapshot
        self.joined_in: int | None = None  # the loader in whose current epoch this worker joined the run, if any
        self.last: int | None = None  # loader of the epoch that the script has replayed most recently
        # ``_restore`` loads the script's schedulers and hyper-parameters. None once the script has got a real batch.
        self._restore: Callable[[], None] | None = None
        self._is_restored = True
        self.discards = 0  # how often ``discard_changes`` was called
        self.had_dummy_batch = False  # True once the script has got a dummy batch in an epoch that was not finished
        self.is_to_ask = False  # True until this joining worker has copied another worker's schedulers

    @property
    def is_behind(self) -> bool:
        """True while finished training epochs are left for the script to replay, with one dummy batch each."""
        return not self.joined and not all(map(self._is_evaluation, self._behind))

    @property
    def is_repeating(self) -> bool:
        """True while the script replays finished epochs. If the run has already begun the next epoch, stays True until
        this worker takes part in the run's steps.
        """
        return self.is_behind or (not self.joined and self.last is not None and self.had_begun_next())

    @property
    def is_repeating_changes(self) -> bool:
        """True while the run's parameters already include what the script loads or changes."""
        return self.is_behind or (self.is_repeating and not self.is_added)

    @property
    def has_newest_parameters(self) -> bool:
        """True if no other worker has trained on while this one has caught up."""
        return self.resumed is not None or not self.others

    def discard_changes(self) -> None:
        """Overwrites what the script has loaded into its parameters, or changed in place, with the run's values."""
        self.discards += 1
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.discard_changes()

    @property
    def is_through(self) -> bool:
        """True once a resumed script has replayed all finished epochs. After a checkpoint from the middle of an epoch,
        stays False until this worker takes part in the run's steps."""
        return self.resumed is not None and self.last is not None and not (self.is_behind or self._is_within_epoch())

    def _is_within_epoch(self) -> bool:
        return self.resumed is not None and any(map(_is_begun, self.resumed.state["loaders"]))

    def had_begun_next(self) -> bool:
        """True if the run has begun the first epoch that is not finished."""
        if self.resumed is not None:
            return self._is_within_epoch() or self._is_next(self.last_begun)
        if self.is_added:
            return True
        return self.had_stepped_in_next or self._is_next(self.last_begun)

    @property
    def had_stepped_in_next(self) -> bool:
        """True if the dead process that this worker replaces had taken a step in the first unfinished epoch."""
        key, done = self._run_state.places[2 * self._rank], self._run_state.places[2 * self._rank + 1]
        return done > 0 and self._is_next(key)

    def _is_next(self, key: int) -> bool:
        return key != 0 and number_of(key) == self._run_state.passes(loader_of(key))[self._rank]

    @property
    def is_added(self) -> bool:
        """True if this worker was added to a running job, but does not take part in its steps yet."""
        return not self.joined and self.resumed is None and self._run_state.gone[self._rank] == LEFT

    def count_behind(self, begins: int | None = None) -> bool:
        """Returns True if finished epochs are left to replay. If this worker was added to a running job, recounts them
        first, since the other workers keep training.

        ``begins``: the loader whose training epoch begins now. The worker can join if it has replayed all finished
        epochs of this loader.
        """
        if self.is_added:
            others, done = self.others, self._done
            behind = {loader: self.least_passes(others, loader) - done.get(loader, 0) for loader in range(COLLECTIVES)}
            self._behind = {loader: count for loader, count in behind.items() if count > 0}
        if begins is None or begins in self._behind or self._dummy_batches or self._is_evaluation(begins):
            return self.is_behind
        return not self._is_trained(begins) and any(map(self._is_trained, self._behind))

    def _is_evaluation(self, loader: int) -> bool:
        return bool(self._run_state.evaluated[loader]) and not self._is_trained(loader)

    def _is_trained(self, loader: int) -> bool:
        return bool(self._run_state.trained[loader]) or self._was_trained(loader)

    def least_passes(self, workers: Sequence[int], loader: int) -> int:
        """Returns the fewest epochs over ``loader`` that any of ``workers`` has finished. If ``workers`` is empty,
        returns the most that any worker has finished.
        """
        passes = self._run_state.passes(loader)
        return min(passes[worker] for worker in workers) if workers else max(passes)

    @property
    def others(self) -> list[int]:
        """Ranks of the other workers that have not left the run."""
        run_state = self._run_state
        return [worker for worker in range(run_state.width) if worker != self._rank and run_state.gone[worker] != LEFT]

    @property
    def is_muted(self) -> bool:
        """True while the script computes on a dummy batch, so that its optimizer steps have no effect."""
        return self.has_dummy_batch or self.is_replaying_batches or bool(self._dummy_batches)

    @property
    def is_complete(self) -> bool:
        """True once this worker's schedulers and hyper-parameters are up to date, so that others may copy them."""
        return self._is_restored and not (self.has_dummy_batch or self.is_replaying_batches or self.is_to_ask)

    def begin_replay(self, loader: int, is_training: bool) -> None:
        """Records which finished pass the script replays now. The script gets only a dummy batch."""
        trained = self._was_trained(loader)
        counts = not self.joined and loader in self._behind and not self._is_evaluation(loader)
        self._dummy_batches[loader] = (
            (_TRAINED if trained else _EVALUATED) if counts and (not trained or is_training) else 0
        )

    def is_replaying_epoch(self, loader: int) -> bool:
        return self._dummy_batches.get(loader) == _TRAINED

    def note_peek(self, loader: int) -> None:
        """Records that the script has only looked at a batch, as ``next(iter(loader))`` does: that is no epoch."""
        if self.is_replaying_epoch(loader):
            self._dummy_batches[loader] = 0

    def end_replay(self, loader: int) -> tuple[bool, bool]:
        """Ends a pass over a loader. Returns two flags: whether the pass was only a replay with a dummy batch, and
        whether it replayed a finished training epoch.
        """
        counts = self._dummy_batches.pop(loader, None)
        if counts:
            self._behind[loader] -= 1
            self._done[loader] = self._done.get(loader, 0) + 1
            if not self._behind[loader]:
                del self._behind[loader]
            self.last = loader
        return counts is not None, counts == _TRAINED

    def num_replayed_epochs(self, loader: int) -> int:
        return self._done.get(loader, 0)

    def note_begun(self, epoch_id: int) -> None:
        """Records that the replaced process had begun this epoch, even if it got no batch of it."""
        if self._is_next(epoch_id):
            self.last_begun = epoch_id

    def _was_trained(self, loader: int) -> bool:
        """True if the finished passes over this loader were training epochs."""
        if self.resumed is not None:
            known = self.resumed.state["loaders"]
            return loader < len(known) and bool(known[loader]["trained"])
        run_state = self._run_state
        number = self.least_passes(self.others, loader) if self.is_added else run_state.passes(loader)[self._rank]
        return any(run_state.epoch_stats(loader, number, worker)[2] for worker in range(run_state.width))

    def needs_dummy_batch(self, *, is_first: bool, may_be_empty: bool) -> bool:
        """Returns True if the script needs a dummy batch, because its loop would otherwise be empty in this epoch.

        ``is_first``: True if the script has had no batch in this epoch yet. ``may_be_empty``: True if other workers may
        have read all batches.
        """
        self.has_dummy_batch = is_first and (may_be_empty or self._restore is not None)
        self.had_dummy_batch |= self.has_dummy_batch
        return self.has_dummy_batch

    def undo_dummy_batch(self) -> None:
        """Undoes a dummy batch's effects on schedulers and hyper-parameters. ``ScriptLoops`` drops its gradients."""
        self.restore_once()  # normally runs before the first batch, but the epoch may have been empty
        if self.has_dummy_batch and self._restore is not None:
            self._restore()
        self.has_dummy_batch, self.joined_in = False, None

    # --- the script's own state ---

    def restore_later(self, restore: Callable[[], None]) -> None:
        """Calls ``restore`` before the script's next real batch. ``restore`` loads schedulers and hyper-parameters."""
        self._restore, self._is_restored = restore, False

    @property
    def is_to_restore(self) -> bool:
        return self._restore is not None and not self._is_restored

    def restore_once(self) -> None:
        if self._restore is not None and not self._is_restored:
            self._restore()
            self._is_restored = True

    def begin_batch(self) -> None:
        """Forgets the callback that restores schedulers after a dummy batch: the script now gets a real batch."""
        self._restore = None


def _is_begun(known: Mapping[str, Any]) -> bool:
    """True if the checkpoint was made within an epoch over this loader, after some batches had been trained on."""
    if known["ledger"] is None:
        return any(known["done"])
    epoch, _, _, committed = known["ledger"]
    return bool(epoch == known["passes"] and committed)
