"""Runs one worker's side of each optimizer step. docs/design/a-step.md walks through a step."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from paceline.core.advice.nonfinite_loss_check import LossWatch
from paceline.core.advice.unwrapped_check import UnwrappedCheck
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.data.data_shard import DataShard
from paceline.core.epochs import data_position
from paceline.core.epochs.batch_gradients import BatchGradients
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.epoch_tracker import EpochTracker
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.exchange.shards import VOID
from paceline.core.exchange.synchronizer import GO_ON, SAVE, STOP, PushMetadata, StepResult
from paceline.core.process.context import Context
from paceline.core.steps.collectives import Collectives
from paceline.core.steps.metrics import GRADIENT
from paceline.core.steps.nonfinite_check import NonfiniteCounter
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.sync_steps import IN_QUORUM, NOT_PARKED

if TYPE_CHECKING:
    from paceline.core.worker.profiler import Recording


class RuntimeSteps(WorkerComponents):
    """The optimizer-step methods of ``LocalRuntime``, a worker's connection to the run through shared memory."""

    def __init__(self, context: Context, keeper: ScriptState, collectives: Collectives) -> None:
        super().__init__(
            context,
            keeper,
            collectives,
            after_synchronizer=self._after_synchronizer,
            position=self._position,
            own_state=lambda: self.passes.state_dict(),
        )
        self.rank, self.job, self.directory = context.rank, context.job, context.directory
        self._run_state, self._channel, self._pace = context.run_state, context.channel, context.job.pace
        self.keeper = self.saving.keeper
        self._parking = EpochBarrier(self)
        self._membership = Membership(self, self._parking)
        self.passes = EpochTracker(self, self._parking, self._membership)
        self.loop_calls = self.decided = self.passes
        self.variable_calls = self.stored_variables
        self.sizes = self.passes.balance
        self.data_shard = replace(DataShard.of_worker(context.job, context.rank, context.trained), sizes=self.sizes)
        self._run_state.on_alarm = self._membership.hear
        # Warns of objects that were not wrapped; None if the script runs in another process.
        self.left_out: UnwrappedCheck | None = None
        self._strikes = NonfiniteCounter(context)
        self._losses, self._epoch_losses = LossWatch(context, most=16), LossWatch(context, most=3)
        self._samples_at_step = 0  # number of samples read before the last optimizer step
        # True in the first step after joining mid-run, in which this worker's gradient counts as 0 samples.
        self._has_just_joined = False
        self.gradient_weights: dict[int, float] = {}  # rank -> how much its gradient counted in the last average
        self.recording: Recording | None = None
        if self.job.profile:
            from paceline.core.worker.profiler import Recording  # imported late, since it loads torch's profiler

            self.recording = Recording(context)

    @property
    def step_number(self) -> int:
        return self.progress.step_number

    @property
    def num_workers(self) -> int:
        return self._run_state.wanted

    @property
    def is_main(self) -> bool:
        return all(self._run_state.given_up[worker] for worker in range(self.rank))

    @property
    def is_replaying(self) -> bool:
        return self.catching_up.is_repeating

    @property
    def has_joined(self) -> bool:
        return self.catching_up.joined

    @property
    def finished(self) -> bool:
        return self.ending.over

    @property
    def schedulers_frozen(self) -> bool:
        return self.ending.holds

    def step_optimizer(self, index: int, *, void: bool) -> bool:
        dist_optimizer, progress = self.dist_optimizers[index], self.progress
        progress.own_steps += 1
        if leads := progress.lead.counts_step(index):
            progress.close_row()
            progress.take_in_losses()
        push = self._make_push(index, leads=leads, void=void)
        if (gradients := self.batch_gradients) is not None:
            push = replace(push, weight=gradients.own_samples, factor=gradients.factor)
        elif self._has_just_joined and not void:
            push = replace(push, weight=0.0)
        if self._pace.quorum:
            self._run_state.parked[self.rank] = IN_QUORUM + index
        # ``dist_optimizer.push_and_pull`` sends the gradient, waits for other workers as ``--pace`` says, and copies
        # the new parameters. Returns None after a local step, which sends nothing.
        round_ = dist_optimizer.push_and_pull(push)
        if self._pace.quorum:
            self._run_state.parked[self.rank] = NOT_PARKED
        self.gradient_weights = {self.rank: 1.0} if not void and dist_optimizer.was_finite else {}
        if round_ is not None and (rounds := dist_optimizer.step_synchronizer) is not None:
            self.gradient_weights = rounds.weights(round_.number, round_.contributors)
        self._after_step(index, round_, push, leads=leads, void=void)
        if leads and self.recording is not None:
            self.recording.profile_step(is_last=self.finished)
        if gradients is not None:
            progress.row.round_samples = gradients.end_batches()
            return True
        return self.rank in self.gradient_weights and (round_ is None or round_.counted)

    def claim_batch(self, count: int, reads_ahead: bool) -> BatchClaim:
        return self.passes.claim(count, reads_ahead)

    def store_batch(self, *, void: bool) -> BatchClaim | None:
        self.progress.end_batch()
        self.progress.begin_step()
        self.progress.start_clock()
        turn = self._gradients.store(self.progress.batch_samples, void=void)
        # A batch that was recomputed only to check another worker's gradient does not count its samples again.
        self._samples_at_step += self.progress.batch_samples * self._gradients.has_repeated
        return turn

    def scale_step(self, factor: float) -> None:
        # The factor must be above 0, since 0 in shared memory means "not clipped".
        self._gradients.factor = max(factor, sys.float_info.min)

    def release_claim(self) -> None:
        self._gradients.withdraw()

    @property
    def _gradients(self) -> BatchGradients:
        if self.batch_gradients is None or not self.dist_optimizers:
            raise ConfigError(f"worker {self.rank} named a batch of a step, which needs --batches-per-step")
        return self.batch_gradients

    def may_step(self, index: int) -> bool:
        ending = self.ending
        self._has_just_joined = not self.catching_up.joined and self.catching_up.resumed is None
        self.passes.finish_broken_loops()
        self.progress.end_batch()
        if ending.over and not ending.may_follow(index):
            ending.raise_if_interrupted()
            ending.idle()
            return False
        if not self.is_participating():
            return False
        if not self.passes.count:
            # Save a due checkpoint and let workers join or leave. With loaders, this runs before each batch instead.
            self.passes.on_step_boundary()
        if not self.progress.in_rounds and self._run_state.interrupt:
            ending.follow(interrupt=True)
        return True

    def _make_push(self, index: int, *, leads: bool, void: bool) -> PushMetadata:
        """Returns what this worker sends with its gradient, such as its number of samples and its loss."""
        progress, weight = self.progress, self._weight(index)
        progress.weights.restart_count(index)
        if leads:
            # Samples count in the metrics even if the script discarded their gradients. Without loaders, the count is
            # 0.
            progress.row.samples += progress.samples - self._samples_at_step if self.passes.count else 0
            self._samples_at_step = progress.samples
            progress.row.steps += 1
            self._run_state.sent_samples[self.rank] = int(progress.row.samples)
        progress.begin_step()
        then = STOP if self._run_state.interrupt else SAVE if leads and self.saving.is_late else GO_ON
        return PushMetadata(VOID if void else weight, progress.look, then, 1, self.passes.position())

    def _weight(self, index: int) -> float:
        """Returns from how many samples the gradient of this step was computed."""
        return float(self.progress.weights.samples_of(index)) if self.passes.count else 1.0

    def _after_step(
        self, index: int, round_: StepResult | None, push: PushMetadata, *, leads: bool, void: bool
    ) -> None:
        """Called after each optimizer step: checks for NaN gradients, a due checkpoint, and the end of training."""
        ending, progress = self.ending, self.progress
        if push.then == SAVE and round_ is not None and round_.counted:
            self.saving.was_asked_for()
        if not void:
            self._strikes.check_gradient(index, self.dist_optimizers[index], self.step_number)
            self._losses.check()
        progress.end_step(round_)
        if self.sizes is not None and leads and not void:
            self.sizes.measure_step(push.place, progress.computed_s, int(progress.row.samples))
        self._tell_left_out()
        if round_ is not None:
            self._after_synchronizer(index, round_)
        else:
            self.passes.tell_trained()
            reason = ending.after_local_step() if leads and self._pace.averages_parameters else None
            if reason is not None:
                self.periods.close_period()
                if not ending.over:
                    ending.end_training(reason)
        progress.flush_now_and_then()

    def _after_synchronizer(self, index: int, round_: StepResult) -> None:
        """Counts a step taken with the other workers. Ends training if this was the last step."""
        progress, leads = self.progress, self.progress.lead.leads(index)
        if not round_.over:
            self.passes.on_step_result(counted=round_.counted)
        if not round_.counted and not leads:
            progress.row.dropped += not round_.over
        elif round_.over:
            progress.forget_step()
        elif not round_.counted:
            progress.drop_step()
        elif leads:
            progress.count_step(round_)
        if not progress.in_rounds:
            if leads:
                progress.look = (0.0, 0.0)
            self.ending.follow(interrupt=True)
        elif leads:
            if self._run_state.owes:
                self._membership.hear()
            self.ending.after_round(round_)
            if not self.passes.count:  # with loaders, KeyboardInterrupt is raised at the next batch instead
                self.ending.raise_if_interrupted()

    def norm(self, index: int, chosen: bytes, order: float) -> float:
        self.passes.finish_broken_loops()
        if not self.is_participating():
            return 1.0
        dist_optimizer = self.dist_optimizers[index]
        norm = dist_optimizer.reduce_norm(chosen, order, self._weight(index))
        if (rounds := dist_optimizer.step_synchronizer) is not None:
            self.gradient_weights = rounds.measured
        return norm

    def is_participating(self) -> bool:
        """True if the script really trains, False while it replays finished epochs. Joins the run first if needed."""
        if self.catching_up.is_muted or self.catching_up.is_behind:
            return False
        return self.catching_up.joined or self._membership.join(self.passes.count)

    def on_zero_grad(self, index: int, current_batch: bool) -> None:
        self.passes.finish_broken_loops()
        self.progress.weights.dropped(index, current_batch=current_batch)

    def log(self, loss: float | None, values: dict[str, float]) -> None:
        progress = self.progress
        if self.catching_up.is_muted or not self.catching_up.joined:
            return
        self.passes.finish_broken_loops()
        if self.passes.is_between_epochs and not progress.row.stepped:
            progress.log_behind(loss, values if self.rank == 0 else {})
            if loss is not None:
                self._epoch_losses.record_loss(loss, self.step_number, progress.epoch)
            return
        if (self.finished and not progress.row.stepped) or (progress.batch_stepped and progress.batch_dropped):
            return
        step = progress.row.key if progress.row.stepped else progress.step_number
        if loss is not None:
            progress.log_loss(loss)
            self._losses.record_loss(loss, step + (not progress.row.stepped), progress.epoch)
        if values and (self.rank == 0 or next(iter(values)).startswith(GRADIENT)):
            self._channel.send(messages.Logged(step, values))

    def show_notice(self, text: str, kind: str = "alarm") -> None:
        self._channel.send(messages.UserNotice(text, kind))

    def report_gradient_fingerprint(self, mark: int) -> None:
        if not self._run_state.deaths[self.rank]:
            self._channel.send(messages.GradientFingerprint(mark, self.progress.batches > 0))

    def orders_rows(self, column: str, rows: int, order: int) -> None:
        self._channel.send(messages.DataFingerprint(0, order, column=column, rows=rows))

    def report_batch_norm(self) -> None:
        if self.sizes is not None:
            self.sizes.warn_of_batch_norm()

    def check_left_out(self) -> None:
        if not self.dist_optimizers or (self.left_out is not None and self.left_out.is_due):
            self._tell_left_out()

    def _position(self) -> dict[str, Any]:
        """Returns, for a checkpoint, all workers' positions in their data and the run's step counts. Call it while
        holding the run's lock, between two steps of this worker."""
        self.settling.settle_places()
        told = data_position.data_state_dict(
            self.context, self.passes.sizes, self.leases, self._parking.trained_on, self.data_shard
        )
        leading = self.progress.lead.step_counts(self.progress.pushes_a_step)
        return told | {"leading": leading, "hash_seed": os.environ.get("PYTHONHASHSEED")}

    def state_after(self, index: int, number: int) -> dict[str, Any]:
        """Returns the ``state.json`` of a checkpoint after synchronous step ``number`` of optimizer ``index``.

        Call it under the run's lock, after all workers have sent their gradients and before this one applies them.
        """
        lead, memory = self.progress.lead, self.dist_optimizers[index].memory
        for worker in range(self._run_state.width):
            self.settling.commit_position(worker, memory.data_position(worker, number))
        state, counts = self._position(), [dist_optimizer.counters() for dist_optimizer in self.dist_optimizers]
        counts[index]["number"] = number
        if lead.leads(index):
            state["leading"] = index, lead.to_global_step(number), number
        return state | {"step": state["leading"][1], "exchanges": counts, "pace": str(self._pace)}

    def _tell_left_out(self, *, at_end: bool = False) -> None:
        """Warns the user about models, optimizers and loaders that the script has not wrapped."""
        if self.left_out is None or self.rank or not self.has_joined or self.num_workers == 1:
            return
        known, passes = (self.dist_optimizers, self.passes.count, self.progress), self.passes
        is_stopped = self.finished or bool(self._run_state.interrupt)
        for text in self.left_out.find_new(
            *known, at_end=at_end, is_stopped=is_stopped, read_by=passes.read_by, reading=passes.in_progress
        ):
            self._channel.send(messages.UserNotice(text))
