"""Decides which batches a worker reads, and which of them count as trained on."""

from __future__ import annotations

import time
from typing import Any

from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.sharded_stream import cannot_divide_error
from paceline.core.epochs.batch_sizes import BatchSizeBalancer
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.epoch_sharding import EpochSharding
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.shared_evaluations import EvaluationLoop, SharedEvaluations
from paceline.core.epochs.unsynced_epochs import UnsyncedEpochs
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.memory.run_state import COLLECTIVES_LOADER_ID
from paceline.core.positions.data_position import make_epoch_id, num_steps_in_epoch
from paceline.core.positions.leases import WorkerLeases
from paceline.core.positions.stream_logs import StreamLog
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.sharding import ALL_BATCHES, WORKER_JOINED, PendingJoin, ShardAssignment
from paceline.protocol.stream_log import READ_BY_SHARD, READ_WHOLE, ShardClaimed, StreamLogEntry, StreamOpened
from paceline.protocol.sync_steps import UNSYNCED


class BatchTracker:
    """Follows which batches of the wrapped loaders a worker has read and trained on. Loaders are numbered from 0."""

    def __init__(self, components: WorkerComponents, epoch_barrier: EpochBarrier, membership: Membership) -> None:
        context = components.context
        self._context = context
        self._run_state = context.run_state
        self._rank = context.rank
        self._dist_optimizers = components.dist_optimizers
        self._leases_by_loader = components.leases
        self._local_step_flusher = components.local_step_flusher
        self._progress = components.progress
        self._fast_forward = components.fast_forward
        self._termination = components.termination
        self._checkpointer = components.checkpointer
        self._epoch_barrier = epoch_barrier
        self._membership = membership
        self._script_counters = components.script_counters
        self._reconciler = components.reconciler
        self._batch_gradients = components.batch_gradients
        self._grad_version = 0  # version counter of the gradients, as last reported; each backward pass changes it
        # Loader -> number of batches that the script prefetched but has not trained on.
        self._num_prefetched_by_loader: dict[int, int] = {}
        self.batch_size_by_loader: list[int] = []  # batch size of each loader, 0 if unknown
        # ``resharded_on_resume``: loaders whose unfinished epoch is resharded, because the run resumed with another
        # batch size.
        self.resharded_on_resume: dict[int, TrainedBatches] = {}
        self._stream_log_by_loader: dict[int, StreamLog] = {}
        self._epoch_sharding = EpochSharding(context, components.leases)
        self.evaluations = SharedEvaluations(context, components.progress)
        self._unsynced_epochs = UnsyncedEpochs()
        self._latest_loop_by_loader = self._unsynced_epochs.latest_loop_by_loader
        # True if this worker waited for the others and copied newer parameters the last time that it ran out of batches
        # or ended a loop.
        self.has_waited_for_peers = False
        self.active_loaders: set[int] = set()  # loaders that the script is iterating over
        # Loaders that the script has read while it also trained on another one.
        self._interleaved_loaders: set[int] = set()
        self._leased_loaders: set[int] = set()  # loaders whose batches workers reserve one by one in the current epoch
        # With ``--batches-per-step``: the loader whose batches make up the steps.
        self._batches_per_step_loader: int | None = None
        # ``_data_position_by_loader``: loader -> (ID of its current epoch, how many of this worker's batches were
        # read).
        self._data_position_by_loader: dict[int, tuple[int, int]] = {}
        self._training_loader: int | None = None  # number of the loader whose batches the script trains on
        self._has_asked_for_shard = False  # True once this worker has joined mid-epoch and asked for a shard
        # Loaders with an unfinished epoch in which this worker has a shard.
        self._loaders_with_unfinished_shard: set[int] = set()
        self._last_step_loader: int | None = None  # the loader that the last step trained on
        # Loader -> True if a gradient computed from its batches was applied.
        self._was_grad_applied_by_loader: dict[int, bool] = {}
        components.stored_variables.positions = self._data_position_by_loader
        components.stored_variables.get_epoch = self.epoch
        self.batch_balancer: BatchSizeBalancer | None = None  # chooses batch sizes by speed; None without ``--balance``
        if context.job.balance and context.job.workers > 1:
            self.batch_balancer = BatchSizeBalancer(
                context,
                is_training=lambda loader: self._epoch_sharding.num_reshards(loader) is not None,
                allows_unequal=self._allows_unequal_sizes,
                get_batch_size=self.batch_size_by_loader.__getitem__,
            )

    @property
    def num_loaders(self) -> int:
        return len(self.batch_size_by_loader)

    def add_loader(self, size: int) -> int:
        """Returns the number of a new loader with batch size ``size``. Raises ConfigError if there are too many."""
        if self.num_loaders == COLLECTIVES_LOADER_ID:
            raise ConfigError(
                f"run.wrap got {COLLECTIVES_LOADER_ID + 1} loaders; a run has at most {COLLECTIVES_LOADER_ID}"
            )
        self.batch_size_by_loader.append(size)
        return self.num_loaders - 1

    def epoch(self, loader: int) -> int:
        if self._fast_forward.is_replaying_epoch(loader):
            return self._fast_forward.num_replayed_epochs(loader)
        unsynced_epoch = self._unsynced_epochs.next_unsynced_epoch(loader)
        return (
            self._num_synced_epochs(loader)
            if unsynced_epoch is None or not self._latest_loop_by_loader[loader].in_training_mode
            else unsynced_epoch
        )

    def _num_synced_epochs(self, loader: int) -> int:
        """Returns how many epochs of this loader the worker has finished. Counts only epochs that end in a barrier."""
        return self._run_state.finished_epochs(loader)[self._rank]

    def leases(self, loader: int) -> WorkerLeases | None:
        """Returns this worker's reserved batches in a training epoch with ``--assign lease``, otherwise None."""
        return self._leases_by_loader[loader] if loader in self._leased_loaders else None

    def started_batch_counts(self, loader: int) -> tuple[int, int]:
        leases = self._leases_by_loader.get(loader)
        return (0, 0) if leases is None else leases.lease_table.started_batch_counts

    def _start_leased_epoch(self, loader: int) -> bool:
        if (
            loader not in self._leases_by_loader
            or self._termination.finished
            or self._unsynced_epochs.next_unsynced_epoch(loader) is not None
        ):
            return False
        self._leases_by_loader[loader].start_epoch(self._num_synced_epochs(loader), self._run_state.worker_state)
        self._leased_loaders.add(loader)
        return True

    def _start_batches_per_step_loop(self, loader: int) -> int | None:
        """With ``--batches-per-step``, makes ``loader`` the source of the steps' batches, and returns how many steps
        the run has taken in this epoch. Returns None if this loop over the loader is not the training loop.
        """
        outer = self._batches_per_step_loader
        is_within = (
            outer in self.active_loaders - {loader}
            and self._progress.num_worker_steps > self._latest_loop_by_loader[outer].step_count_at_start
        )
        if (
            is_within
            or not (self._dist_optimizers and self._latest_loop_by_loader[loader].in_training_mode)
            or self._unsynced_epochs.next_unsynced_epoch(loader) is not None
        ):
            self._end_batches_per_step_loop(loader)
            return None
        self._batches_per_step_loader = loader
        with self._context.lock:
            self._reconciler.commit_all_data_positions()
            return num_steps_in_epoch(
                self._run_state.data_positions, make_epoch_id(loader, self._num_synced_epochs(loader))
            )

    def _end_batches_per_step_loop(self, loader: int) -> None:
        if self._batch_gradients is not None and self._batches_per_step_loader == loader:
            self._batches_per_step_loader = None
            self._batch_gradients.release_claim()

    def claim_batch(self, count: int, prefetches: bool) -> BatchClaim:
        """With ``--batches-per-step``, begins a step of ``count`` batches, and claims this worker's first batch."""
        if (
            self._batch_gradients is None
            or self._batches_per_step_loader is None
            or not 0 < count <= self._batch_gradients.batches_per_step
        ):
            raise ConfigError(f"worker {self._rank} asked for one of {count} batches, which no step has now")
        position = self._data_position_by_loader[self._batches_per_step_loader]
        self._batch_gradients.start_step(position[0], count, prefetches=prefetches)
        self._membership.sync_state_before_step(self._batch_gradients, position)
        return self._batch_gradients.claim_first_batch()

    def _num_batches_to_skip(self, loader: int) -> int:
        """Returns how many batches to skip because this worker's dead predecessor already trained on them."""
        epoch_id, count = self._data_position_by_loader[loader]
        trained = self.resharded_on_resume.get(loader)
        if (
            trained is None
            or epoch_id != make_epoch_id(loader, trained.epoch)
            or self._rank >= len(trained.batches_per_worker)
        ):
            return count
        return max(count - trained.batches_per_worker[self._rank], 0)

    def shard_assignment(self, loader: int) -> ShardAssignment | None:
        return self._epoch_sharding.current_assignment(loader)

    def _allows_unequal_sizes(self, loader: int) -> bool:
        """True if workers may get batches of unequal size, which requires that the script trains on this loader alone.
        If another loader might also be used for training, returns False until the epoch's first step.
        """
        loop = self._latest_loop_by_loader[loader]
        other_loaders = [index for index in range(self.num_loaders) if index != loader]
        if any(
            index in self._latest_loop_by_loader and self._unsynced_epochs.was_read_during_loop(index, loop)
            for index in other_loaders
        ):
            self._interleaved_loaders.add(loader)
        if self.active_loaders != {loader} or loader in self._interleaved_loaders:
            return False
        trained = self._run_state.loader_trained
        evaluated = self._run_state.loader_evaluated
        has_stepped = self._progress.num_worker_steps > loop.step_count_at_start
        return has_stepped or all(evaluated[index] and not trained[index] for index in other_loaders)

    def before_first_fetch(self) -> None:
        self._fast_forward.restore_if_pending()
        self._membership.serve_state_requests()

    def report_data_fingerprint(self, loader: int, fingerprint: int) -> None:
        is_current = self._unsynced_epochs.next_unsynced_epoch(
            loader
        ) is None and not self._fast_forward.is_replaying_epoch(loader)
        if fingerprint and self._epoch_sharding.is_data_shared and is_current:
            self._context.channel.send(
                messages.DataFingerprint(
                    loader, fingerprint, is_first_batch=True, epoch=self._num_synced_epochs(loader)
                )
            )

    # --- evaluations ---

    @property
    def is_within_training_epoch(self) -> bool:
        return any(self._run_state.loader_trained[loader] for loader in self.active_loaders)

    @property
    def num_training_epochs(self) -> int:
        """The number of epochs that this worker has finished, over all training loaders."""
        trained = self._run_state.loader_trained
        return sum(self._num_synced_epochs(loader) for loader in range(self.num_loaders) if trained[loader])

    def begin_evaluation(
        self, loader: int, call_site_id: int, can_reread: bool, was_len_called: bool
    ) -> ShardAssignment | None:
        is_data_shared = self._epoch_sharding.is_data_shared
        outer = self.active_loaders - (set() if self._latest_loop_by_loader[loader].in_training_mode else {loader})
        are_trained = [self._run_state.loader_trained[each] for each in outer]
        shard = self.evaluations.begin(
            EvaluationLoop(
                loader,
                self._epoch_sharding.evaluating_ranks(self._training_loader),
                call_site_id,
                self.num_training_epochs if any(are_trained) else None,
                # A loop within another evaluation runs more often on some workers than on others.
                can_reread=can_reread and is_data_shared and (any(are_trained) or not outer),
                was_len_called=was_len_called,
            )
        )
        return shard if is_data_shared else None

    def next_evaluation_shard(self, loader: int) -> ShardAssignment | None:
        return self.evaluations.next_shard(loader)

    # --- streams ---

    def choose_stream_reading(self, loader: int, num_shards: int) -> None:
        """Decides whether a new loader is read by shard, unless another worker or a checkpoint has decided already.
        ``num_shards``: 0 if the loader cannot be read by shard. Raises ConfigError."""
        readings = self._run_state.stream_readings
        with self._context.lock:
            has_enough = num_shards >= max(self._context.job.workers, 2)
            readings[loader] = readings[loader] or (READ_BY_SHARD if has_enough else READ_WHOLE)
        if readings[loader] == READ_BY_SHARD and not num_shards:
            raise cannot_divide_error(loader, self._rank)

    def stream_reading(self, loader: int) -> int:
        return int(self._run_state.stream_readings[loader])

    def is_read_by_shard(self, loader: int) -> bool:
        return self.stream_reading(loader) >= READ_BY_SHARD

    def open_stream_log(self, loader: int, opened: StreamOpened) -> list[StreamLogEntry]:
        log = self._stream_log_by_loader.pop(loader, None)
        epoch = self._num_synced_epochs(loader)
        is_unsynced = self._unsynced_epochs.next_unsynced_epoch(loader) is not None
        if is_unsynced or self._fast_forward.is_replaying_epoch(loader) or not self._epoch_sharding.is_data_shared:
            return []
        if log is None or log.epoch != epoch:
            log = StreamLog(self._context, loader, epoch)
        self._stream_log_by_loader[loader] = log
        return log.open(opened)

    def append_to_stream_log(self, loader: int, entries: list[StreamLogEntry]) -> None:
        if (log := self._stream_log_by_loader.get(loader)) is not None:
            log.append(entries)

    def claim_shard(self, loader: int, claim: ShardClaimed) -> int:
        if (log := self._stream_log_by_loader.get(loader)) is None:
            raise ConfigError(f"worker {self._rank} has claimed a shard of loader {loader} outside an epoch")
        return log.claim(claim)

    # --- batches ---

    def on_batch_fetched(self, loader: int) -> None:
        epoch_id, count = self._data_position_by_loader[loader]
        self._data_position_by_loader[loader] = (epoch_id, count + 1)
        if not self._is_cycled_short_loader(loader):
            self._training_loader = loader
        self._latest_loop_by_loader[loader].has_yielded_batch = True

    def _is_cycled_short_loader(self, loader: int) -> bool:
        """True if the script restarts this loader while it iterates over a longer loader."""
        shorter = self._unsynced_epochs.detect_cycled_short_loader(loader, self.active_loaders)
        if shorter is not None:
            # Treat the short loader like an evaluation: no worker waits at its end, and no new worker replays it.
            self._run_state.loader_trained[shorter] = 0
            self._run_state.loader_evaluated[shorter] = UNSYNCED
            self._context.notify_waiters()
        return loader in self._unsynced_epochs.cycled_short_loaders

    def find_second_loaders(self, loaders: list[int]) -> list[int]:
        loaders = [loader for loader in loaders if loader in self.active_loaders]
        for loader in loaders * (len(loaders) - 1):  # repeated, since each call detects at most one second loader
            self._is_cycled_short_loader(loader)
        cycled = self._unsynced_epochs.cycled_short_loaders
        self._training_loader = next((loader for loader in loaders if loader not in cycled), self._training_loader)
        return [loader for loader in loaders if loader in cycled]

    def on_batch(self, loader: int, samples: int) -> None:
        if loader not in self._unsynced_epochs.cycled_short_loaders:
            if self._latest_loop_by_loader[loader].in_training_mode:
                self.evaluations.forget_loops()
                epoch_id, count = self._data_position_by_loader[loader]
                count -= self._num_prefetched_by_loader.get(loader, 0)
                self._script_counters.write_counter_record((epoch_id, max(count, 1)))
            self._fast_forward.clear_restore_callback()
        elif self._fast_forward.are_steps_ignored:
            return
        self._progress.start_batch(loader, samples)
        self._latest_loop_by_loader[loader].batch_count_at_last_batch = self._progress.num_batches_read

    def report_prefetched_samples(self, loader: int, samples: int, prefetched: int) -> None:
        self._progress.sample_counter.discount_prefetched_samples(loader, samples, prefetched)

    def report_prefetched_batches(self, loader: int, batches: int) -> None:
        self._num_prefetched_by_loader[loader] = batches

    def needs_dummy_batch(self, loader: int) -> bool:
        latest = self._latest_loop_by_loader[loader]
        may_be_empty = loader == self._fast_forward.loader_at_join or latest.may_be_empty
        is_needed = self._fast_forward.needs_dummy_batch(
            is_first=not latest.has_yielded_batch, may_be_empty=may_be_empty
        )
        if is_needed:
            self._epoch_sharding.assign_shard_for_dummy_batch(loader)
        return is_needed

    def publish_returned_batches(self, loader: int, count: int) -> None:
        """Publishes the number of unused batches that workers have given back. Call it under the run's lock."""
        run_state = self._run_state
        if run_state.returned_batches[loader] != count:
            run_state.returned_batches[loader] = count
            run_state.notify(run_state.any_rank)

    @property
    def pending_join(self) -> PendingJoin | None:
        loader = self._training_loader
        if loader is None or self.active_loaders != {loader} or self._epoch_sharding.num_reshards(loader) is None:
            return None
        is_pending = self._run_state.sharding_state.is_join_pending(loader, self._num_synced_epochs(loader))
        return PendingJoin(loader, self._run_state.rank_limit) if is_pending else None

    def _prepare_end_of_shard(self, loader: int, *, can_end_early: bool, is_early: bool) -> None:
        """Publishes how far this worker has read. If it has just joined the run, asks the others for a shard."""
        run_state = self._run_state
        shardings = run_state.sharding_state
        epoch = self._num_synced_epochs(loader)
        run_state.batches_at_end_of_shard[self._rank] = (
            self._data_position_by_loader[loader][1] if is_early else ALL_BATCHES
        )
        assignment = self._epoch_sharding.current_assignment(loader)
        has_no_shard = assignment is not None and assignment.shard_index < 0
        is_new = has_no_shard and self._fast_forward.loader_at_join == loader and not self._has_asked_for_shard
        if not (is_early or is_new):
            return
        self._has_asked_for_shard = True
        job = self._context.job
        with self._context.lock:
            reasons = {
                "the loader is no plain DataLoader with a length": not can_end_early,
                "the run has --balance or --split-batches": job.balance or job.split_batches,
                "the script reads batches ahead, or reads several loaders at once": run_state.loader_keeps_shards[
                    loader
                ],
                "too many workers have joined in this epoch": not shardings.has_room_for_join(loader, epoch),
            }
            reason = "" if is_early else next((text for text, applies in reasons.items() if applies), "")
            if not reason and run_state.drained_epochs[loader] <= epoch:
                shardings.request_reshard(loader, epoch, WORKER_JOINED)
        if reason:
            text = f"worker {self._rank} gets no batches before epoch {self._progress.epoch + 1}, since {reason}"
            self._context.channel.send(messages.UserNotice(text, "note"))

    def wait_for_more_batches(self, loader: int, can_end_early: bool = False, is_early: bool = False) -> bool:
        self.has_waited_for_peers = False
        latest = self._latest_loop_by_loader[loader]
        sharding = self._epoch_sharding.num_reshards(loader)
        if loader in self._unsynced_epochs.cycled_short_loaders:
            return False
        if latest.in_training_mode and not self._fast_forward.is_restore_pending:
            self._script_counters.write_counter_record()
        is_trained = (
            self._progress.num_worker_steps > latest.step_count_at_start
            or self._epoch_barrier.is_training_loader(loader)
        )
        if self._is_cycled_short_loader(loader) or self._termination.finished:
            return False
        if (not is_trained and latest.has_yielded_batch) or (sharding is None and loader not in self._leased_loaders):
            return False
        if is_trained:
            self._local_step_flusher.flush_local_steps()
            self._progress.queue_step_metrics()
        self._checkpointer.save_if_due()  # other workers may step while this worker waits, so save a due checkpoint now
        self.has_waited_for_peers = True
        start_s = time.monotonic()
        if sharding is None:
            has_more = self._epoch_barrier.wait_for_returned_batches(loader, is_trained=is_trained)
        else:
            self._prepare_end_of_shard(loader, can_end_early=can_end_early, is_early=is_early)
            has_more = self._epoch_barrier.wait_at_end_of_shard(
                loader, sharding, is_trained=is_trained
            ) and self._start_next_shard(loader)
            is_new = self._has_asked_for_shard and self._fast_forward.loader_at_join == loader
            if is_new and not (has_more or latest.has_yielded_batch or self._termination.global_end_status):
                self._membership.refresh_script_state()  # the epoch has ended without a shard for this worker
        self._progress.record_wait_time(start_s)
        return has_more

    def _start_next_shard(self, loader: int) -> bool:
        """Begins this worker's new shard after a dead worker's batches were divided among the others. Returns False if
        training or the epoch is over.
        """
        if self._termination.global_end_status or not self._epoch_sharding.advance_to_next_shard(loader):
            return False
        self._data_position_by_loader[loader] = (
            make_epoch_id(loader, self._num_synced_epochs(loader), self._epoch_sharding.num_reshards(loader) or 0),
            0,
        )
        if (assignment := self._epoch_sharding.current_assignment(loader)) and assignment.shard_index >= 0:
            is_first_shard = self._has_asked_for_shard and loader not in self._loaders_with_unfinished_shard
            self._loaders_with_unfinished_shard.add(loader)
            if is_first_shard and not self._latest_loop_by_loader[loader].has_yielded_batch:
                self._membership.refresh_script_state()
        return True

    # --- which batches count as trained on ---

    @property
    def may_drop_gradients(self) -> bool:
        return self._context.job.pace.quorum > 0

    def record_gradient_applied(self, *, applied: bool) -> None:
        """Records whether the last gradient that this worker has sent was applied to the parameters (``applied``)."""
        loader = self._last_step_loader
        num_steps = self._progress.num_worker_steps
        if loader is not None:
            if applied and not self._run_state.loader_trained[loader]:
                self._run_state.loader_trained[loader] = 1
            self._was_grad_applied_by_loader[loader] = applied or self._was_grad_applied_by_loader.get(loader, False)
        if applied and self._progress.is_synchronous:
            for leased, leases in self._leases_by_loader.items():
                if (
                    leased in self._latest_loop_by_loader
                    and num_steps > self._latest_loop_by_loader[leased].step_count_at_start
                ):
                    leases.commit()

    def mark_loader_as_training(self) -> None:
        """Publishes that the loader is used for training. Needed after a local-SGD step, which sends no gradient."""
        loader = self._last_step_loader
        run_state = self._run_state
        if loader is not None and not run_state.loader_trained[loader]:
            # Take the lock: other workers read these two flags under it, to decide whether they wait for this worker.
            with self._context.lock:
                if not run_state.loader_evaluated[loader]:
                    run_state.loader_trained[loader] = 1

    def was_gradient_applied(self, loader: int) -> bool | None:
        return self._was_grad_applied_by_loader.pop(loader, None)

    def data_position(self) -> tuple[int, int]:
        """Returns this worker's position in its data: (ID of the epoch, number of batches read). The position is sent
        with the gradient, so the batches count as trained on only if the gradient is applied."""
        self._last_step_loader = self._training_loader
        if self._training_loader is None:
            return (0, 0)
        epoch_id, fetched = self._data_position_by_loader[self._training_loader]
        leases = self._leases_by_loader.get(self._training_loader)
        if len(self.active_loaders) > 1 or self._num_prefetched_by_loader.get(self._training_loader):
            self._run_state.loader_keeps_shards[self._training_loader] = 1
        # Do not count batches that the script has prefetched but not trained on.
        fetched = max(fetched - self._num_prefetched_by_loader.get(self._training_loader, 0), 0)
        return (epoch_id, fetched) if leases is None else (epoch_id, leases.total_batches_read)

    # --- checkpoints ---

    def state_dict(self) -> dict[str, Any]:
        """Returns this worker's progress for a checkpoint: the losses that the stop rules have not checked yet, and its
        sample count in each loader's current epoch.
        """
        epoch_samples = {
            str(loader): self._progress.num_samples - before
            for loader, before in self._progress.samples_at_epoch_start.items()
            if loader in self._data_position_by_loader
        }
        state = {"look": list(self._progress.loss_since_last_stop_check), "pass_samples": epoch_samples}
        return state | {"is_behind": self._membership.has_stale_script_state}
