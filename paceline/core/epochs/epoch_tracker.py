"""Begins and ends a worker's epochs over loaders, and finds out which of them were for training.

An epoch is one iteration over a loader, for training or for evaluation. All workers run the same script, so they reach
the ends of epochs in the same order. ``batch_tracker.py`` handles the batches of an epoch, ``epoch_barrier.py`` makes
workers wait for each other at its end, and ``membership.py`` lets workers join and leave. ``script_loops.py`` calls
this module.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence

from paceline.core.epochs.batch_tracker import BatchTracker
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.shared_evaluations import EvaluationLoop
from paceline.core.epochs.unsynced_epochs import MAX_EMPTY_EPOCHS, LoaderLoop
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.interpreter.stack_frames import current_loop_reads_items
from paceline.core.positions.data_position import make_epoch_id, num_trained_batches
from paceline.core.restart import reduce_history
from paceline.core.restart.epoch_hashes import EpochParameterHashes
from paceline.core.steps.call_site import script_call_site
from paceline.core.steps.worker_progress import ShardEvaluationRecord
from paceline.errors import ConfigError, format_warning
from paceline.protocol import messages
from paceline.protocol.sync_steps import UNSYNCED


class EpochTracker(BatchTracker):
    """Implements ``LoopCalls`` (``protocol/loop_calls.py``), whose docstrings explain the methods."""

    def __init__(self, components: WorkerComponents, epoch_barrier: EpochBarrier, membership: Membership) -> None:
        super().__init__(components, epoch_barrier, membership)
        job = components.context.job
        self._workers_have_equal_lengths = job.data != "own" and job.assign in ("round_robin", "lease")
        # Number of epochs that remain after the latest loop, as inferred from the script's ``for`` loop over epochs.
        self._num_remaining_epochs: int | None = None
        # Loops that the script has just left with ``break``: (loader, version counter of the gradients).
        self._loops_left_by_break: list[tuple[int, int]] = []
        # Loaders left with ``break`` whose end-of-epoch barrier is still ahead.
        self._loaders_with_pending_barrier: set[int] = set()
        # Loaders that the script left after one batch, as ``next(iter(loader))`` does -> (number of steps, version
        # counter of the gradients, samples read before the batch). The sample count is None inside another loop.
        self._peek_state_by_loader: dict[int, tuple[int, int, int | None]] = {}
        self._stored_variables = components.stored_variables
        self._collectives = components.collectives
        # Loader -> version counter of the gradients when its replay began.
        self._grad_version_at_replay_start: dict[int, int] = {}
        # On worker 0: loader -> the script's line of the last loop over it; "" if that loop ignores its batches.
        self._loop_call_sites: dict[int, str] = {}
        self._epoch_hashes = EpochParameterHashes(components.context.directory)
        self.has_iterated_loader = False  # True once the script has iterated over a wrapped loader
        self.reader_thread_id: int | None = None  # ID of the thread that began the last loop over a loader
        # Set if the script has loaded its own checkpoint of an earlier epoch. Holds (the loader of each epoch before
        # that checkpoint, bytes of ``run.sum`` results stored by then).
        self._script_checkpoint_position: tuple[list[int], int] | None = None
        self._has_loaded_optimizer_state = False  # True if the restarted script has loaded a state into its optimizer
        self.skipped_sum_history_bytes = 0  # bytes of ``run.sum`` results from epochs that the script has skipped

    def on_step_boundary(self, should_save: bool = True) -> None:
        """Between two optimizer steps, saves a due checkpoint (if ``should_save``), and lets workers join and leave."""
        self.finish_loops_left_by_break()
        if should_save:
            self._checkpointer.save_if_due()
        self._membership.serve_new_state_requests()
        # A worker may leave within an epoch only if it has no fixed shard, so that other workers can take its batches.
        may_leave = self._leases_by_loader or not self.num_loaders or self._batches_per_step_loader is not None
        is_leaving = self._run_state.leaving[self._rank] and not self._termination.finished
        if is_leaving and may_leave and not any(map(self.is_read_by_shard, self._loaders_with_unfinished_shard)):
            self._membership.leave_run()

    @property
    def finished(self) -> bool:
        return self._termination.finished

    @property
    def is_checkpoint_due(self) -> bool:
        return self._checkpointer.is_due

    @property
    def needs_restore(self) -> bool:
        return self._fast_forward.is_restore_pending

    # --- an epoch begins ---

    def skip_to_script_checkpoint(self, fingerprint: int = 0, *, has_optimizer_state: bool = False) -> None:
        """Called when a restarted script loads a checkpoint of its own before its first epoch.

        ``fingerprint``: hash of the loaded parameters, 0 if none were loaded. ``has_optimizer_state``: True if an
        optimizer's state was loaded. A script that loads both is expected to skip the epochs before its checkpoint.
        """
        self._script_checkpoint_position = (
            self._epoch_hashes.find_epoch_by_param_hash(fingerprint) if fingerprint else None
        ) or self._script_checkpoint_position
        self._has_loaded_optimizer_state |= has_optimizer_state
        position = self._script_checkpoint_position
        if position is not None and self._has_loaded_optimizer_state and not self._skip_epochs(*position):
            self._warn_of_script_checkpoint(
                "this checkpoint is newer than the run's own", "remove it, and resume again"
            )

    def skip_first_epochs(self, loader: int, count: int) -> int:
        position = self._epoch_hashes.describe_first_epochs(count)
        if position is not None and set(position[0]) == {loader} and self._fast_forward.last_replayed_loader is None:
            self._skip_epochs(*position)
        return self._fast_forward.num_replayed_epochs(loader)

    def _skip_epochs(self, loaders: Sequence[int], reduce_history_bytes: int) -> bool:
        """Counts one epoch over each of ``loaders`` as replayed. Returns False if the run has not finished that many
        epochs."""
        self._script_checkpoint_position = None
        self.skipped_sum_history_bytes = reduce_history_bytes
        for loader in loaders:
            if not self._fast_forward.has_epochs_to_replay:
                return False
            self._fast_forward.start_replay(loader, is_training=True)
            self._end_replayed_epoch(loader)
        return True

    def count_finished_calls(self) -> tuple[int, int]:
        return reduce_history.file_size_bytes(self._context.directory), self._collectives.last_collective_id

    def skip_finished_epochs(self, loader: int, start: int, stop: int, reduce_history_bytes: int) -> bool:
        has_sums = reduce_history_bytes <= reduce_history.file_size_bytes(self._context.directory)
        if self.active_loaders or not has_sums or not self._fast_forward.can_skip_epochs(loader, start, stop):
            return False
        return self._skip_epochs([loader] * (stop - start), reduce_history_bytes)

    def _warn_of_script_checkpoint(self, what: str, fix: str) -> None:
        text = format_warning(
            f"worker {self._rank} was started again, and has loaded a checkpoint of its script: {what}",
            why="the run keeps its own parameters, and perhaps never trains the epochs that the script skips",
            fix=fix,
        )
        self._context.channel.send(messages.UserNotice(text))

    def begin_loop(
        self,
        loader: int,
        length: int | None,
        is_training: bool,
        grad_version: int,
        num_remaining_epochs: int | None = None,
    ) -> tuple[bool, int, bool]:
        self._stored_variables.is_loop_starting = True
        self._num_remaining_epochs = num_remaining_epochs
        try:
            return self._begin_loop(loader, length, is_training, grad_version)
        finally:
            self._stored_variables.is_loop_starting = False

    def _begin_loop(
        self, loader: int, length: int | None, is_training: bool, grad_version: int
    ) -> tuple[bool, int, bool]:
        self._grad_version = grad_version
        self._loop_call_sites[loader] = script_call_site()[1] if self._rank == 0 and current_loop_reads_items() else ""
        if self._termination.has_left_run:
            return False, 0, False
        if self._script_checkpoint_position is not None:
            self._script_checkpoint_position = None
            self._warn_of_script_checkpoint(
                "this checkpoint has no optimizer state", "save and load optimizer.state_dict()"
            )
        self.reader_thread_id = threading.get_ident()
        self.has_iterated_loader = True
        self.finish_loops_left_by_break()
        self.count_trained_peeks_as_epochs(loader)
        # Checkpoints and Ctrl-C are handled only in the main loader's loop, where the script's variables are saved.
        is_second = is_training and loader in self._unsynced_epochs.cycled_short_loaders
        if not is_second:
            self._termination.raise_if_interrupted()
        progress = self._progress
        resumes = self._fast_forward.resume_checkpoint is not None
        joins = is_training and not self._fast_forward.has_joined
        if self._replay_or_join(loader, is_training=is_training):
            self._fast_forward.start_replay(loader, is_training)
            self._grad_version_at_replay_start[loader] = grad_version
            return False, 0, False
        self._return_untrained_leases(loader)
        self.wait_at_pending_barriers()
        if is_training:
            for dist_optimizer in self._dist_optimizers:
                dist_optimizer.load_broadcaster.broadcast_pending_load()
            self._epoch_hashes.rewrite_last_epoch_record()
        if progress.step_number == 0:
            progress.restart_compute_timer()  # do not count the script's setup as training time
        progress.discard_pending_loss()
        progress.samples_at_epoch_start[loader] = progress.num_samples
        common_length = length if length is not None and self._workers_have_equal_lengths else -1
        loop = LoaderLoop(
            common_length,
            is_training,
            progress.num_batches_read,
            progress.num_worker_steps,
            grad_version,
            self._training_loader,
        )
        self._unsynced_epochs.add_loop(loader, loop)
        if is_second and self._training_loader in self.active_loaders - {loader}:
            self._unsynced_epochs.cycled_short_loaders.add(loader)
        if (
            self._unsynced_epochs.empty_epoch_streak_by_loader[loader] > MAX_EMPTY_EPOCHS
            and not self._termination.finished
        ):
            raise ConfigError(
                f"worker {self._rank} has no batch of data loader {loader}, which the script reads again and again",
                why="the loader has fewer batches than there are workers",
                fix="use fewer workers: --workers N; or a smaller batch_size",
            )
        is_finished = self._termination.finished and self._epoch_barrier.is_training_loader(loader)
        self.active_loaders.add(loader)
        if is_finished:
            progress.finished_epoch_and_samples = None
        else:
            self._start_shard(loader, length, should_report=resumes or not joins)
        if is_training and not is_second:  # save only before a training loop, never between an epoch and its evaluation
            self._checkpointer.save_if_due()
        if self._data_position_by_loader.get(loader, (0, 0))[1] == 0:
            # Restore the schedulers now. In a partly finished epoch, the loader restores them later, after it has
            # skipped the finished batches.
            self.before_first_fetch()
        if is_finished:
            return False, 0, False
        return (
            True,
            self._num_batches_to_skip(loader),
            self._batches_per_step_loader == loader or (is_training and self._start_leased_epoch(loader)),
        )

    def continue_second_loader(self, loader: int, counted_epoch: int, is_open: bool) -> None:
        self.finish_loops_left_by_break()
        progress = self._progress
        loop = LoaderLoop(
            -2,  # a length below any real one, so that the main loader counts as longer
            True,
            progress.num_batches_read,
            progress.num_worker_steps,
            self._grad_version,
            self._training_loader,
        )
        self._unsynced_epochs.latest_loop_by_loader[loader] = loop
        self._unsynced_epochs.cycled_short_loaders.add(loader)
        self._unsynced_epochs.restore_epoch(loader, counted_epoch)
        if is_open:
            progress.samples_at_epoch_start[loader] = progress.num_samples
            self._data_position_by_loader[loader] = (make_epoch_id(loader, counted_epoch), 0)
            self.active_loaders.add(loader)

    def _replay_or_join(self, loader: int, *, is_training: bool) -> bool:
        """Returns True if this loop repeats an epoch or evaluation that the run has already finished. When nothing is
        left to repeat, this worker joins the others.
        """
        fast_forward = self._fast_forward
        if fast_forward.has_dummy_batch or fast_forward.is_replaying_batches:
            return True
        if fast_forward.has_joined:
            return False
        if fast_forward.recount_epochs_to_replay(loader if is_training else None):
            return True
        # A resumed run computes its evaluations again. It replays an evaluation instead only if its loader is also used
        # for training, because that loader's next training epoch has a saved position.
        is_repeated = fast_forward.resume_checkpoint is None or loader in self._epoch_barrier.training_loaders
        if not is_training and (fast_forward.is_added_worker or (is_repeated and fast_forward.is_replaying)):
            return True  # replay this evaluation too: the run is already training again
        if is_training:
            if not self._membership.join(self.num_loaders, next_loader=loader):
                return True
            fast_forward.loader_at_join = loader
        elif fast_forward.resume_checkpoint is None:
            self._membership.join(self.num_loaders)  # join now; this worker gets no batch and waits at the epoch's end
        return False

    def _return_untrained_leases(self, loader: int) -> None:
        """Gives back the batches that an unfinished earlier loop over the loader has reserved, but not trained on."""
        if loader in self._leased_loaders:
            self._leased_loaders.remove(loader)
            latest = self._latest_loop_by_loader[loader]
            trained = (self._progress.num_worker_steps, self._grad_version) != (
                latest.step_count_at_start,
                latest.start_grad_version,
            )
            self._leases_by_loader[loader].release_leases(trained=trained, is_finished=self._termination.finished)

    def _start_shard(self, loader: int, length: int | None, *, should_report: bool) -> None:
        """Finds this worker's shard of the epoch. ``should_report``: True if worker 0 must report the epoch to the
        launcher."""
        latest = self._latest_loop_by_loader[loader]
        training_loaders = self._epoch_barrier.training_loaders
        loader_epoch = self.epoch(loader)
        is_unsynced = self._unsynced_epochs.next_unsynced_epoch(loader) is not None
        # On its first epoch, a loader counts as a training loader if the model is in training mode.
        is_trained = loader in training_loaders or (
            latest.in_training_mode and not self._run_state.loader_evaluated[loader]
        )
        if is_trained and not is_unsynced:
            epoch = self._progress.to_global_epoch(loader, loader_epoch + 1)
            self._progress.epoch = epoch
            if self._rank == 0 and should_report:
                self._context.channel.send(messages.EpochStarted(loader, epoch - 1, length, self._num_remaining_epochs))
        has_shard = self._epoch_sharding.assign_shard(
            loader, loader_epoch, is_training=latest.in_training_mode and is_trained and not is_unsynced
        )
        outer = self._training_loader
        latest.ranks_at_start = self._epoch_sharding.evaluating_ranks(None if outer == loader else outer)
        if (
            not (latest.in_training_mode and is_trained)
            and outer is not None
            and outer in self.active_loaders - {loader}
        ):
            self._epoch_sharding.divide_inner_evaluation(loader, outer)
        if latest.in_training_mode:
            must_finish = has_shard and self._epoch_sharding.must_finish_shard_to_leave(loader)
            if self._run_state.leaving[self._rank] and not (must_finish or self._loaders_with_unfinished_shard):
                self._membership.leave_run()
            (self._loaders_with_unfinished_shard.add if has_shard else self._loaders_with_unfinished_shard.discard)(
                loader
            )
        epoch_id = make_epoch_id(loader, loader_epoch, self._epoch_sharding.num_reshards(loader) or 0)
        # ``done``: how many batches of this shard a dead worker with the same rank had trained on.
        done = (
            num_trained_batches(self._run_state.data_positions, self._rank, epoch_id)
            if loader not in self._leases_by_loader
            else 0
        )
        if self._batch_gradients is not None:
            done = self._start_batches_per_step_loop(loader) or 0
        if done or (
            self._run_state.num_deaths[self._rank]
            and loader in self._leases_by_loader
            and self._run_state.loader_trained[loader]
        ):
            training_loaders.add(loader)
        latest.may_be_empty = done > 0 or not has_shard
        self._data_position_by_loader[loader] = (epoch_id, done)

    # --- an epoch ends ---

    @property
    def is_between_epochs(self) -> bool:
        """True after an epoch, until the script iterates over a loader again."""
        return self._progress.finished_epoch_and_samples is not None and not self.active_loaders

    def end_loop(self, loader: int, grad_version: int) -> None:
        self._grad_version = grad_version
        self.has_waited_for_peers = False
        self.active_loaders.discard(loader)
        self.finish_loops_left_by_break()
        self._progress.end_batch()
        self._finish_batches_per_step_loop(loader)
        if self._termination.has_left_run or self._end_replayed_epoch(loader):
            return
        if loader not in self._unsynced_epochs.cycled_short_loaders:
            self._undo_dummy_batch()
            self._termination.raise_if_interrupted()
        latest = self._latest_loop_by_loader[loader]
        progress = self._progress
        if self._finish_epoch(loader, grad_version):
            progress.send_metrics()
            self._wait_at_barrier(loader)
        elif progress.last_eval_start_batch == latest.batch_count_at_start and (
            call_site := self._loop_call_sites.pop(loader, "")
        ):
            evaluation = ShardEvaluationRecord(
                loader,
                latest.batch_count_at_start,
                call_site,
                latest.in_training_mode,
                progress.batch_count_at_last_sum,
            )
            progress.shard_evaluations.append(evaluation)

    def _finish_batches_per_step_loop(self, loader: int) -> None:
        self._end_batches_per_step_loop(loader)
        if self._batch_gradients is not None and (self._fast_forward.are_steps_ignored or self._termination.finished):
            self._batch_gradients.load_latest_buffers()  # undoes a dummy batch's changes to the model buffers

    def _undo_dummy_batch(self) -> None:
        had_dummy_batch = self._fast_forward.has_dummy_batch
        self._fast_forward.undo_dummy_batch()
        if self._batch_gradients is not None and had_dummy_batch:
            self._batch_gradients.load_latest_buffers()
        self._membership.serve_state_requests()

    def _wait_at_barrier(self, loader: int) -> None:
        before = self._progress.num_finished_epochs
        self.has_waited_for_peers = True
        self._epoch_barrier.wait_at_epoch_end(loader)
        if self._rank == 0 and self._progress.num_finished_epochs > before and self._dist_optimizers:
            self._epoch_hashes.record_parameter_hash(
                self._progress.num_finished_epochs, loader, self._dist_optimizers[0].parameters
            )
        self._unsynced_epochs.reset_counts(self._progress.num_finished_epochs)

    def on_loop_break(self, loader: int, grad_version: int) -> None:
        self._grad_version = grad_version
        self.active_loaders.discard(loader)
        self._progress.end_batch()
        self._finish_batches_per_step_loop(loader)
        if self._grad_version_at_replay_start.get(loader) == grad_version:
            self._fast_forward.record_peek(loader)
        # If a loop ends after Ctrl-C but before KeyboardInterrupt is raised, treat it as a normal ``break``.
        if self._termination.has_left_run or self._end_replayed_epoch(loader) or self._termination.has_raised_interrupt:
            return
        self._undo_dummy_batch()
        steps = self._progress.num_worker_steps
        latest = self._latest_loop_by_loader[loader]
        latest.was_single_batch_peek = latest.batch_count_at_last_batch == latest.batch_count_at_start + 1
        self.evaluations.leave_loop(loader, was_peek=latest.was_single_batch_peek)
        if (
            latest.has_yielded_batch
            and latest.in_training_mode
            and (steps, grad_version) == (latest.step_count_at_start, latest.start_grad_version)
        ):
            before = None if self.active_loaders else max(self._progress.samples_at_epoch_start[loader], 0)
            self._peek_state_by_loader[loader] = (steps, grad_version, before)
        self._loops_left_by_break.append((loader, grad_version))

    def on_script_end(self, grad_version: int) -> None:
        self._grad_version = grad_version
        self.finish_loops_left_by_break()
        self.count_trained_peeks_as_epochs()

    def count_trained_peeks_as_epochs(self, next_loader: int | None = None) -> None:
        """Counts a ``next(iter(loader))`` as an epoch if the script has since trained on that batch.

        ``next_loader``: the loader that is read next.
        """
        for loader, (steps, grad_version, before) in list(self._peek_state_by_loader.items()):
            is_used = self._progress.num_worker_steps > steps or self._grad_version != grad_version
            if is_used:
                self._unsynced_epochs.count_epoch(loader, initial_count=self._progress.step_number)
                self._run_state.loader_evaluated[loader] = UNSYNCED
                self._context.notify_waiters()
            elif before is not None:
                self._progress.sample_counter.rewind_sample_count(before)
                self._peek_state_by_loader[loader] = (steps, grad_version, None)
            if is_used or loader == next_loader:
                del self._peek_state_by_loader[loader]

    def finish_loops_left_by_break(self) -> None:
        """Ends the epochs that the script left with ``break``. Called when the script next uses paceline.

        An epoch cannot end at the ``break`` itself, because the loader cannot tell a ``break`` from an exception. After
        an exception, the epoch must stay open for the restarted worker.
        """
        while self._loops_left_by_break and not self._termination.has_left_run:
            loader, grad_version = self._loops_left_by_break.pop(0)
            if self._finish_epoch(loader, grad_version):
                self._loaders_with_pending_barrier.add(loader)

    def wait_at_pending_barriers(self) -> None:
        """Waits for the other workers at the end of each epoch that the script left with ``break``."""
        while self._loaders_with_pending_barrier:
            self._wait_at_barrier(self._loaders_with_pending_barrier.pop())

    def _end_replayed_epoch(self, loader: int) -> bool:
        """Records the end of an epoch over a loader. Returns True if the script has only replayed a finished epoch."""
        was_replay, trained = self._fast_forward.end_replay(loader)
        if trained:
            self._script_counters.save_hyperparams_after_replay()
            self._progress.num_finished_epochs += 1
            self._unsynced_epochs.reset_counts(self._progress.num_finished_epochs)
            self._epoch_barrier.training_loaders.add(loader)
            if self._fast_forward.has_latest_parameters and not self._fast_forward.has_epochs_to_replay:
                self._fast_forward.discard_script_param_changes()
        elif loader not in self._epoch_barrier.training_loaders:
            # Treats a replayed evaluation as a loop without batches.
            self._epoch_barrier.loaders_without_batches.add(loader)
        return was_replay

    def _finish_epoch(self, loader: int, grad_version: int) -> bool:
        """Ends a loop over a loader, and counts an epoch if the script has trained. Returns True if the loop ends in a
        barrier.

        A loop without an optimizer step is an evaluation. It ends in no barrier, since scripts evaluate in the
        middle of training, and often only on worker 0. A worker that got no batches cannot tell whether the loop was
        training, so it waits to see whether the other workers train.
        """
        run_state = self._run_state
        progress = self._progress
        latest = self._latest_loop_by_loader[loader]
        self._loaders_with_unfinished_shard.discard(loader)
        self._epoch_sharding.forget_sharding(loader)
        progress.sample_counter.end_epoch(loader)
        is_leased = loader in self._leased_loaders
        self._leased_loaders.discard(loader)
        if self._is_cycled_short_loader(loader):
            self._unsynced_epochs.count_epoch(loader)
            if is_leased:
                self._leases_by_loader[loader].release_leases(trained=True)
            return False
        steps = progress.num_worker_steps - latest.step_count_at_start
        # A resumed worker may have local steps from before the checkpoint.
        if steps or (
            latest.may_be_empty and latest.in_training_mode and loader in self._epoch_barrier.training_loaders
        ):
            self._local_step_flusher.flush_local_steps()
        progress.queue_step_metrics()
        progress.discard_pending_loss()
        untouched = latest.start_grad_version == grad_version
        # With gradient accumulation, an epoch may have no optimizer step. If a gradient has changed, it was training.
        is_training_loader = loader in self._epoch_barrier.training_loaders
        trained = steps > 0 or (latest.has_yielded_batch and not untouched and (is_leased or is_training_loader))
        # A worker with an empty shard counts an epoch only if the loader is known to be for training.
        trained = trained or (
            latest.may_be_empty and is_training_loader and (latest.in_training_mode or not latest.was_single_batch_peek)
        )
        if is_leased:
            # If a restarted script has reached ``break`` in its replay, the batch that it has read is still untrained.
            had_real_batch = latest.batch_count_at_last_batch > latest.batch_count_at_start
            self._leases_by_loader[loader].release_leases(
                trained=trained and had_real_batch, is_finished=self._termination.finished
            )
        if latest.has_yielded_batch and not trained:
            self._training_loader = latest.previous_training_loader
            if untouched and self._peek_state_by_loader.get(loader, (0, None, None))[2] is None:
                # Remove this loop's samples from the count, since no gradient was computed from them.
                progress.sample_counter.rewind_sample_count(progress.samples_at_epoch_start[loader])
            is_unsynced = latest.in_training_mode and self._unsynced_epochs.next_unsynced_epoch(loader) is not None
            run_state.loader_evaluated[loader] = UNSYNCED if is_unsynced else 1
            if (
                not latest.was_single_batch_peek
                and progress.batch_of_last_step_after_end <= latest.batch_count_at_start
            ):
                progress.last_eval_start_batch = latest.batch_count_at_start
                if latest.in_training_mode:
                    self.evaluations.record_finished_loop(EvaluationLoop(loader, latest.ranks_at_start))
            self._context.notify_waiters()
            return False
        (
            self._epoch_barrier.loaders_without_batches.discard
            if latest.has_yielded_batch
            else self._epoch_barrier.loaders_without_batches.add
        )(loader)
        self._unsynced_epochs.forget_loader(loader)
        samples = progress.num_samples - progress.samples_at_epoch_start[loader] if trained else 0
        if trained:
            progress.finished_epoch_and_samples = (progress.epoch, samples)
        self._epoch_barrier.publish_epoch_end(loader, max(steps, int(trained)), samples)
        return True
