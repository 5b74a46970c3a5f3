"""Runs one worker's side of each optimizer step. docs/design/a-step.md walks through a step."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from paceline.core.advice.nonfinite_loss_check import NonfiniteLossCheck
from paceline.core.advice.unwrapped_check import UnwrappedCheck
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.data.data_shard import DataShard
from paceline.core.epochs.batch_gradients import BatchGradients
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.epoch_tracker import EpochTracker
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.exchange.shards import SKIP_GRADIENT_WEIGHT
from paceline.core.exchange.synchronizer import ACTION_CONTINUE, ACTION_SAVE, ACTION_STOP, PushMetadata, StepResult
from paceline.core.positions import data_position
from paceline.core.process.process_context import ProcessContext
from paceline.core.steps.collectives import Collectives
from paceline.core.steps.metrics import GRAD_NORM_METRIC_PREFIX
from paceline.core.steps.nonfinite_check import NonfiniteCounter
from paceline.core.steps.stop_points import MAX_STEPS_ON_BATCH
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.batch_outcome import BatchOutcome
from paceline.protocol.sync_steps import AWAITS_QUORUM, NOT_WAITING

if TYPE_CHECKING:
    from paceline.core.worker.profiler import StepProfiler


class RuntimeSteps(WorkerComponents):
    """The optimizer-step methods of ``LocalRuntime``, a worker's connection to the run through shared memory."""

    def __init__(self, context: ProcessContext, script_state: ScriptState, collectives: Collectives) -> None:
        super().__init__(
            context,
            script_state,
            collectives,
            after_sync=self._record_synced_step,
            get_position=self._data_position_state_dict,
            get_worker_state=lambda: self.epoch_tracker.state_dict(),
        )
        self.rank = context.rank
        self.job = context.job
        self.directory = context.directory
        self._run_state = context.run_state
        self._channel = context.channel
        self._pace = context.job.pace
        self.script_state = self.checkpointer.script_state
        self._epoch_barrier = EpochBarrier(self)
        self._membership = Membership(self, self._epoch_barrier)
        self.epoch_tracker = EpochTracker(self, self._epoch_barrier, self._membership)
        self.loop_calls = self.epoch_tracker
        self.loop_state = self.loop_calls
        self.variable_calls = self.stored_variables
        self.batch_balancer = self.epoch_tracker.batch_balancer
        self.data_shard = replace(
            DataShard.for_worker(context.job, context.rank, context.trained_batches),
            balanced_batch_sizes=self.batch_balancer,
        )
        self._run_state.on_wakeup = self._membership.recover_and_serve_peers
        # Warns of objects that were not wrapped; None if the script runs in another process.
        self.unwrapped_check: UnwrappedCheck | None = None
        self._nonfinite_counter = NonfiniteCounter(context)
        self._step_nonfinite_loss_check = NonfiniteLossCheck(context, warn_threshold=16)
        self._epoch_nonfinite_loss_check = NonfiniteLossCheck(context, warn_threshold=3)
        self._steps_on_batch = 0, 0, 0  # (batch number, steps on this batch, steps on the previous batch)
        self._batch_outcome = BatchOutcome()
        self._samples_at_last_step = 0  # number of samples read before the last optimizer step
        # True in the first step after joining mid-run, in which this worker's gradient counts as 0 samples.
        self._has_just_joined = False
        self.gradient_weight_by_rank: dict[int, float] = {}  # rank -> how much its gradient counted in the last average
        self.profiler: StepProfiler | None = None
        if self.job.profile:
            from paceline.core.worker.profiler import StepProfiler  # imported late, since it loads torch's profiler

            self.profiler = StepProfiler(context)

    @property
    def step_number(self) -> int:
        return self.progress.step_number

    @property
    def num_workers(self) -> int:
        return self._run_state.desired_workers

    @property
    def is_main(self) -> bool:
        return all(self._run_state.permanently_lost[worker] for worker in range(self.rank))

    @property
    def is_replaying(self) -> bool:
        return self.fast_forward.is_replaying

    @property
    def has_joined(self) -> bool:
        return self.fast_forward.has_joined

    @property
    def finished(self) -> bool:
        return self.termination.finished

    @property
    def schedulers_frozen(self) -> bool:
        return self.termination.schedulers_frozen

    def step_optimizer(self, index: int, *, skip_gradient: bool) -> bool:
        dist_optimizer = self.dist_optimizers[index]
        progress = self.progress
        progress.num_worker_steps += 1
        if is_primary := progress.primary_optimizer.register_step(index):
            progress.queue_step_metrics()
            progress.commit_pending_loss()
        push = self._make_push_metadata(index, is_primary=is_primary, skip_gradient=skip_gradient)
        if (gradients := self.batch_gradients) is not None:
            push = replace(push, weight=gradients.local_samples, clip_coef=gradients.clip_coef)
        elif self._has_just_joined and not skip_gradient:
            push = replace(push, weight=0.0)
        if self._pace.quorum:
            self._run_state.wait_state[self.rank] = AWAITS_QUORUM + index
            push = replace(push, is_batch_applied=self._batch_outcome.look_up(progress.num_batches_read, index))
        # ``dist_optimizer.push_and_pull`` sends the gradient, waits for other workers as ``--pace`` says, and copies
        # the new parameters. Returns None after a local step, which sends nothing.
        step_result = dist_optimizer.push_and_pull(push)
        if self._pace.quorum:
            self._run_state.wait_state[self.rank] = NOT_WAITING
            if step_result is not None and progress.num_batches_read:
                self._batch_outcome.record(progress.num_batches_read, index, is_applied=step_result.is_applied)
        if step_result is not None and (synchronizer := dist_optimizer.step_synchronizer) is not None:
            self.gradient_weight_by_rank = synchronizer.gradient_weight_by_rank(
                step_result.step, step_result.contributors
            )
        else:
            has_gradient = not skip_gradient and dist_optimizer.was_gradient_finite
            self.gradient_weight_by_rank = {self.rank: 1.0} if has_gradient else {}
        self._run_checks_after_step(index, step_result, push, is_primary=is_primary, skip_gradient=skip_gradient)
        if is_primary and self.profiler is not None:
            self.profiler.profile_step(is_last=self.finished)
        if gradients is not None:
            progress.step_metrics.global_samples = gradients.global_samples_after_step()
            return True
        return self.rank in self.gradient_weight_by_rank and (step_result is None or step_result.is_applied)

    def claim_batch(self, num_batches: int, prefetches: bool) -> BatchClaim:
        return self.epoch_tracker.claim_batch(num_batches, prefetches)

    def store_batch_gradient(self, *, skip_gradient: bool) -> BatchClaim | None:
        self.progress.end_batch()
        self.progress.record_compute_time()
        self.progress.restart_compute_timer()
        claim = self._required_batch_gradients.store_gradient(
            self.progress.current_batch_size, skip_gradient=skip_gradient
        )
        # A batch that was recomputed only to check another worker's gradient does not count its samples again.
        self._samples_at_last_step += (
            self.progress.current_batch_size * self._required_batch_gradients.was_audit_recompute
        )
        return claim

    def set_clip_coef(self, clip_coef: float) -> None:
        # The factor must be above 0, since 0 in shared memory means "not clipped".
        self._required_batch_gradients.clip_coef = max(clip_coef, sys.float_info.min)

    def release_batch_claim(self) -> None:
        self._required_batch_gradients.release_claim()

    @property
    def _required_batch_gradients(self) -> BatchGradients:
        if self.batch_gradients is None or not self.dist_optimizers:
            raise ConfigError(f"worker {self.rank} named a batch of a step, which needs --batches-per-step")
        return self.batch_gradients

    def may_finish_batch(self, index: int) -> bool:
        return self.termination.may_finish_batch_after_end(index)

    def may_step(self, index: int) -> bool:
        termination = self.termination
        self._has_just_joined = not self.fast_forward.has_joined and self.fast_forward.resume_checkpoint is None
        self.epoch_tracker.finish_loops_left_by_break()
        self.progress.end_batch()
        if termination.finished and not termination.may_finish_batch_after_end(index):
            termination.raise_if_interrupted()
            termination.warn_or_exit_on_step_after_end()
            return False
        if not self.join_run_unless_replaying():
            return False
        if not self.epoch_tracker.num_loaders:
            # Save a due checkpoint and let workers join or leave. With loaders, this runs before each batch instead.
            is_within_iteration = self.progress.primary_optimizer.has_yet_to_step_after_primary(index)
            self.epoch_tracker.on_step_boundary(should_save=not is_within_iteration)
        if not self.progress.is_synchronous and self._run_state.is_interrupted:
            termination.end_if_peers_ended(is_in_step=True)
        return True

    def _make_push_metadata(self, index: int, *, is_primary: bool, skip_gradient: bool) -> PushMetadata:
        """Returns what this worker sends with its gradient, such as its number of samples and its loss."""
        progress = self.progress
        weight = self._num_samples_in_gradient(index)
        progress.sample_counter.restart_count(index)
        if is_primary:
            # Samples count in the metrics even if the script discarded their gradients.
            progress.step_metrics.samples += (
                progress.num_samples - self._samples_at_last_step
                if self.epoch_tracker.num_loaders
                else progress.samples_without_loader
            )
            self._samples_at_last_step = progress.num_samples
            progress.step_metrics.steps += 1
            self._run_state.last_gradient_samples[self.rank] = int(progress.step_metrics.samples)
        progress.record_compute_time()
        has_more_steps_on_batch = is_primary and self._count_step_on_batch()
        next_action = (
            ACTION_STOP
            if self._run_state.is_interrupted and not has_more_steps_on_batch
            else ACTION_SAVE
            if is_primary and self.checkpointer.should_request_timed_save
            else ACTION_CONTINUE
        )
        return PushMetadata(
            SKIP_GRADIENT_WEIGHT if skip_gradient else weight,
            progress.loss_since_last_stop_check,
            next_action,
            1,
            self.epoch_tracker.data_position(),
        )

    def _count_step_on_batch(self) -> bool:
        """Counts a step on the current batch. Returns True if the previous batch had more steps, so that more are
        expected, as when a GAN's critic steps several times per batch."""
        batch, count, last_count = self._steps_on_batch
        if batch != self.progress.num_batches_read:
            batch = self.progress.num_batches_read
            last_count = count
            count = 0
        self._steps_on_batch = batch, count + 1, last_count
        return count + 1 < last_count <= MAX_STEPS_ON_BATCH

    def _num_samples_in_gradient(self, index: int) -> float:
        """Returns the number of samples behind this step's gradient."""
        return float(self.progress.sample_counter.samples_in_gradient(index)) if self.epoch_tracker.num_loaders else 1.0

    def _run_checks_after_step(
        self, index: int, step_result: StepResult | None, push: PushMetadata, *, is_primary: bool, skip_gradient: bool
    ) -> None:
        """Called after each optimizer step: checks for NaN gradients, a due checkpoint, and the end of training."""
        termination = self.termination
        progress = self.progress
        if push.action_after_step == ACTION_SAVE and step_result is not None and step_result.is_applied:
            self.checkpointer.restart_save_timer()
        if not skip_gradient:
            self._nonfinite_counter.check_gradient(index, self.dist_optimizers[index], self.step_number)
            self._step_nonfinite_loss_check.raise_if_diverged()
        progress.record_exchange_time(step_result)
        if self.batch_balancer is not None and is_primary and not skip_gradient:
            self.batch_balancer.measure_step_speed(
                push.data_position, progress.total_compute_s, int(progress.step_metrics.samples)
            )
        self._warn_of_unwrapped()
        if step_result is not None:
            self._record_synced_step(index, step_result)
        else:
            self.epoch_tracker.mark_loader_as_training()
            reason = termination.local_step_stop_reason() if self._pace.averages_parameters else None
            if reason is not None:
                self.local_step_flusher.flush_local_steps(index)
                if not termination.finished:
                    termination.end_training(reason)
        progress.send_metrics_if_due()

    def _record_synced_step(self, index: int, step_result: StepResult) -> None:
        """Counts a step taken with the other workers. Ends training if this was the last step."""
        progress = self.progress
        is_primary = self.progress.primary_optimizer.is_primary(index)
        if not step_result.is_finished:
            self.epoch_tracker.record_gradient_applied(applied=step_result.is_applied)
        if not step_result.is_applied and not is_primary:
            progress.step_metrics.dropped += not step_result.is_finished
        elif step_result.is_finished:
            progress.discard_step_metrics()
        elif not step_result.is_applied:
            progress.record_dropped_step()
        elif is_primary:
            progress.record_step_metrics(step_result, self.gradient_weight_by_rank.values())
        if not progress.is_synchronous:
            if is_primary:
                progress.loss_since_last_stop_check = (0.0, 0.0)
            self.termination.end_if_peers_ended(is_in_step=True)
        elif is_primary:
            if self._run_state.is_recovery_pending:
                self._membership.recover_and_serve_peers()
            self.termination.stop_or_save_after_sync_step(step_result)
            # With loaders, KeyboardInterrupt is raised at the next batch instead; else after the last optimizer's step.
            if not self.epoch_tracker.num_loaders and len(self.dist_optimizers) == 1:
                self.termination.raise_if_interrupted()

    def averaged_gradient_norm(self, index: int, param_mask: bytes, norm_type: float) -> float:
        self.epoch_tracker.finish_loops_left_by_break()
        if not self.join_run_unless_replaying():
            return 1.0
        dist_optimizer = self.dist_optimizers[index]
        norm = dist_optimizer.averaged_gradient_norm(param_mask, norm_type, self._num_samples_in_gradient(index))
        if (synchronizer := dist_optimizer.step_synchronizer) is not None:
            self.gradient_weight_by_rank = synchronizer.grad_weights_at_last_norm
        return norm

    def join_run_unless_replaying(self) -> bool:
        """True if the script really trains, False while it replays finished epochs. Joins the run first if needed."""
        if self.fast_forward.are_steps_ignored or self.fast_forward.has_epochs_to_replay:
            return False
        return self.fast_forward.has_joined or self._membership.join(self.epoch_tracker.num_loaders)

    def on_zero_grad(self, index: int, current_batch: bool) -> None:
        self.epoch_tracker.finish_loops_left_by_break()
        self.progress.sample_counter.discount_zeroed_samples(index, current_batch=current_batch)

    def log(self, loss: float | None, values: dict[str, float]) -> None:
        progress = self.progress
        if self.fast_forward.are_steps_ignored or not self.fast_forward.has_joined:
            return
        self.epoch_tracker.finish_loops_left_by_break()
        if self.epoch_tracker.is_between_epochs and not progress.step_metrics.stepped:
            progress.log_after_epoch(loss, values if self.rank == 0 else {})
            if loss is not None:
                self._epoch_nonfinite_loss_check.record_loss(loss, self.step_number, progress.epoch)
            return
        if (self.finished and not progress.step_metrics.stepped) or (
            progress.has_stepped_on_batch and progress.batch_dropped
        ):
            return
        step = progress.step_metrics.step if progress.step_metrics.stepped else progress.step_number
        if loss is not None:
            progress.log_loss(loss)
            self._step_nonfinite_loss_check.record_loss(
                loss, step + (not progress.step_metrics.stepped), progress.epoch
            )
        if values and (self.rank == 0 or next(iter(values)).startswith(GRAD_NORM_METRIC_PREFIX)):
            self._channel.send(messages.ValuesLogged(step, values))

    def show_notice(self, text: str, kind: str = "alarm") -> None:
        self._channel.send(messages.UserNotice(text, kind))

    def report_gradient_fingerprint(self, fingerprint: int) -> None:
        if not self._run_state.num_deaths[self.rank]:
            self._channel.send(messages.GradientFingerprint(fingerprint, self.progress.num_batches_read > 0))

    def report_row_order_hashes(self, column: str, row_set_hash: int, order_hash: int) -> None:
        self._channel.send(messages.DataFingerprint(0, order_hash, column=column, row_set_hash=row_set_hash))

    def report_batch_norm(self) -> None:
        if self.batch_balancer is not None:
            self.batch_balancer.warn_of_batch_norm()

    def warn_of_unwrapped_objects(self) -> None:
        if not self.dist_optimizers or (self.unwrapped_check is not None and self.unwrapped_check.is_check_due):
            self._warn_of_unwrapped()

    def _data_position_state_dict(self) -> dict[str, Any]:
        """Returns, for a checkpoint, all workers' positions in their data and the run's step counts. Call it while
        holding the run's lock, between two steps of this worker."""
        self.reconciler.commit_all_data_positions()
        data_state = data_position.data_state_dict(
            self.context,
            self.epoch_tracker.batch_size_by_loader,
            self.leases,
            self._epoch_barrier.training_loaders,
            self.data_shard,
        )
        step_counts = self.progress.primary_optimizer.step_counts_for_checkpoint(self.progress.pushes_per_step)
        if num_undone_averages := self._run_state.num_undone_averages[0]:
            data_state["undone_averages"] = num_undone_averages
        return data_state | {"leading": step_counts, "hash_seed": os.environ.get("PYTHONHASHSEED")}

    def checkpoint_state_after_step(self, index: int, step: int) -> dict[str, Any]:
        """Returns the ``state.json`` of a checkpoint after synchronous step ``step`` of optimizer ``index``.

        Call it under the run's lock, after all workers have sent their gradients and before this one applies them.
        """
        primary = self.progress.primary_optimizer
        memory = self.dist_optimizers[index].memory
        for worker in range(self._run_state.rank_limit):
            self.reconciler.commit_data_position(worker, memory.data_position(worker, step))
        state = self._data_position_state_dict()
        counts = [dist_optimizer.counters() for dist_optimizer in self.dist_optimizers]
        counts[index]["number"] = step
        if primary.is_primary(index):
            state["leading"] = index, primary.to_global_step(step), step
        return state | {"step": state["leading"][1], "exchanges": counts, "pace": str(self._pace)}

    def _warn_of_unwrapped(self, *, at_end: bool = False) -> None:
        """Warns the user about models, optimizers and loaders that the script has not wrapped."""
        if self.unwrapped_check is None or self.rank or not self.has_joined or self.num_workers == 1:
            return
        wrapped = (self.dist_optimizers, self.epoch_tracker.num_loaders, self.progress)
        epoch_tracker = self.epoch_tracker
        is_stopped = self.finished or bool(self._run_state.is_interrupted)
        for text in self.unwrapped_check.find_new_warnings(
            *wrapped,
            at_end=at_end,
            is_stopped=is_stopped,
            reader_thread_id=epoch_tracker.reader_thread_id,
            active_loaders=epoch_tracker.active_loaders,
        ):
            self._channel.send(messages.UserNotice(text))
