"""Begins and ends a worker's passes over loaders, and finds out which passes were training epochs.

A pass is one iteration over a loader: a training epoch or an evaluation. All workers run the same script, so they reach
the ends of epochs in the same order. ``batch_tracker.py`` handles the batches of a pass, ``epoch_barrier.py`` makes
workers wait for each other at its end, and ``membership.py`` lets workers join and leave. ``script_loops.py`` makes the
calls.
"""

from __future__ import annotations

import threading

from paceline.core.epochs.batch_tracker import BatchTracker
from paceline.core.epochs.data_position import done_in, make_epoch_id
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.epoch_hashes import EpochHashes
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.unsynced_epochs import MAX_EMPTY, BegunPass
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.steps.call_site import script_place
from paceline.core.steps.worker_progress import PartialPass
from paceline.core.variables.frames import uses_loop_items
from paceline.errors import ConfigError, warning
from paceline.protocol import messages
from paceline.protocol.sync_steps import APART


class EpochTracker(BatchTracker):
    """Implements ``LoopCalls`` (``protocol/loop_calls.py``), whose docstrings explain the methods."""

    def __init__(self, parts: WorkerComponents, parking: EpochBarrier, membership: Membership) -> None:
        super().__init__(parts, parking, membership)
        job = parts.context.job
        self._are_lengths_alike = job.data != "own" and job.assign in ("round_robin", "lease")
        self._open: set[int] = set()  # loaders with an unfinished epoch in which this worker has a shard
        # Loops that the script has just left with ``break``: (loader, version counter of the gradients).
        self._leaving: list[tuple[int, int]] = []
        self._left: set[int] = set()  # loaders left with ``break`` whose end-of-epoch barrier is still ahead
        # Loaders that the script left after one batch, as ``next(iter(loader))`` does -> (number of steps, version
        # counter of the gradients, samples read before the batch). The sample count is None inside another loop.
        self._taken: dict[int, tuple[int, int, int | None]] = {}
        self._stored_variables = parts.stored_variables
        self._replayed_from: dict[int, int] = {}  # loader -> version counter of the gradients when its replay began
        # On worker 0: loader -> the script's line of the last loop over it; "" if that loop ignores its batches.
        self._lines: dict[int, str] = {}
        self._past = EpochHashes(parts.context.directory)
        self.has_begun = False  # True once the script has iterated over a wrapped loader
        self.read_by: int | None = None  # ID of the thread that began the last loop over a loader
        # Set if the script has loaded parameters that it saved after an earlier epoch: (the loader of each epoch up to
        # that one, size in bytes of the stored ``run.sum`` results at that time).
        self._loaded: tuple[list[int], int] | None = None
        self._has_state = False  # True if the restarted script has loaded a state into its optimizer
        self.sums_before = 0  # bytes of ``run.sum`` results from epochs that the script has skipped

    def on_step_boundary(self, saves: bool = True) -> None:
        """Between two optimizer steps, saves a due checkpoint (if ``saves``), and lets workers join and leave."""
        self.finish_broken_loops()
        if saves:
            self._saving.at_step_boundary()
        self._membership.at_step_boundary()
        # A worker may leave within an epoch only if it has no fixed shard, so that other workers can take its batches.
        may_leave = self._leases or not self.count or self._in_steps is not None
        if self._run_state.leaving[self._rank] and not self._ending.over and may_leave:
            self._membership.depart()

    @property
    def over(self) -> bool:
        return self._ending.over

    @property
    def saves(self) -> bool:
        return self._saving.is_due

    @property
    def takes(self) -> bool:
        return self._catching_up.is_to_restore

    # --- a pass begins ---

    def loads(self, mark: int = 0, *, state: bool = False) -> None:
        """Called when a restarted script loads a checkpoint of its own before its first epoch.

        ``mark``: hash of the loaded parameters, 0 if none were loaded. ``state``: True if an optimizer's state was
        loaded. A script that loads both is expected to skip the epochs before its checkpoint.
        """
        self._loaded = (self._past.find(mark) if mark else None) or self._loaded
        self._has_state |= state
        if self._loaded is None or not self._has_state:
            return
        (loaders, self.sums_before), self._loaded = self._loaded, None
        for loader in loaders:
            if not self._catching_up.is_behind:
                self._warn_of_checkpoint("this checkpoint is newer than the run's own", "remove it, and resume again")
                break
            self._catching_up.begin_replay(loader, is_training=True)
            self._caught_up(loader)

    def _warn_of_checkpoint(self, what: str, fix: str) -> None:
        text = warning(
            f"worker {self._rank} was started again, and has loaded a checkpoint of its script: {what}",
            why="the run keeps its own parameters, and perhaps never trains the epochs that the script skips",
            fix=fix,
        )
        self._context.channel.send(messages.UserNotice(text))

    def begin_loop(self, loader: int, length: int | None, is_training: bool, marks: int) -> tuple[bool, int, bool]:
        self._stored_variables.is_beginning = True
        try:
            return self._begin_loop(loader, length, is_training, marks)
        finally:
            self._stored_variables.is_beginning = False

    def _begin_loop(self, loader: int, length: int | None, is_training: bool, marks: int) -> tuple[bool, int, bool]:
        self._marks = marks
        self._lines[loader] = script_place()[1] if self._rank == 0 and uses_loop_items() else ""
        if self._ending.departed:
            return False, 0, False
        if self._loaded is not None:
            self._loaded = None
            self._warn_of_checkpoint("this checkpoint has no optimizer state", "save and load optimizer.state_dict()")
        self.has_begun, self.read_by = True, threading.get_ident()
        self.finish_broken_loops()
        self.count_taken(loader)
        self._ending.raise_if_interrupted()
        progress, resumes = self._progress, self._catching_up.resumed is not None
        joins = is_training and not self._catching_up.joined
        if self._replays(loader, is_training=is_training):
            self._catching_up.begin_replay(loader, is_training)
            self._replayed_from[loader] = marks
            return False, 0, False
        self._abandon_leases(loader)
        self.meet_left()
        if is_training:
            for dist_optimizer in self._dist_optimizers:
                dist_optimizer.loads.share_parameters()
            self._past.write_sums()
        if progress.step_number == 0:
            progress.start_clock()  # do not count the script's setup as training time
        progress.forget_losses()
        progress.samples_before[loader] = progress.samples
        known = length if length is not None and self._are_lengths_alike else -1
        begun = BegunPass(known, is_training, progress.batches, progress.own_steps, marks, self._reading)
        self._own.add_pass(loader, begun)
        if self._own.empty[loader] > MAX_EMPTY and not self._ending.over:
            raise ConfigError(
                f"worker {self._rank} has no batch of data loader {loader}, which the script reads again and again",
                why="the loader has fewer batches than there are workers",
                fix="use fewer workers: --workers N; or a smaller batch_size",
            )
        is_over = self._ending.over and self._parking.is_trained(loader)
        self.in_progress.add(loader)
        if is_over:
            progress.behind = None
        else:
            self._begin_part(loader, length, tell=resumes or not joins)
        if is_training:  # no checkpoint is saved between an epoch and its evaluation
            self._saving.at_step_boundary()
        if self._places.get(loader, (0, 0))[1] == 0:
            # Restore the schedulers now. If the epoch is partly done, the loader does that after skipping batches.
            self.fetching()
        if is_over:
            return False, 0, False
        return True, self._skip(loader), self._in_steps == loader or (is_training and self._open_leases(loader))

    def _replays(self, loader: int, *, is_training: bool) -> bool:
        """Returns True if this loop repeats an epoch or evaluation that the run has already finished. Once none is left
        to repeat, makes this worker join the other workers.
        """
        catching_up = self._catching_up
        if catching_up.has_dummy_batch or catching_up.is_replaying_batches:
            return True
        if catching_up.joined:
            return False
        if catching_up.count_behind(loader if is_training else None):
            return True
        if not is_training and (catching_up.is_added or (catching_up.resumed is None and catching_up.is_repeating)):
            return True  # replay this evaluation too: the other workers are already training again
        if is_training:
            if not self._membership.join(self.count, begins=loader):
                return True
            catching_up.joined_in = loader
        elif catching_up.resumed is None:
            self._membership.join(self.count)  # join now; this worker gets no batch and waits at the epoch's end
        return False

    def _abandon_leases(self, loader: int) -> None:
        """Gives back the batches that an unfinished earlier loop over the loader has reserved, but not trained on."""
        if loader in self._leasing:
            self._leasing.remove(loader)
            latest = self._latest[loader]
            trained = (self._progress.own_steps, self._marks) != (latest.steps, latest.marks)
            self._leases[loader].release_leases(trained=trained, is_over=self._ending.over)

    def _begin_part(self, loader: int, length: int | None, *, tell: bool) -> None:
        """Finds this worker's shard of the epoch. ``tell``: True if worker 0 must report the epoch to the launcher."""
        latest, trained_on = self._latest[loader], self._parking.trained_on
        number, is_own = self.epoch(loader), self._own.number(loader) is not None
        # On its first pass, a loader counts as a training loader if the model is in training mode.
        is_trained = loader in trained_on or (latest.trains and not self._run_state.evaluated[loader])
        if is_trained and not is_own:
            epoch = self._progress.epoch = self._progress.epoch_of(loader, number + 1)
            if self._rank == 0 and tell:
                self._context.channel.send(messages.Pass(loader, epoch - 1, length))
        has_part = self._shardings.settle(loader, number, trains=latest.trains and is_trained and not is_own)
        if latest.trains:
            must_finish = has_part and self._shardings.must_finish(loader)
            if self._run_state.leaving[self._rank] and not (must_finish or self._open):
                self._membership.depart()
            (self._open.add if has_part else self._open.discard)(loader)
        key = make_epoch_id(loader, number, self._shardings.number(loader) or 0)
        # ``done``: how many batches of this shard a dead worker with the same rank had trained on.
        done = done_in(self._run_state.places, self._rank, key) if loader not in self._leases else 0
        if self._gradients is not None:
            done = self._open_steps(loader) or 0
        if done or (self._run_state.deaths[self._rank] and loader in self._leases and self._run_state.trained[loader]):
            trained_on.add(loader)
        latest.may_be_empty = done > 0 or not has_part
        self._places[loader] = (key, done)

    # --- a pass ends ---

    @property
    def is_between_epochs(self) -> bool:
        """True after an epoch, until the script iterates over a loader again."""
        return self._progress.behind is not None and not self.in_progress

    def end_loop(self, loader: int, marks: int) -> None:
        self._marks, self.has_waited = marks, False
        self.in_progress.discard(loader)
        self.finish_broken_loops()
        self._progress.end_batch()
        self._end_steps(loader)
        if self._ending.departed or self._caught_up(loader):
            return
        self._undo_dummy_batch()
        self._ending.raise_if_interrupted()
        latest, progress = self._latest[loader], self._progress
        if self._finish(loader, marks):
            progress.send_metrics()
            self._meet(loader)
        elif progress.evaluated_from == latest.begun and (line := self._lines.pop(loader, "")):
            done = PartialPass(loader, latest.begun, line, latest.trains, progress.summed_at)
            progress.partial_passes.append(done)

    def _end_steps(self, loader: int) -> None:
        self._close_steps(loader)
        if self._gradients is not None and (self._catching_up.is_muted or self._ending.over):
            self._gradients.take_last_buffers()  # undoes a dummy batch's changes to the model buffers

    def _undo_dummy_batch(self) -> None:
        had_dummy_batch = self._catching_up.has_dummy_batch
        self._catching_up.undo_dummy_batch()
        if self._gradients is not None and had_dummy_batch:
            self._gradients.take_last_buffers()
        self._membership.answer()

    def _meet(self, loader: int) -> None:
        before, self.has_waited = self._progress.passes, True
        self._parking.at_end(loader)
        if self._rank == 0 and self._progress.passes > before and self._dist_optimizers:
            self._past.record_epoch(self._progress.passes, loader, self._dist_optimizers[0].parameters)
        self._own.reset_counts(self._progress.passes)

    def on_loop_break(self, loader: int, marks: int) -> None:
        self._marks = marks
        self.in_progress.discard(loader)
        self._progress.end_batch()
        self._end_steps(loader)
        if self._replayed_from.get(loader) == marks:
            self._catching_up.note_peek(loader)
        # After Ctrl-C, a loop that ends before KeyboardInterrupt is raised has ended by ``break``.
        if self._ending.departed or self._caught_up(loader) or self._ending.has_raised_interrupt:
            return
        self._undo_dummy_batch()
        steps, latest = self._progress.own_steps, self._latest[loader]
        latest.was_a_look = latest.last == latest.begun + 1
        if latest.has_batch and latest.trains and (steps, marks) == (latest.steps, latest.marks):
            before = None if self.in_progress else max(self._progress.samples_before[loader], 0)
            self._taken[loader] = (steps, marks, before)
        self._leaving.append((loader, marks))

    def ended(self, marks: int) -> None:
        self._marks = marks
        self.finish_broken_loops()
        self.count_taken()

    def count_taken(self, begins: int | None = None) -> None:
        """Counts a ``next(iter(loader))`` as an epoch if the script has since trained on that batch.

        ``begins``: the loader that is read next.
        """
        for loader, (steps, marks, before) in list(self._taken.items()):
            is_used = self._progress.own_steps > steps or self._marks != marks
            if is_used:
                self._own.count(loader, before=self._progress.step_number)
                self._run_state.evaluated[loader] = APART
                self._context.notify()
            elif before is not None:
                self._progress.weights.unread(before)
                self._taken[loader] = (steps, marks, None)
            if is_used or loader == begins:
                del self._taken[loader]

    def finish_broken_loops(self) -> None:
        """Ends the epochs that the script left with ``break``. Called when the script next uses paceline.

        An epoch cannot end at the ``break`` itself, because the loader cannot tell a ``break`` from an exception. After
        an exception, the epoch must stay open for the restarted worker.
        """
        while self._leaving and not self._ending.departed:
            loader, marks = self._leaving.pop(0)
            if self._finish(loader, marks):
                self._left.add(loader)

    def meet_left(self) -> None:
        """Waits for the other workers at the end of each epoch that the script left with ``break``."""
        while self._left:
            self._meet(self._left.pop())

    def _caught_up(self, loader: int) -> bool:
        """Records the end of a pass over a loader. Returns True if the script has only replayed a finished pass."""
        was, trained = self._catching_up.end_replay(loader)
        if trained:
            self._record.replayed_epoch()
            self._progress.passes += 1
            self._parking.trained_on.add(loader)
            if self._catching_up.has_newest_parameters and not self._catching_up.is_behind:
                self._catching_up.discard_changes()
        elif loader not in self._parking.trained_on:
            self._parking.empty.add(loader)  # treats a replayed evaluation as a loop without batches
        return was

    def _finish(self, loader: int, marks: int) -> bool:
        """Ends a pass over a loader, and counts an epoch if the script has trained. Returns True if all workers wait at
        its end.

        A pass without an optimizer step is an evaluation. No worker waits at its end, since scripts evaluate in the
        middle of training, and often only on worker 0. A worker without batches waits until other workers show whether
        they train.
        """
        run_state, progress, latest = self._run_state, self._progress, self._latest[loader]
        self._open.discard(loader)
        self._shardings.forget_sharding(loader)
        progress.weights.end_pass(loader)
        is_leased = loader in self._leasing
        self._leasing.discard(loader)
        if self._is_beside(loader):
            self._own.count(loader)
            if is_leased:
                self._leases[loader].release_leases(trained=True)
            return False
        steps = progress.own_steps - latest.steps
        if steps:
            self._periods.close_period()
        progress.close_row()
        progress.forget_losses()
        untouched = latest.marks == marks
        # With gradient accumulation, an epoch may have no optimizer step. If a gradient has changed, it was training.
        is_known = loader in self._parking.trained_on
        trained = steps > 0 or (latest.has_batch and not untouched and (is_leased or is_known))
        # A worker with an empty shard counts an epoch only if the loader is known to be for training.
        trained = trained or (latest.may_be_empty and is_known and (latest.trains or not latest.was_a_look))
        if is_leased:
            self._leases[loader].release_leases(trained=trained, is_over=self._ending.over)
        if latest.has_batch and not trained:
            self._reading = latest.trained_on
            if untouched and self._taken.get(loader, (0, None, None))[2] is None:
                progress.weights.unread(progress.samples_before[loader])  # no gradient was computed from these samples
            is_own = latest.trains and self._own.number(loader) is not None
            run_state.evaluated[loader] = APART if is_own else 1
            if not latest.was_a_look and progress.last_idle_step_batch <= latest.begun:
                progress.evaluated_from = latest.begun
            self._context.notify()
            return False
        (self._parking.empty.discard if latest.has_batch else self._parking.empty.add)(loader)
        self._own.forget(loader)
        samples = progress.samples - progress.samples_before[loader] if trained else 0
        if trained:
            progress.behind = (progress.epoch, samples)
        self._parking.publish_pass_end(loader, max(steps, int(trained)), samples)
        return True
