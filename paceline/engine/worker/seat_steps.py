"""Runs one worker's side of each optimizer step. docs/design/a-step.md walks through a step."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from paceline.data.part import Part
from paceline.engine.advice.left_out import LeftOut
from paceline.engine.advice.loss_watch import LossWatch
from paceline.engine.checkpoint.keeping import Keeper
from paceline.engine.epochs import position
from paceline.engine.epochs.batch_gradients import BatchGradients
from paceline.engine.epochs.membership import Membership
from paceline.engine.epochs.parking import Parking
from paceline.engine.epochs.passes import Passes
from paceline.engine.epochs.worker_parts import Parts
from paceline.engine.exchange.meeting import GO_ON, SAVE, STOP, Push, Round
from paceline.engine.exchange.shards import VOID
from paceline.engine.process.context import Context
from paceline.engine.steps.collectives import Collectives
from paceline.engine.steps.gradient_strikes import Strikes
from paceline.engine.steps.metrics import GRADIENT
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.batch_claims import Turn
from paceline.protocol.rounds import IN_QUORUM, NOT_PARKED

if TYPE_CHECKING:
    from paceline.engine.worker.record_trace import Recording


class SeatSteps(Parts):
    """The optimizer-step methods of ``LocalSeat``, a worker's connection to the run through shared memory."""

    def __init__(self, context: Context, keeper: Keeper, collectives: Collectives) -> None:
        super().__init__(
            context,
            keeper,
            collectives,
            after_meeting=self._after_meeting,
            position=self._position,
            own_state=lambda: self.passes.own(),
        )
        self.rank, self.job, self.directory = context.rank, context.job, context.directory
        self._board, self._channel, self._pace = context.board, context.channel, context.job.pace
        self.keeper = self.saving.keeper
        self._parking = Parking(self)
        self._membership = Membership(self, self._parking)
        self.passes = Passes(self, self._parking, self._membership)
        self.loop_calls = self.decided = self.passes
        self.variable_calls = self.stored_variables
        self.sizes = self.passes.balance
        self.part = replace(Part.of_worker(context.job, context.rank, context.trained), sizes=self.sizes)
        self._board.on_alarm = self._membership.hear
        # Warns of objects that were not wrapped; None if the script runs in another process.
        self.left_out: LeftOut | None = None
        self._strikes = Strikes(context)
        self._losses, self._epoch_losses = LossWatch(context, most=16), LossWatch(context, most=3)
        self._samples_at_step = 0  # number of samples read before the last optimizer step
        # True in the first step after joining mid-run, in which this worker's gradient counts as 0 samples.
        self._has_just_joined = False
        self.averaged: dict[int, float] = {}  # rank -> how much its gradient counted in the last average
        self.recording: Recording | None = None
        if self.job.profile:
            from paceline.engine.worker.record_trace import Recording  # imported late, since it loads torch's profiler

            self.recording = Recording(context)

    @property
    def step_number(self) -> int:
        return self.progress.step_number

    @property
    def num_workers(self) -> int:
        return self._board.wanted

    @property
    def is_first(self) -> bool:
        return all(self._board.given_up[worker] for worker in range(self.rank))

    @property
    def is_behind(self) -> bool:
        return self.catching_up.is_repeating

    @property
    def has_joined(self) -> bool:
        return self.catching_up.joined

    @property
    def over(self) -> bool:
        return self.ending.over

    @property
    def holds(self) -> bool:
        return self.ending.holds

    def step_optimizer(self, index: int, *, void: bool) -> bool:
        exchange, progress = self.exchanges[index], self.progress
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
            self._board.parked[self.rank] = IN_QUORUM + index
        # ``exchange.push_and_pull`` sends the gradient, waits for other workers as ``--pace`` says, and copies the new
        # parameters. Returns None after a local step, which sends nothing.
        round_ = exchange.push_and_pull(push)
        if self._pace.quorum:
            self._board.parked[self.rank] = NOT_PARKED
        self.averaged = {self.rank: 1.0} if not void and exchange.was_finite else {}
        if round_ is not None and (rounds := exchange.in_rounds) is not None:
            self.averaged = rounds.weights(round_.number, round_.contributors)
        self._after_step(index, round_, push, leads=leads, void=void)
        if leads and self.recording is not None:
            self.recording.profile_step(is_last=self.over)
        if gradients is not None:
            progress.row.round_samples = gradients.end_batches()
            return True
        return self.rank in self.averaged and (round_ is None or round_.counted)

    def claim_batch(self, count: int, reads_ahead: bool) -> Turn:
        return self.passes.claim(count, reads_ahead)

    def store_batch(self, *, void: bool) -> Turn | None:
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

    def leave_step(self) -> None:
        self._gradients.withdraw()

    @property
    def _gradients(self) -> BatchGradients:
        if self.batch_gradients is None or not self.exchanges:
            raise ConfigError(f"worker {self.rank} named a batch of a step, which needs --batches-per-step")
        return self.batch_gradients

    def may_step(self, index: int) -> bool:
        ending = self.ending
        self._has_just_joined = not self.catching_up.joined and self.catching_up.resumed is None
        self.passes.tell_left()
        self.progress.end_batch()
        if ending.over and not ending.may_follow(index):
            ending.raise_if_interrupted()
            ending.idle()
            return False
        if not self.counts():
            return False
        if not self.passes.count:
            # Save a due checkpoint and let workers join or leave. With loaders, this runs before each batch instead.
            self.passes.border()
        if not self.progress.in_rounds and self._board.interrupt:
            ending.follow(interrupt=True)
        return True

    def _make_push(self, index: int, *, leads: bool, void: bool) -> Push:
        """Returns what this worker sends with its gradient, such as its number of samples and its loss."""
        progress, weight = self.progress, self._weight(index)
        progress.weights.restart_count(index)
        if leads:
            # Samples count in the metrics even if the script discarded their gradients. Without loaders, the count is
            # 0.
            progress.row.samples += progress.samples - self._samples_at_step if self.passes.count else 0
            self._samples_at_step = progress.samples
            progress.row.steps += 1
            self._board.sent_samples[self.rank] = int(progress.row.samples)
        progress.begin_step()
        then = STOP if self._board.interrupt else SAVE if leads and self.saving.is_late else GO_ON
        return Push(VOID if void else weight, progress.look, then, 1, self.passes.where())

    def _weight(self, index: int) -> float:
        """Returns from how many samples the gradient of this step was computed."""
        return float(self.progress.weights.samples_of(index)) if self.passes.count else 1.0

    def _after_step(self, index: int, round_: Round | None, push: Push, *, leads: bool, void: bool) -> None:
        """Called after each optimizer step: checks for NaN gradients, a due checkpoint, and the end of training."""
        ending, progress = self.ending, self.progress
        if push.then == SAVE and round_ is not None and round_.counted:
            self.saving.was_asked_for()
        if not void:
            self._strikes.check_gradient(index, self.exchanges[index], self.step_number)
            self._losses.check()
        progress.end_step(round_)
        if self.sizes is not None and leads and not void:
            self.sizes.measure_step(push.place, progress.computed_s, int(progress.row.samples))
        self._tell_left_out()
        if round_ is not None:
            self._after_meeting(index, round_)
        else:
            self.passes.tell_trained()
            reason = ending.after_local_step() if leads and self._pace.averages_parameters else None
            if reason is not None:
                self.periods.close_period()
                if not ending.over:
                    ending.end_training(reason)
        progress.flush_now_and_then()

    def _after_meeting(self, index: int, round_: Round) -> None:
        """Counts a step taken with the other workers. Ends training if this was the last step."""
        progress, leads = self.progress, self.progress.lead.leads(index)
        if not round_.over:
            self.passes.judge(counted=round_.counted)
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
            if self._board.owes:
                self._membership.hear()
            self.ending.after_round(round_)
            if not self.passes.count:  # with loaders, KeyboardInterrupt is raised at the next batch instead
                self.ending.raise_if_interrupted()

    def norm(self, index: int, chosen: bytes, order: float) -> float:
        self.passes.tell_left()
        if not self.counts():
            return 1.0
        exchange = self.exchanges[index]
        norm = exchange.reduce_norm(chosen, order, self._weight(index))
        if (rounds := exchange.in_rounds) is not None:
            self.averaged = rounds.measured
        return norm

    def counts(self) -> bool:
        """True if the script really trains, False while it replays finished epochs. Joins the run first if needed."""
        if self.catching_up.is_muted or self.catching_up.is_behind:
            return False
        return self.catching_up.joined or self._membership.join(self.passes.count)

    def dropped(self, index: int, in_hand: bool) -> None:
        self.passes.tell_left()
        self.progress.weights.dropped(index, in_hand=in_hand)

    def log(self, loss: float | None, values: dict[str, float]) -> None:
        progress = self.progress
        if self.catching_up.is_muted or not self.catching_up.joined:
            return
        self.passes.tell_left()
        if self.passes.is_between_epochs and not progress.row.stepped:
            progress.log_behind(loss, values if self.rank == 0 else {})
            if loss is not None:
                self._epoch_losses.record_loss(loss, self.step_number, progress.epoch)
            return
        if (self.over and not progress.row.stepped) or (progress.batch_stepped and progress.batch_dropped):
            return
        step = progress.row.key if progress.row.stepped else progress.step_number
        if loss is not None:
            progress.log_loss(loss)
            self._losses.record_loss(loss, step + (not progress.row.stepped), progress.epoch)
        if values and (self.rank == 0 or next(iter(values)).startswith(GRADIENT)):
            self._channel.send(messages.Logged(step, values))

    def tell(self, text: str, kind: str = "alarm") -> None:
        self._channel.send(messages.Alarm(text, kind))

    def computes(self, mark: int) -> None:
        if not self._board.deaths[self.rank]:
            self._channel.send(messages.Computes(mark, self.progress.batches > 0))

    def orders_rows(self, column: str, rows: int, order: int) -> None:
        self._channel.send(messages.Reads(0, order, column=column, rows=rows))

    def has_batch_norm(self) -> None:
        if self.sizes is not None:
            self.sizes.warn_of_batch_norm()

    def check_left_out(self) -> None:
        if not self.exchanges or (self.left_out is not None and self.left_out.is_due):
            self._tell_left_out()

    def _position(self) -> dict[str, Any]:
        """Returns, for a checkpoint, all workers' positions in their data and the run's step counts. Call it while
        holding the run's lock, between two steps of this worker."""
        self.settling.settle_places()
        told = position.tell(self.context, self.passes.sizes, self.leases, self._parking.trained_on, self.part)
        leading = self.progress.lead.tell(self.progress.pushes_a_step)
        return told | {"leading": leading, "hash_seed": os.environ.get("PYTHONHASHSEED")}

    def state_after(self, index: int, number: int) -> dict[str, Any]:
        """Returns the ``state.json`` of a checkpoint after synchronous step ``number`` of optimizer ``index``.

        Call it under the run's lock, after all workers have sent their gradients and before this one applies them.
        """
        lead, memory = self.progress.lead, self.exchanges[index].memory
        for worker in range(self._board.width):
            self.settling.settle_place(worker, memory.data_position(worker, number))
        state, counts = self._position(), [exchange.numbers() for exchange in self.exchanges]
        counts[index]["number"] = number
        if lead.leads(index):
            state["leading"] = index, lead.in_run(number), number
        return state | {"step": state["leading"][1], "exchanges": counts, "pace": str(self._pace)}

    def _tell_left_out(self, *, at_end: bool = False) -> None:
        """Warns the user about models, optimizers and loaders that the script has not wrapped."""
        if self.left_out is None or self.rank or not self.has_joined or self.num_workers == 1:
            return
        known, passes = (self.exchanges, self.passes.count, self.progress), self.passes
        is_stopped = self.over or bool(self._board.interrupt)
        for text in self.left_out.find_new(
            *known, at_end=at_end, is_stopped=is_stopped, read_by=passes.read_by, reading=passes.in_progress
        ):
            self._channel.send(messages.Alarm(text))
