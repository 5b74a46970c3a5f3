"""Decides when training ends, and what a worker does afterwards.

In synchronous modes, all workers apply the stop rules (``protocol/stopping.py``) after the same step, to the same
numbers. In asynchronous modes, the worker that takes a step applies the rules for all workers, under the run's lock.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol

from paceline.core.checkpoint.worker_checkpointer import WorkerCheckpointer
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.synchronizer import SAVE, STOP, StepResult
from paceline.core.process.context import Context
from paceline.core.process.script_signals import call_handler
from paceline.core.steps.worker_progress import Progress
from paceline.protocol import messages
from paceline.protocol.stopping import CHECK_ROUNDS, Stopping
from paceline.protocol.update_log import Entry

# A script that keeps calling step() after training has ended is stopped once it exceeds both limits: calls, seconds.
_IDLE_STEPS, _IDLE_S = 1000, 10.0
_TRAINING, _DONE, _INTERRUPTED = 0, 1, 2  # a worker's status: still training, finished, or stopped by Ctrl-C
_GOES_ON = (
    "paceline: training has ended. The rest of the script's loop gets one batch per epoch and trains nothing. "
    "To end the loop: if run.finished: break\n"
)


class Leave(SystemExit):
    """Ends the script of a worker that was asked to leave, between two steps. ``finally`` and exit functions run."""


class FinalFile(Protocol):
    """Interface to the file in which the trained weights are saved at the end of a run (``--save-weights``).

    ``FinalWeightsFile`` in ``run/weight_files.py`` implements and documents the methods.
    """

    def keep_buffers(self) -> None: ...

    def named(self, shared: Any) -> Any: ...

    def save_weights(self, newest: Any) -> None: ...


class TrainingTermination:
    def __init__(
        self, context: Context, dist_optimizers: Sequence[DistOptimizer], progress: Progress, saving: WorkerCheckpointer
    ) -> None:
        job = context.job
        self._run_state, self._channel, self._lock, self._rank = (
            context.run_state,
            context.channel,
            context.lock,
            context.rank,
        )
        self._dist_optimizers, self._progress, self._saving, self._pace = dist_optimizers, progress, saving, job.pace
        self._stopping = Stopping(job.steps, job.epochs, job.until_loss, job.patience)
        self._ended = _DONE if job.steps == 0 else _TRAINING
        self.departed = False  # True if this worker has left the run before the others
        self._owes_interrupt = False  # True if Ctrl-C was pressed and KeyboardInterrupt is not raised yet
        self._ended_s, self._idle_steps = 0.0, 0
        self._ended_in = 0  # number of the batch during which training ended; 0 if there is none
        self._steps_together = job.pace.averages_gradients and context.pushing is None
        self._came_late = False  # True if training was over before this worker's last step was applied
        # Saves the trained weights at the end; None without ``--save-weights``.
        self.final_file: FinalFile | None = None

    @property
    def over(self) -> bool:
        return self._ended != _TRAINING

    @property
    def is_interrupted(self) -> bool:
        return self._ended == _INTERRUPTED

    @property
    def has_raised_interrupt(self) -> bool:
        return self.is_interrupted and not self._owes_interrupt

    def may_follow(self, index: int) -> bool:
        """True if optimizer ``index`` may still step although training has just ended.

        This lets a GAN finish its batch: another optimizer's step ended training on the current batch, and this
        optimizer has not stepped since. Always False with workers on several machines.
        """
        in_batch = 0 < self._ended_in == self._progress.batches
        return in_batch and self._steps_together and self._progress.lead.is_to_follow(index)

    @property
    def holds(self) -> bool:
        """True after the end of training, when schedulers must not step any more. The scheduler step that follows the
        last real optimizer step is still allowed."""
        return self._idle_steps > 0 or self._came_late

    # --- synchronous modes: ``--pace sync`` and ``local`` ---

    def after_round(self, round_: StepResult) -> None:
        """Ends training, or requests a checkpoint, if that is due after this synchronous step."""
        progress, number, contributors = self._progress, round_.number, round_.contributors
        rounds, in_run = progress.lead.exchange.step_synchronizer, progress.lead.to_global_step(number)
        assert rounds is not None
        every, before = 1, progress.step_number - 1
        if self._pace.averages_parameters:
            every, before = self._pace.local_steps, progress.steps
            progress.steps = rounds.count_steps(number, contributors, progress.steps)
        lowest = contributors[0] == self._rank
        then = rounds.then(number, contributors)
        if then == STOP:
            self._saving.want(in_run, progress.step_number, shares=lowest)
            self.end_training(messages.INTERRUPTED, _INTERRUPTED)
            self._owes_interrupt = True
            return
        self._saving.after(in_run, before, progress.step_number, shares=lowest, is_asked=then == SAVE)
        reason = self._stopping.after_round(progress.steps if self._pace.averages_parameters else in_run)
        look = reason is None and self._stopping.needs_loss and in_run % max(1, CHECK_ROUNDS // every) == 0
        # Check the loss only if every worker took part in this step. A worker that has no data or has just joined would
        # miss the check, and then disagree with the others.
        if look and all(
            w in contributors or self._run_state.gone[w] or not rounds.counts(w, number)
            for w in range(self._run_state.width)
        ):
            total, samples = rounds.losses(number, contributors)
            progress.look = (0.0, 0.0)
            reason = self._look_once(in_run, total, samples)
        if reason is not None:
            self.end_training(reason)

    def after_local_step(self) -> str | None:
        """Returns the reason to end training now, or None."""
        return self._stopping.after_round(self._progress.step_number)

    def stop_if_done(self) -> None:
        """Ends training if a resumed run had taken all steps already."""
        reason = self._stopping.after_round(self._progress.step_number)
        if reason is not None:
            self.end_training(reason)

    def after_pass(self, number: int, loss: float, samples: float) -> None:
        """Ends training after epoch ``number`` if a stop rule says so. ``loss`` and ``samples``: sums over all workers
        since the last check."""
        reason = self._stopping.after_pass(number)
        if self._stopping.needs_loss and samples:
            self._progress.look = (0.0, 0.0)
            found = self._look_once(self._progress.number, loss, samples)
            reason = found if found is not None else reason
        if reason is not None:
            self.end_training(reason)

    def _look_once(self, number: int, loss: float, samples: float) -> str | None:
        """Applies the loss-based stop rules once for all workers; workers that come later read the stored result.

        Returns the reason to end training, None to continue, or "" to end without reporting a reason again.
        """
        stop_stats = self._run_state.stop_stats
        at = self._progress.passes << 32 | number
        with self._lock:
            if stop_stats.looked < at:
                stop_stats.looked = at
                reason = self._look(loss / samples) if samples else None
                stop_stats.found = float(reason is not None)
                return reason
            return "" if stop_stats.found else None

    # --- asynchronous modes: one worker calls these for all, under the run's lock ---

    def account(self, entry: Entry) -> None:
        """Adds up the losses, steps and samples of an asynchronous step. Ends training, or requests a checkpoint, if
        that is due."""
        stop_stats, progress, a_step = self._run_state.stop_stats, self._progress, self._progress.pushes_a_step
        version = progress.lead.to_global_step(entry.version)
        for loss, samples, steps in progress.lead.exchange.memory.losses(entry.members):
            stop_stats.loss_sum += loss
            stop_stats.samples += samples
            stop_stats.steps += steps
        for member in entry.members:
            self._run_state.trained_samples[member] += self._run_state.sent_samples[member]
        reason = self._stopping.after_round(version if self._pace.quorum else int(stop_stats.steps) // progress.workers)
        step = version // a_step
        is_asked = self._saving.is_timed and progress.lead.exchange.memory.requests(entry.members) == SAVE
        if is_asked or version % a_step == 0:
            self._saving.after(version, step - 1, step, shares=True, is_asked=is_asked)
        if reason is None and version % (CHECK_ROUNDS * a_step) == 0:
            reason = self._take_look()
        self._end_for_all(reason)

    def decide(self, loader: int, number: int) -> None:
        """Decides once for all workers whether training ends after epoch ``number`` of this data loader."""
        run_state = self._run_state
        if run_state.decided[loader] >= number:
            return
        run_state.decided[loader] = number
        looks = [
            run_state.epoch_stats(loader, number, w)
            for w in range(run_state.width)
            if run_state.passes(loader)[w] >= number
        ]
        if not sum(look[2] for look in looks) or max(run_state.ended):
            return
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.synchronizer.align_clocks()
        run_state.stop_stats.loss_sum += sum(look[0] for look in looks)
        run_state.stop_stats.samples += sum(look[1] for look in looks)
        reason = self._stopping.after_pass(self._progress.epoch_of(loader, number))
        self._end_for_all(self._take_look() or reason)

    def _take_look(self) -> str | None:
        stop_stats = self._run_state.stop_stats
        if not self._stopping.needs_loss or not stop_stats.samples:
            return None
        reason = self._look(stop_stats.loss_sum / stop_stats.samples)
        stop_stats.loss_sum = stop_stats.samples = 0.0
        return reason

    def _look(self, loss: float) -> str | None:
        stop_stats, stopping = self._run_state.stop_stats, self._stopping
        stopping.best, stopping.looks_without_gain = stop_stats.best, int(stop_stats.looks_without_gain)
        reason = stopping.look(loss)
        stop_stats.best, stop_stats.looks_without_gain = stopping.best, stopping.looks_without_gain
        return reason

    def _end_for_all(self, reason: str | None) -> None:
        if reason is not None:
            self._run_state.ended[self._rank] = _DONE
            self._channel.send(messages.Ended(reason))
            self._run_state.wake_all()

    # --- ending training on this worker ---

    def depart(self) -> None:
        """Ends training for this worker only, because it leaves the run."""
        self.departed, self._ended, self._ended_s = True, _DONE, time.monotonic()

    @property
    def others(self) -> int:
        """The highest end status of any worker: _INTERRUPTED (Ctrl-C), _DONE, or 0 if all still train."""
        return max(self._run_state.ended)

    def follow(self, *, interrupt: bool = False) -> None:
        """In asynchronous modes, ends training if another worker has. After Ctrl-C, raises KeyboardInterrupt."""
        ended = self.others or (_INTERRUPTED if interrupt and self._run_state.interrupt else _TRAINING)
        if ended and not self.over:
            self._came_late = interrupt and not self._progress.row.stepped
            self.stop_if_interrupted(ended)
            self.end_training("", ended)
            for dist_optimizer in self._dist_optimizers:
                dist_optimizer.refresh()  # copies the final parameters

    def follow_parked(self, ended: int) -> None:
        """In synchronous modes, ends training if other workers ended it while this one waited at an epoch's end."""
        if ended and not self.over:
            self.end_training(self._stopping.after_round(self._progress.step_number) or "", ended)

    def stop_if_interrupted(self, ended: int) -> None:
        """After Ctrl-C: copies the last parameters, saves this worker's part of a checkpoint, and raises
        KeyboardInterrupt."""
        if ended != _INTERRUPTED:
            return
        if self._dist_optimizers:
            number = self._progress.number
            with self._lock:
                shares = not any(ended == _INTERRUPTED for ended in self._run_state.ended)
                self._run_state.ended[self._rank] = _INTERRUPTED
            if not self._progress.in_rounds:
                for dist_optimizer in self._dist_optimizers:
                    dist_optimizer.refresh()
            if shares or self._progress.in_rounds:
                self._saving.want(number, self._progress.step_number, shares=shares)
        self.end_training(messages.INTERRUPTED, _INTERRUPTED)
        self._owes_interrupt = True
        self.raise_if_interrupted()

    def raise_if_interrupted(self) -> None:
        """After Ctrl-C, calls the script's own signal handler and raises KeyboardInterrupt, once. Call it between two
        steps."""
        if self._owes_interrupt:
            self._saving.at_step_boundary()
            self._owes_interrupt = False
            with suppress(SystemExit):  # ignores the exit code of the script's handler: the run sets its own
                call_handler(self._run_state.interrupted_by)
            raise KeyboardInterrupt

    def idle(self) -> None:
        """Handles an ``optimizer.step()`` that comes after the end of training and has no effect.

        Ends the script if it keeps looping for too long, or if the user presses Ctrl-C.
        """
        if self._run_state.interrupt and not self.is_interrupted:
            self.stop_if_interrupted(_INTERRUPTED)
        if self._idle_steps == 0 and self._rank == 0:
            sys.stderr.write(_GOES_ON)
            sys.stderr.flush()
        self._idle_steps += 1
        self._progress.last_idle_step_batch = self._progress.batches
        if self._idle_steps > _IDLE_STEPS and time.monotonic() - self._ended_s > _IDLE_S:
            raise SystemExit(0)

    def end_training(self, reason: str, how: int = _DONE) -> None:
        """Ends training for this worker. ``reason``: reported to the launcher if not empty."""
        if not self.over:
            if self.final_file is not None:
                self.final_file.keep_buffers()
            self._ended_in = self._progress.batches
        self._ended, self._ended_s = how, time.monotonic()
        self._run_state.ended[self._rank] = how
        if reason:  # if this worker does not know the reason, another worker reports it
            self._channel.send(messages.Ended(reason))
