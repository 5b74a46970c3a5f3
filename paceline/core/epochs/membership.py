"""Reacts to the death of other workers, and lets this worker join and leave a running job.

The first worker that notices a death cleans up after the dead worker (``reconciler.py``). A new worker copies the
schedulers and settings of another worker's script (``state_transfer.py``). See docs/design/faults.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

from paceline.core.checkpoint.checkpoint_tensors import ResumeCheckpoint, SavedWorkerState
from paceline.core.checkpoint.script_state import WITHOUT_KEPT_OBJECTS, WITHOUT_LOCAL_STATE, WITHOUT_SCHEDULE
from paceline.core.epochs.batch_gradients import BatchGradients
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.exchange.periods.open_periods import has_open_period, make_empty_changes
from paceline.core.exchange.synchronizer import Synchronizer
from paceline.core.restart.state_transfer import ScriptStateTransfer
from paceline.core.steps import determinism_errors
from paceline.core.steps.termination import WorkerExit
from paceline.errors import format_warning
from paceline.protocol import messages
from paceline.protocol.position import (
    NO_LOOP,
    POSITION_KEY,
    TRAINING_LOOP,
    TrainingPosition,
    infer_position,
    read_position,
)
from paceline.protocol.sync_steps import ALIVE, EXITED, Waiting, is_at_barrier


def _state_lost_warning(kinds: list[str]) -> str:
    return format_warning(
        f"the state of the {', '.join(kinds)} begins anew",
        why="no worker is left that has it: all were lost at the same time",
        fix="start again with --restarts 0: a death then ends the run, and paceline resume continues from a checkpoint",
    )


def _other_position_warning(kinds: list[str]) -> str:
    return format_warning(
        f"a restarted worker lacks this epoch's state of the {', '.join(kinds)}",
        why="no other worker is in this epoch's training loop, so it has the state from before or after that loop",
        fix="none is needed if these change little between epochs; the worker copies them again in the next epoch",
    )


class Membership:
    def __init__(self, components: WorkerComponents, epoch_barrier: EpochBarrier) -> None:
        self._components = components
        self._context = components.context
        self._run_state = self._context.run_state
        self._rank = self._context.rank
        self._dist_optimizers = components.dist_optimizers
        self._progress = components.progress
        self._fast_forward = components.fast_forward
        self._checkpointer = components.checkpointer
        self._epoch_barrier = epoch_barrier
        self._state_transfer = ScriptStateTransfer(
            self._context, components.dist_optimizers, components.checkpointer.script_state, components.progress
        )
        self._num_handled_wakeups = 0
        # With ``--batches-per-step``: True until a restarted worker has copied the other workers' script state
        # (schedulers, hyper-parameters) before its first step.
        self.has_stale_script_state = bool(
            self._context.job.batches_per_step and self._context.run_state.num_deaths[self._context.rank]
        )
        self._has_loaded_checkpoint_early = False  # True if its script objects were loaded before this worker joined
        self._checkpoint_state_ahead: SavedWorkerState | None = None  # from a position that the script has yet to reach
        self._may_have_state_requests = False  # True if joining workers may be waiting for this script's state

    def recover_and_serve_peers(self, poll: Callable[[], object] = lambda: None) -> None:
        """Cleans up after dead workers, and sends this script's state to joining workers. If this worker waits between
        two steps, also saves its part of a due checkpoint. ``poll``: returns Waiting while this worker must wait."""
        run_state = self._run_state
        joined = self._fast_forward.has_joined
        for dist_optimizer in self._dist_optimizers if joined else ():
            dist_optimizer.serve_parameter_requests()
        # In a resumed run, a worker counts as part of the run even before it has joined.
        in_run = joined or self._fast_forward.resume_checkpoint is not None
        if in_run:
            self._may_have_state_requests = True
            self.serve_state_requests(poll)
        if joined and is_at_barrier(run_state.wait_state[self._rank]):
            for dist_optimizer in self._dist_optimizers:
                dist_optimizer.unblock_peers_while_idle()
            self._checkpointer.save_if_due()
        with self._context.lock:
            if not in_run:
                self._components.reconciler.exclude_dead_workers()
                return
            changed = self._components.reconciler.clean_up_dead_workers()
        if changed:
            self._context.notify_waiters()
        # Wait until the dead workers' last steps are complete, then clean up after these workers.
        while run_state.is_recovery_pending and is_at_barrier(run_state.wait_state[self._rank]):
            for dist_optimizer in self._dist_optimizers:
                run_state.wait_until(
                    lambda synchronizer=dist_optimizer.synchronizer: (  # type: ignore[misc]
                        _is_wait_over(poll) or synchronizer.is_between_steps()
                    )
                )
            if _is_wait_over(poll):
                return  # stop waiting: the dead worker's last step may need this worker's gradient
            with self._context.lock:
                self._components.reconciler.clean_up_dead_workers()
            self._context.notify_waiters()

    def serve_new_state_requests(self) -> None:
        """Sends this script's state to joining workers that have asked for it, between two steps."""
        if self._run_state.num_wakeups != self._num_handled_wakeups:
            self._num_handled_wakeups = self._run_state.num_wakeups
            self._may_have_state_requests = True
        self.serve_state_requests()

    def serve_state_requests(self, poll: Callable[[], object] = lambda: None) -> None:
        """Sends this script's schedulers and hyper-parameters to joining workers that have asked for them.

        If this worker has itself received these values and not loaded them yet, it forwards the received values. If it
        has no up-to-date values, it answers in a later call. So it does if the request is for an epoch that it has
        yet to begin, unless it must wait (``poll``), perhaps for the joining worker.
        """
        if not self._may_have_state_requests:
            return
        resumed = self._fast_forward.resume_checkpoint
        saved_state = self._fast_forward.pending_script_state if self._fast_forward.is_restore_pending else None
        if resumed is not None:
            saved_state = resumed.worker_state(self._rank, self._dist_optimizers)
        if saved_state is None and self._state_transfer.is_before_requested_epoch and _is_wait_over(poll):
            self._run_state.repeat_wakeup()
        elif saved_state is not None or self._fast_forward.is_script_state_current:
            self._may_have_state_requests = False
            self._state_transfer.serve_requests(saved_state, is_stale=self.has_stale_script_state)

    # --- joining ---

    def join(self, *, next_loader: int | None = None) -> bool:
        """Joins the run: from now on, the other workers wait for this worker. Returns False if this worker must first
        replay epochs that the others have finished in the meantime.

        ``next_loader``: the loader over which a training epoch begins now.
        """
        run_state = self._run_state
        rank = self._rank
        fast_forward = self._fast_forward
        resumed = fast_forward.resume_checkpoint
        is_added = fast_forward.is_added_worker
        # If a dead worker had finished an epoch before the others, its replacement waits for them at the epoch's end.
        finished_loader = fast_forward.last_replayed_loader if resumed is None and not is_added else None
        while True:
            wakeups = run_state.num_wakeups
            with self._context.lock:
                self._components.reconciler.clean_up_dead_workers()
                if run_state.reconciled_deaths[rank] == run_state.num_deaths[rank]:
                    if is_added and not self._adopt_slowest_epoch_counts(next_loader):
                        return False
                    if finished_loader is not None:
                        run_state.participant_tracker.enter_barrier(
                            rank, self._epoch_barrier.barrier_wait_code(finished_loader)
                        )
                    if resumed is None:
                        self._state_transfer.announce_state_request()
                    run_state.participant_tracker.set_worker_state(rank, ALIVE)
                    break
            for dist_optimizer in self._dist_optimizers:  # wait until the dead worker's last step is complete
                # Stop waiting if another worker dies, since this worker may be the only one left to clean up after it.
                run_state.wait_until(partial(self._poll_dead_steps_done, dist_optimizer.synchronizer, wakeups))
        is_applied = self._run_has_script_param_changes()
        keeps_changes = (
            fast_forward.has_latest_parameters and fast_forward.last_replayed_loader is not None and not is_applied
        )
        fast_forward.has_joined = True
        self._components.collectives.has_joined_run = True
        fast_forward.needs_peer_script_state = resumed is None
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.synchronizer.catch_up_step_count()
            # Without a loader, a resumed worker joins in its first step, with a gradient of the checkpoint's weights.
            if self._components.loaders.num_wrapped or not fast_forward.is_resumed_without_loader:
                dist_optimizer.clear_gradients()
        self._context.notify_waiters()
        if is_added:
            self._context.channel.send(messages.ProcessJoined(self._progress.num_finished_epochs + 1))
        if finished_loader is not None:
            if self._components.loaders[finished_loader].is_training:
                self._progress.num_finished_epochs -= 1
            self._epoch_barrier.wait_at_epoch_end(finished_loader)
        for dist_optimizer in self._dist_optimizers if is_applied and fast_forward.has_latest_parameters else ():
            dist_optimizer.load_broadcaster.catch_up_load_count()
        if resumed is not None:
            if is_applied:
                fast_forward.discard_script_param_changes()
            self._restore_checkpoint(resumed)
            self._continue_periods(resumed)
            self._components.termination.stop_if_step_limit_reached()
            return True
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.join(keeps_changes=keeps_changes)
        job = self._context.job
        path = self._context.resume_checkpoint
        if path is not None and not run_state.requested_checkpoint_step and has_open_period(path, rank):
            self._continue_periods(ResumeCheckpoint(path, job.pace, job))
        if job.is_ddp_script and (periods := make_empty_changes(self._dist_optimizers, rank, job.pace)):
            self._checkpointer.script_state.continue_periods(periods, self._dist_optimizers)
        if run_state.is_recovery_pending:
            self.recover_and_serve_peers()
        self._progress.refresh_step_count()
        if self._progress.num_finished_epochs:
            self._epoch_barrier.average_buffers(
                [w for w in range(run_state.rank_limit) if run_state.worker_state[w] != EXITED]
            )
        # A replayed torchrun script needs the other workers' state only if each worker has its own local optimizer.
        if self._components.termination.global_end_status or (job.is_ddp_script and job.pace.averages_gradients):
            self._state_transfer.cancel_request()
        else:
            self._copy_peer_script_state(defer=next_loader is not None)
        fast_forward.needs_peer_script_state = False
        self.serve_state_requests()
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.await_slower_workers()
        self._progress.restart_compute_timer()
        self._components.termination.end_if_peers_ended()
        return True

    def _continue_periods(self, resumed: ResumeCheckpoint) -> None:
        self._run_state.num_undone_averages[0] = resumed.num_undone_averages
        if periods := resumed.open_periods(self._rank, self._dist_optimizers):
            self._checkpointer.script_state.continue_periods(periods, self._dist_optimizers)

    def _poll_dead_steps_done(self, synchronizer: Synchronizer, num_wakeups: int) -> object:
        return self._run_state.num_wakeups != num_wakeups or synchronizer.poll_dead_workers_steps_done()

    def _run_has_script_param_changes(self) -> bool:
        """True if the run's parameters may already include the changes that the script makes after the last finished
        epoch."""
        fast_forward = self._fast_forward
        job = self._context.job
        if fast_forward.resume_checkpoint is not None or job.assign == "lease" or job.batches_per_step:
            return fast_forward.had_started_next_epoch()
        with self._context.lock:
            self._components.reconciler.commit_all_data_positions()
        return fast_forward.had_stepped_in_next_epoch

    def _adopt_slowest_epoch_counts(self, next_loader: int | None) -> bool:
        """Sets this new worker's counts of finished epochs to those of the slowest worker. Returns False if this worker
        must first replay more finished epochs. Call it under the run's lock.
        """
        run_state = self._run_state
        rank = self._rank
        fast_forward = self._fast_forward
        if fast_forward.recount_epochs_to_replay(next_loader):
            return False
        peers = fast_forward.active_peer_ranks
        if not peers:  # all other workers have left the run, so there is nothing to join
            self._components.termination.mark_left_run()
            return False
        for loader in range(self._components.loaders.num_wrapped):
            epoch = fast_forward.min_finished_epochs(peers, loader)
            for stats in (
                run_state.epoch_loss_sums(loader, epoch, rank),
                run_state.epoch_loss_sums(loader, epoch + 1, rank),
            ):
                # clears the loss and steps of an earlier worker with this rank
                stats[0] = 0.0
                stats[1] = 0.0
                stats[2] = 0.0
            run_state.finished_epochs(loader)[rank] = epoch
        for buffers in self._epoch_barrier.buffer_averagers:
            buffers.discard_published_buffers()
        run_state.joining[rank] = 0
        run_state.num_joins += 1
        return True

    def refresh_script_state(self) -> None:
        """Copies another worker's schedulers again, since they have stepped while this new worker waited for
        a shard."""
        with self._context.lock:
            self._state_transfer.announce_state_request()
        self._copy_peer_script_state(defer=True)
        self._fast_forward.restore_if_pending()

    def _copy_peer_script_state(self, *, defer: bool) -> None:
        """Copies another worker's schedulers and hyper-parameters. Loads them now, or before the next batch if
        ``defer``."""
        counters = self._components.script_counters
        is_restored = self._checkpointer.script_state.is_saved_in_variable_snapshot or self._context.job.is_ddp_script
        state = self._state_transfer.request_and_await_state() or (None if is_restored else self._read_checkpoint())
        is_misplaced = state is not None and not self._is_at_position_of(state)
        self._state_transfer.has_provisional_state = is_misplaced
        # Before any worker has a record, the schedule of another position is better than that of the replay.
        omitted = WITHOUT_SCHEDULE if state is None or (is_misplaced and counters.can_restore_schedule) else {}
        if state is None and not is_restored:
            self._warn_of_objects(_state_lost_warning)
        elif state is not None and is_misplaced and self._progress.script_position.is_training:
            others = ["schedulers"] if state[0]["schedulers"] and not omitted else []
            self._warn_of_objects(_other_position_warning, others)
        load = None if state is None else partial(self._state_transfer.load_state, state, omitted)
        restore = partial(counters.restore, load, loads_schedule=not omitted)
        if not defer:
            restore()
            return
        self._fast_forward.defer_script_state_restore(restore, state)
        if state is None:
            self._fast_forward.restore_if_pending()  # and again after a dummy batch

    def copy_state_again_if_provisional(self) -> None:
        """Replaces a state from another position, before the next batch. Call it at the start of a training loop."""
        transfer = self._state_transfer
        is_due = transfer.has_provisional_state and self._progress.script_position.is_training
        if not is_due or self._components.termination.global_end_status:
            return
        with self._context.lock:
            transfer.announce_state_request()
        state = transfer.request_and_await_state() or self._read_checkpoint()
        self._may_have_state_requests = True
        transfer.has_provisional_state = state is not None and not self._is_at_position_of(state)
        if state is None or transfer.has_provisional_state:
            self._warn_of_objects(_other_position_warning)
        else:  # the numbers in ``run.keep`` are the worker's own
            self._fast_forward.defer_script_state_restore(partial(transfer.load_state, state, {"values": {}}), state)

    def _is_at_position_of(self, state: SavedWorkerState) -> bool:
        return read_position(state[0]) in (None, self._progress.script_position)

    def _warn_of_objects(self, describe: Callable[[list[str]], str], others: Sequence[str] = ()) -> None:
        if kinds := [*self._checkpointer.script_state.stateful_class_names(self._dist_optimizers), *others]:
            self._context.channel.send(messages.UserNotice(describe(kinds)))

    # --- a checkpoint's state is loaded at its position ---

    def enter_loop(self, position: TrainingPosition) -> None:
        self._progress.script_position = position
        if (state := self._checkpoint_state_ahead) is not None and self._is_at_position_of(state):
            self._checkpoint_state_ahead = None
            self._state_transfer.load_state(state, WITHOUT_LOCAL_STATE)
        if not position.is_training and self._fast_forward.resume_checkpoint is not None:
            self._load_checkpoint_early()

    def restore_state_after_last_replayed_epoch(self) -> None:
        """Loads what was saved in that epoch, so that the script itself repeats what it does between the epochs."""
        position = self._progress.script_position
        self._progress.script_position = TrainingPosition(self._progress.num_finished_epochs - 1, TRAINING_LOOP)
        self._load_checkpoint_early()
        self._components.script_counters.restore_schedulers_after_epoch()
        self._progress.script_position = position

    def _load_checkpoint_early(self) -> None:
        is_due = not (self._has_loaded_checkpoint_early or self._fast_forward.has_epochs_to_replay)
        if is_due and (state := self._read_checkpoint()) is not None and self._is_at_position_of(state):
            self._state_transfer.load_state(state)
            self._has_loaded_checkpoint_early = True

    def _read_checkpoint(self) -> SavedWorkerState | None:
        """Returns this worker's state in the checkpoint that the run has resumed, unless it has taken a step since."""
        checkpoint = self._fast_forward.resume_checkpoint
        if checkpoint is None:
            path = self._context.resume_checkpoint
            if path is None or self._run_state.requested_checkpoint_step:
                return None
            checkpoint = ResumeCheckpoint(path, self._context.job.pace)
            steps = [exchange["number"] for exchange in checkpoint.training_state["exchanges"]]
            if steps != [dist_optimizer.step for dist_optimizer in self._dist_optimizers]:
                return None
        if (state := checkpoint.worker_state(self._rank, self._dist_optimizers)) is None:
            return None
        return {POSITION_KEY: infer_position(checkpoint.training_state["loaders"])} | state[0], state[1], state[2]

    def _restore_checkpoint(self, resumed: ResumeCheckpoint) -> None:
        """Restores the parameters from a checkpoint now, and the script's state with the next batch."""
        saved_state = resumed.worker_state(self._rank, self._dist_optimizers)
        progress = self._progress
        if saved_state is not None:
            document, tensors, is_same_rank = saved_state
            if self._has_loaded_checkpoint_early:
                document = document | WITHOUT_SCHEDULE | WITHOUT_KEPT_OBJECTS
            elif (position := read_position(document)) and position.loop != NO_LOOP:
                self._checkpoint_state_ahead = None if position == progress.script_position else saved_state
            loss, samples = document["look"]
            # JSON has null for NaN and infinity.
            progress.loss_since_last_stop_check = (math.nan if loss is None else loss, samples)
            script_state = self._checkpointer.script_state
            if self._fast_forward.is_resumed_without_loader and script_state.is_script_on_this_host:
                script_state.load_local_states(document, tensors, self._dist_optimizers)  # no batch may ever follow

            def restore() -> None:
                # Restore the RNG state only if this rank has saved it: two workers must not draw the same random
                # numbers.
                self._checkpointer.script_state.load_state(
                    document, tensors, self._dist_optimizers, with_rng=is_same_rank
                )
                if is_same_rank and "record" in document:  # only checkpoints of version 0.2.0 have this entry
                    self._components.script_counters.load_legacy_record(document["record"])
                for loader, samples in document["pass_samples"].items() if is_same_rank else ():
                    self._components.loaders[int(loader)].samples_at_epoch_start = progress.num_samples - samples

            self._fast_forward.defer_script_state_restore(restore, saved_state)
        self._fast_forward.resume_checkpoint = None
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.refresh_parameters()
        progress.refresh_step_count()
        progress.restart_compute_timer()

    def sync_state_before_step(self, gradients: BatchGradients, position: tuple[int, int]) -> None:
        """With ``--batches-per-step``, copies the other workers' current script state to a restarted worker before its
        first step. The state that it copied when it joined may be a step or an epoch older. ``position``: the step's
        position in the data, as (ID of the epoch, count within the epoch).
        """
        if not self.has_stale_script_state:
            return
        while True:  # repeats if the answer came from another new worker, whose own state is out of date
            with self._context.lock:
                self._state_transfer.announce_state_request()
            gradients.wait_for_peers()
            peer_state = self._state_transfer.request_and_await_state()
            if peer_state is None or not peer_state[0]["is_behind"]:
                break
        state = peer_state or self._read_checkpoint()
        load = partial(self._state_transfer.load_state, state) if state and self._is_at_position_of(state) else None
        if not self._components.script_counters.advance_to_run_step(position, load):
            gradients.warn_once("schedule", determinism_errors.lr_schedule_lost_warning())
        gradients.load_latest_buffers()
        self.has_stale_script_state = False
        self._may_have_state_requests = True
        self.serve_state_requests()

    # --- leaving ---

    def leave_run(self) -> None:
        """Makes this worker leave the run, as ``paceline scale`` has asked. Raises WorkerExit if other workers remain;
        otherwise this worker keeps running. Call it between two steps."""
        run_state = self._run_state
        staying = (
            run_state.worker_state[w] != EXITED and not run_state.leaving[w] for w in range(run_state.rank_limit)
        )
        if not self._fast_forward.has_joined or not any(staying):
            return
        self._components.local_step_flusher.flush_local_steps()
        self._progress.queue_step_metrics()
        self._progress.send_metrics()
        self._checkpointer.save_if_due()
        self._components.termination.mark_left_run()
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.prepare_to_leave()
        with self._context.lock:
            self._components.reconciler.remove_worker(self._rank, include_read=True)
            self._progress.record_own_step()
        self._context.notify_waiters()
        raise WorkerExit


def _is_wait_over(poll: Callable[[], object]) -> bool:
    return not isinstance(poll(), Waiting)
