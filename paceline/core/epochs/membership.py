"""Reacts to the death of other workers, and lets this worker join and leave a running job.

The first worker that notices a death cleans up after the dead worker (``reconciler.py``). A new worker copies the
schedulers and settings of another worker's script (``state_transfer.py``). See docs/design/faults.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from paceline.core.checkpoint.snapshot import Own, ResumeState
from paceline.core.epochs.batch_gradients import BatchGradients
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.state_transfer import StateTransfer
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.exchange.synchronizer import Synchronizer
from paceline.core.steps import determinism_errors
from paceline.core.steps.termination import Leave
from paceline.errors import warning
from paceline.protocol import messages
from paceline.protocol.sync_steps import LEFT, PRESENT, Waiting, is_parked


def _lost(kinds: list[str]) -> str:
    return warning(
        f"the state of the {', '.join(kinds)} begins anew",
        why="no worker is left that has it: all were lost at once",
        fix="start again with --restarts 0: a death then ends the run, and paceline resume continues from a checkpoint",
    )


class Membership:
    def __init__(self, parts: WorkerComponents, parking: EpochBarrier) -> None:
        context = parts.context
        self._context, self._run_state, self._lock, self._rank = context, context.run_state, context.lock, context.rank
        self._dist_optimizers, self._progress, self._catching_up = (
            parts.dist_optimizers,
            parts.progress,
            parts.catching_up,
        )
        self._settling, self._ending, self._saving = parts.settling, parts.ending, parts.saving
        self._collectives, self._parking, self._periods = parts.collectives, parking, parts.periods
        self._record = parts.own_record
        self._state_transfer = StateTransfer(context, parts.dist_optimizers, parts.saving.keeper)
        self._handled_alarms = 0
        # With ``--batches-per-step``: True until a restarted worker has copied the other workers' script state
        # (schedulers, hyper-parameters) before its first step.
        self.is_new_to_steps = bool(context.job.batches_per_step and context.run_state.deaths[context.rank])
        self._is_asked = False  # True if joining workers may be waiting for this script's state
        self._own: Own | None = None  # script state from another worker or a checkpoint, to load with the next batch

    def hear(self, ask: Callable[[], object] = lambda: None) -> None:
        """Cleans up after dead workers, and sends this script's state to joining workers. If this worker waits between
        two steps, also saves its part of a due checkpoint. ``ask``: returns Waiting while this worker must wait."""
        run_state, joined = self._run_state, self._catching_up.joined
        for dist_optimizer in self._dist_optimizers if joined else ():
            dist_optimizer.serve()
        in_run = joined or self._catching_up.resumed is not None  # in a resumed run, workers take part from the start
        if in_run:
            self._is_asked = True
            self.answer()
        if joined and is_parked(run_state.parked[self._rank]):
            for dist_optimizer in self._dist_optimizers:
                dist_optimizer.mark_idle()
            self._saving.at_step_boundary()
        with self._lock:
            if not in_run:
                self._settling.exclude_dead()
                return
            changed = self._settling.reconcile()
        if changed:
            self._context.notify()
        # Clean up once the dead workers' last steps are over.
        while run_state.owes and is_parked(run_state.parked[self._rank]):
            for dist_optimizer in self._dist_optimizers:
                run_state.wait(lambda one=dist_optimizer.synchronizer: _is_free(ask) or one.is_between_rounds())  # type: ignore[misc]
            if _is_free(ask):
                return  # stop waiting: the dead worker's last step may need this worker's gradient
            with self._lock:
                self._settling.reconcile()
            self._context.notify()

    def at_step_boundary(self) -> None:
        """Sends this script's state to joining workers that have asked for it, between two steps."""
        if self._run_state.alarms != self._handled_alarms:
            self._handled_alarms = self._run_state.alarms
            self._is_asked = True
            self.answer()

    def answer(self) -> None:
        """Sends this script's schedulers and hyper-parameters to joining workers that have asked for them.

        If this worker has received such values but not loaded them yet, forwards those. If it has no up-to-date values,
        it answers in a later call.
        """
        if not self._is_asked:
            return
        resumed, own = self._catching_up.resumed, self._own if self._catching_up.is_to_restore else None
        if resumed is not None:
            own = resumed.own(self._rank, self._dist_optimizers)
        if own is not None or self._catching_up.is_complete:
            self._is_asked = False
            self._state_transfer.answer(own, is_behind=self.is_new_to_steps)

    # --- joining ---

    def join(self, loaders: int, *, begins: int | None = None) -> bool:
        """Joins the run: from now on, the other workers wait for this worker. Returns False if this worker must first
        replay epochs that the others have finished in the meantime.

        ``loaders``: number of wrapped loaders. ``begins``: the loader over which a training epoch begins now.
        """
        run_state, rank, catching_up = self._run_state, self._rank, self._catching_up
        resumed, is_added = catching_up.resumed, catching_up.is_added
        # If a dead worker had finished an epoch before the others, its replacement waits for them at the epoch's end.
        ended = catching_up.last if resumed is None and not is_added else None
        while True:
            alarms = run_state.alarms
            with self._lock:
                self._settling.reconcile()
                if run_state.settled[rank] == run_state.deaths[rank]:
                    if is_added and not self._begin_as_slowest(loaders, begins):
                        return False
                    if ended is not None:
                        run_state.roll.enter_barrier(rank, self._parking.barrier_id(ended))
                    if resumed is None:
                        self._state_transfer.announce_request()
                    run_state.roll.set_worker_state(rank, PRESENT)
                    break
            for dist_optimizer in self._dist_optimizers:  # wait until the dead worker's last step is complete
                # Stop waiting when another worker dies: only this worker may be left to clean up after it.
                run_state.wait(partial(self._is_step_recovered, dist_optimizer.synchronizer, alarms))
        is_applied = self._has_last_changes()
        keeps_changes = catching_up.has_newest_parameters and catching_up.last is not None and not is_applied
        catching_up.joined = self._collectives.takes_part = True
        catching_up.is_to_ask = resumed is None
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.synchronizer.catch_up()
            dist_optimizer.forget_gradients()
        self._context.notify()
        if is_added:
            self._context.channel.send(messages.Joined(self._progress.passes + 1))
        if ended is not None:
            if ended in self._parking.trained_on:
                self._progress.passes -= 1
            self._parking.at_end(ended)
        for dist_optimizer in self._dist_optimizers if is_applied and catching_up.has_newest_parameters else ():
            dist_optimizer.loads.catch_up()
        if resumed is not None:
            if is_applied:
                catching_up.discard_changes()
            self._restore_checkpoint(resumed)
            self._ending.stop_if_done()
            return True
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.join(keeps_changes=keeps_changes)
        if run_state.owes:
            self.hear()
        self._progress.catch_up()
        if self._progress.passes:
            self._parking.average_buffers([w for w in range(run_state.width) if run_state.gone[w] != LEFT])
        if self._ending.others:
            self._state_transfer.forgo()
        else:
            self._copy_state(later=begins is not None)
        catching_up.is_to_ask = False
        self.answer()
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.await_slower()
        self._progress.start_clock()
        self._ending.follow()
        return True

    def _is_step_recovered(self, synchronizer: Synchronizer, num_wakeups: int) -> object:
        return self._run_state.alarms != num_wakeups or synchronizer.no_dead_in_round()

    def _has_last_changes(self) -> bool:
        """True if the run's parameters may include the script's changes after the last finished epoch."""
        catching_up, job = self._catching_up, self._context.job
        if catching_up.resumed is not None or job.assign == "lease" or job.batches_per_step:
            return catching_up.had_begun_next()
        with self._lock:
            self._settling.settle_places()
        return catching_up.had_stepped_in_next

    def _begin_as_slowest(self, loaders: int, begins: int | None) -> bool:
        """Sets this new worker's counts of finished epochs to those of the slowest worker. Returns False if this worker
        must first replay more finished epochs. Call it under the run's lock.
        """
        run_state, rank, catching_up = self._run_state, self._rank, self._catching_up
        if catching_up.count_behind(begins):
            return False
        others = catching_up.others
        if not others:  # all other workers have left the run, so there is nothing to join
            self._ending.depart()
            return False
        for loader in range(loaders):
            number = catching_up.least_passes(others, loader)
            for look in (run_state.epoch_stats(loader, number, rank), run_state.epoch_stats(loader, number + 1, rank)):
                look[0] = look[1] = look[2] = 0.0  # clears the loss and steps of an earlier worker with this rank
            run_state.passes(loader)[rank] = number
        for one in self._parking.buffers:
            one.forget()
        run_state.coming[rank] = 0
        run_state.joins += 1
        return True

    def _copy_state(self, *, later: bool) -> None:
        """Copies another worker's schedulers and hyper-parameters: now, or ``later`` before the next batch."""
        told = self._state_transfer.request_state()
        if told is None:
            self._record.restore(None)
            keeper = self._saving.keeper
            if not keeper.is_in_snapshot and (kinds := keeper.kinds_of_history(self._dist_optimizers)):
                self._context.channel.send(messages.UserNotice(_lost(kinds)))
            return
        restore = partial(self._record.restore, partial(self._state_transfer.load_state, told))
        if later:
            self._own = told
            self._catching_up.restore_later(restore)
        else:
            restore()

    def _restore_checkpoint(self, resumed: ResumeState) -> None:
        """Restores the parameters from a checkpoint now, and the script's state with the next batch."""
        own, progress = resumed.own(self._rank, self._dist_optimizers), self._progress
        self._own = own
        if own is not None:
            document, tensors, is_its_own = own
            loss, samples = document["look"]
            progress.look = (math.nan if loss is None else loss, samples)  # JSON has null for NaN and infinity

            def take() -> None:
                # Restore the RNG state only if this rank has saved it: two workers must not draw the same random
                # numbers.
                self._saving.keeper.load(document, tensors, self._dist_optimizers, random=is_its_own)
                if is_its_own and "record" in document:  # only checkpoints of version 0.2.0 have this entry
                    self._record.resume(document["record"])
                for loader, samples in document["pass_samples"].items() if is_its_own else ():
                    if int(loader) in progress.samples_before:
                        progress.samples_before[int(loader)] = progress.samples - samples

            self._catching_up.restore_later(take)
        self._catching_up.resumed = None
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.refresh()
        progress.catch_up()
        progress.start_clock()

    def enter_step(self, gradients: BatchGradients, place: tuple[int, int]) -> None:
        """With ``--batches-per-step``, copies the other workers' current script state to a restarted worker before its
        first step. The state that it copied when it joined may be a step or an epoch older. ``place``: the step's
        position in the data, as (ID of the epoch, count within the epoch).
        """
        if not self.is_new_to_steps:
            return
        while True:  # repeats if the answer came from another new worker, whose own state is out of date
            with self._lock:
                self._state_transfer.announce_request()
            gradients.await_others()
            told = self._state_transfer.request_state()
            if told is None or not told[0]["is_behind"]:
                break
        told = told or self._of_checkpoint()
        if not self._record.follow_run(place, None if told is None else partial(self._state_transfer.load_state, told)):
            gradients.tell_once("schedule", determinism_errors.schedule_unknown())
        gradients.take_last_buffers()
        self.is_new_to_steps, self._is_asked = False, True
        self.answer()

    def _of_checkpoint(self) -> Own | None:
        """Returns the script state saved in the checkpoint from which the run was resumed. Returns None if there is no
        such checkpoint, or the run has taken a step since.
        """
        path = self._context.resume
        if path is None or self._run_state.checkpoint:
            return None
        resumed = ResumeState(path, self._context.job.pace)
        is_newest = resumed.state["step"] == self._progress.step_number
        return resumed.own(self._rank, self._dist_optimizers) if is_newest else None

    # --- leaving ---

    def depart(self) -> None:
        """Makes this worker leave the run, as ``paceline scale`` has asked. Raises Leave if other workers remain;
        otherwise this worker keeps running. Call it between two steps."""
        run_state = self._run_state
        staying = (run_state.gone[w] != LEFT and not run_state.leaving[w] for w in range(run_state.width))
        if not self._catching_up.joined or not any(staying):
            return
        self._periods.close_period()
        self._progress.close_row()
        self._progress.send_metrics()
        self._saving.at_step_boundary()
        self._ending.depart()
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.prepare_to_leave()
        with self._lock:
            self._settling.leave(self._rank, begun=True)
        self._context.notify()
        raise Leave


def _is_free(ask: Callable[[], object]) -> bool:
    return not isinstance(ask(), Waiting)
