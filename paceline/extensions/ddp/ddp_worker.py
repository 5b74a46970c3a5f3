"""The worker of a script that is written for torchrun: wraps its optimizers, and records or replays each of its steps.

DistributedDataParallel.forward --> backward --> optimizer.step --> ReplayLog --> the run's synchronous step
                                                      '--> ScriptSnapshotter, for checkpoints and within a time budget
"""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn, optim

from paceline.core.data.sample_count import count_samples
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.params.optimizers import inner_optimizers, parameter_set
from paceline.core.restart.epoch_hashes import params_fingerprint
from paceline.core.restart.restore_report import RestoreReport, VariableName
from paceline.core.restart.script_files import ScriptFileTracker
from paceline.core.variables.saved_variables import SnapshotTimeBudget
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.lockstep_runtime import LockstepRuntime
from paceline.core.worker.runtime import WorkerRuntime
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, format_warning
from paceline.events import ON_DEVICE
from paceline.extensions.ddp.changed_texts import find_changed_texts, texts_with_digits
from paceline.extensions.ddp.data_parallel import BROADCAST_CALL, COMPARISON_CALL, BufferBroadcaster
from paceline.extensions.ddp.evaluations import EvaluationRecorder
from paceline.extensions.ddp.gradient_averages import AVERAGE_CALL, GradientAverages
from paceline.extensions.ddp.gradient_reads import BackwardAverager
from paceline.extensions.ddp.history import FIRST_STEP_BEFORE_SKIP
from paceline.extensions.ddp.loader_positions import LoaderTracker
from paceline.extensions.ddp.local_rank_change import LocalRankChange
from paceline.extensions.ddp.metric_states import MetricStates
from paceline.extensions.ddp.peer_copies import PeerCopier
from paceline.extensions.ddp.plain_models import PlainModels
from paceline.extensions.ddp.recorded_seeds import SeedRecorder
from paceline.extensions.ddp.refusals import can_use_torch_groups, refuse, require_torch_groups
from paceline.extensions.ddp.replay_differences import ReplayDifferences, ReplayedSteps
from paceline.extensions.ddp.replay_log import ReplayLog
from paceline.extensions.ddp.replay_warnings import ReplayWarnings
from paceline.extensions.ddp.replayed_files import FileLookups, NewFileHider, RepeatedLineRemover
from paceline.extensions.ddp.script_snapshots import ScriptSnapshotter
from paceline.extensions.ddp.subclass_batches import follow_loader_subclasses
from paceline.extensions.ddp.torch_hooks import live_optimizers
from paceline.extensions.ddp.unknown_updates import UnknownUpdateDetector, trains_nothing
from paceline.extensions.ddp.weight_edits import WeightEditTracker
from paceline.protocol.coordinator import NEVER_WRAPPED_WARNING
from paceline.protocol.messages import SHOW_ONCE, UNWRAPPED

MAX_RECORDED_OUTPUT_BYTES = 1 << 15  # size limit for recording one output tensor of a model
_EVALUATION_LABEL = "what follows from an evaluation"
_LOOKUPS_CALL = "the search for files"
# Warn after this many backward passes without an optimizer; a script may compute a few gradients before it trains.
_BACKWARD_PASSES_BEFORE_WARNING = 20
_FLOAT_STRUCT = struct.Struct("<d")

WrapOptimizerFn = Callable[[optim.Optimizer, Worker, Sequence[nn.Module]], object]


class DdpWorker(Worker):
    is_restored_by_replay = True

    def __init__(self, runtime: WorkerRuntime, files: ScriptFileTracker, wrap_optimizer: WrapOptimizerFn) -> None:
        super().__init__(runtime)
        self._files = files
        self._wrap_optimizer = wrap_optimizer
        self._lockstep = runtime.lockstep_calls
        self.log = ReplayLog(runtime)
        self.local_rank_change = LocalRankChange(self.log, self.job, self.rank)
        self.models = list[nn.Module]()
        self.is_exact = self.job.pace.averages_gradients
        self.has_true_outputs = self.is_exact  # True as long as every model output has been recorded for a replay
        self.shared_param_ids = set[int]()  # IDs of the parameters that DistributedDataParallel would average
        self.syncs_buffers_by_model = dict[nn.Module, bool]()
        self.buffer_broadcaster_by_model = dict[nn.Module, BufferBroadcaster]()
        self._last_buffer_broadcast_step = 0  # only with local steps
        self._loaders = LoaderTracker(lambda: self.log.num_steps, self._after_training_epoch)
        follow_loader_subclasses(self._loaders)
        self._seeds = SeedRecorder(self.log)
        self._unknown_updates = UnknownUpdateDetector()
        self._gradient_averager = None
        if self.job.workers > 1 and self.is_exact and not self.job.uses_torch_groups:
            averages = GradientAverages(
                self.log, self._lockstep.allreduce, self.job.workers, self.models, self._report_unrecorded_gradients
            )
            self._gradient_averager = BackwardAverager(
                self.log, self.job.workers, averages, self._notify_of_gradient_reads, self._on_unaveraged_gradient_read
            )
            self._gradient_averager.before_average = self._sketch_own_gradients
        self._metric_states = MetricStates(self.models)
        self.evaluations = EvaluationRecorder(self.models, self.log)
        self._plain_models = PlainModels(
            self._before_plain_forward,
            self.remember_outputs,
            self.evaluations,
            observes_parts=not self.log.began_before_0_6,
        )
        self._snapshotter = ScriptSnapshotter(
            self.models,
            self.buffer_broadcaster_by_model,
            self.dist_optimizers,
            self._loaders,
            self.job.save_variables << 20,
            runtime.show_notice,
        )
        self._snapshotter.closure_results.append(self.closure_result)
        self._snapshotter.began_before_0_7 = self.log.began_before_0_7
        self._snapshotter.is_trusted = not self.log.replays_all_steps
        self._peer_copier = PeerCopier(runtime, self._snapshotter)
        self._weight_edits = WeightEditTracker(self.dist_optimizers, self.job.pace, self._report_lost_edit)
        self.extensions.append(self._weight_edits)
        self._budget = SnapshotTimeBudget()
        self._restore_report = RestoreReport()
        self._registration_by_index: dict[int, int] = {}
        self._sync_step_by_index: dict[int, int] = {}
        # Optimizer index -> its first step since the workers last synchronized.
        self._first_local_step_by_index: dict[int, int] = {}
        self._num_counted_steps = 0  # no failure can undo these steps
        self._num_registrations = 0
        self._must_snapshot = True
        # The kind of the step that the script is in; None between steps, and once the step has a snapshot.
        self._unsaved_step_kind: tuple[int, ...] | None = None
        self._snapshot_cost_s = 0.0
        self._last_step_s = time.monotonic()
        self._restored_step = 0
        self._num_inexact_steps = 0  # how many steps the replay has computed after its last snapshot
        self._first_step: tuple[int, float] | None = None  # number and time of this process's first step
        # The samples of the forward passes with autograd since the last step: [in evaluation mode, in training mode].
        self._samples_by_mode = [0, 0]
        self._syncs_gradients = True
        self._loss: Tensor | None = None
        self._has_replayed_gradients = False
        self._has_replayed_evaluation = False
        self._replay_warnings = ReplayWarnings(self.rank, runtime.show_notice)
        self._has_warned_of_unwrapped_step = False
        self._num_backward_passes = 0
        self._passes_at_step_by_index = dict[int, int]()  # the number of backward passes at an optimizer's last step
        self._stepped_registrations = set[int]()
        self._has_warned_of_unknown_update = False
        lookups = self.log.find_remembered(_LOOKUPS_CALL) if self.log.has_steps_to_replay else None
        first_lookups = None if lookups is None else msgspec.msgpack.decode(lookups, type=FileLookups)
        self._file_hider = NewFileHider(
            first_lookups, self.log.training_start_s, files.created_directories.created_before_restart
        )
        self._changed_texts = list[str]()
        self._start_s = time.time()
        self._line_remover: RepeatedLineRemover | None = None
        if self.log.is_replaying:
            files.start_write_protection(None).follow(self)
        self._end_replay_if_complete(has_stepped=False)

    @property
    def has_steps_to_replay(self) -> bool:
        return self.log.has_steps_to_replay

    is_behind = has_steps_to_replay  # the rest of ``CatchUpProgress``: a replay of steps has only one stage
    is_past_setup = has_steps_to_replay

    def share_secrets(self, index: int, data: bytes) -> bytes:
        return self._lockstep.share_secrets(index, data)

    # --- models and optimizers ---

    def register_model(self, model: nn.Module, *, sync_buffers: bool) -> None:
        """Broadcasts rank 0's values to the model on all ranks, as ``DistributedDataParallel`` does. A collective."""
        for extension in self.extensions:
            extension.before_wrap([model])
        with self.frozen_parameters.share_after_broadcast(model):
            self._broadcast_and_add_model(model, sync_buffers=sync_buffers)

    def _broadcast_and_add_model(self, model: nn.Module, *, sync_buffers: bool) -> None:
        if not self.models:
            # The script may seed by LOCAL_RANK. That does no harm, since the broadcast replaces these weights.
            may_differ = self.rank > 0 and self.local_rank_change.has_changed
            self._check_initial_weights("DistributedDataParallel", list(model.parameters()), may_differ=may_differ)
        self._num_registrations += 1
        tensors = [*model.named_parameters(), *(model.named_buffers() if sync_buffers else ())]
        # Broadcasts only new tensors: trained ones are already equal on all ranks, and may differ in a replay.
        if new := [
            (name, tensor)
            for name, tensor in tensors
            if model not in self.models and id(tensor) not in self.shared_param_ids
        ]:
            self.average_local_steps()
            self.log.flush()
            # In a replay, ignore a failed broadcast for any model but the first, since it may be a copy of newer
            # weights. A snapshot or the model's optimizer corrects its values afterwards.
            with suppress(*[ConfigError] * (bool(self.models) and self.log.has_steps_to_replay)):
                if not self.job.keeps_own_weights:
                    self.runtime.broadcast(new)
        if model not in self.models:
            self.models.append(model)
        self.runtime.script_state.models = list(self.models)
        self.shared_param_ids.update(map(id, model.parameters()))
        if self.job.workers > 1 and not self.job.keeps_own_weights:
            stepped = [self.dist_optimizers[index].optimizer for index in self._passes_at_step_by_index]
            self._unknown_updates.add_model(model, stepped)

    def _check_initial_weights(self, name: str, parameters: Sequence[Tensor], *, may_differ: bool = False) -> None:
        fingerprint = b"%d" % params_fingerprint(parameters)
        has_changed = self.log.remember(name, lambda: fingerprint) != fingerprint
        if has_changed and self.log.has_steps_to_replay and not may_differ:
            raise _other_initial_weights_error(self.rank)

    def wrap_new_optimizers(self) -> None:
        """Wraps the optimizers of DDP models, or all optimizers if there is only one worker. A collective."""
        live_optimizers.find_master_weights(self.models)
        for optimizer in live_optimizers.unwrapped():
            parameters = [parameter for parameter in parameter_set(optimizer) if parameter.requires_grad]
            num_shared = sum(id(parameter) in self.shared_param_ids for parameter in parameters)
            if self.shared_param_ids and optimizer in live_optimizers.with_master_weights:
                num_shared = len(parameters)
            if inner_optimizers(optimizer) != [optimizer] or not (num_shared or (parameters and self.job.workers == 1)):
                continue
            if 0 < num_shared < len(parameters) and self.job.workers > 1:
                self._prefer_torch_groups("an optimizer that also trains parameters outside DistributedDataParallel")
                if self.rank == 0:
                    self.runtime.show_notice(_PARTLY_SHARED_WARNING)
            if not self.dist_optimizers:  # the script may have loaded a checkpoint into DistributedDataParallel
                self._check_initial_weights("the first forward pass", optimizer.param_groups[0]["params"])
            live_optimizers.mark_wrapped(optimizer)
            if not num_shared:
                self.models += self._plain_models.add_models_of(parameters)
                self.runtime.script_state.models = list(self.models)
            self.average_local_steps()
            self.log.flush()
            with nullcontext() if num_shared else self._plain_models.keep_forward_pass(parameter_set(optimizer)):
                self._wrap_optimizer(optimizer, self, self.models)
            for outer in live_optimizers.outer_optimizers(optimizer):
                # Accelerate holds a reference to the unpatched ``step``.
                if hasattr(outer, "_optimizer_original_step_method"):
                    outer.__setstate__({})

    def register_optimizer(
        self,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        sparse_param_ids: set[int],
        *,
        replaces: int | None = None,
    ) -> DistOptimizerBase:
        with live_optimizers.ignore_new():
            dist_optimizer = super().register_optimizer(optimizer, names, sparse_param_ids, replaces=replaces)
        index = len(self.dist_optimizers) - 1 if replaces is None else replaces
        self._registration_by_index[index] = self.log.register_optimizer(index)
        self._unknown_updates.add_optimizer(optimizer)
        self._num_registrations += 1
        self._must_snapshot = True
        self._end_replay_if_complete(has_stepped=False)
        return dist_optimizer

    def check_unwrapped_step(self, optimizer: optim.Optimizer, has_closure: bool) -> None:
        """Handles a step of an unwrapped optimizer. Raises ConfigError, unless the optimizer trains only rank-local
        parameters in a script that also has a DDP model. A script without torch.distributed only gets a warning."""
        if trains_nothing(optimizer) and not has_closure:
            return
        if self.job.script_kind == "plain" and not (self.dist_optimizers or dist.is_initialized()):
            live_optimizers.mark_wrapped(optimizer)  # ignores this optimizer from now on
            if self.rank == 0 and not self._has_warned_of_unwrapped_step:
                self._has_warned_of_unwrapped_step = True
                if self.job.workers > 1:
                    self.runtime.show_notice(NEVER_WRAPPED_WARNING, UNWRAPPED)
                else:
                    self.runtime.show_notice(_NOT_SAVED_WARNING)
            return
        if not self.shared_param_ids.isdisjoint(map(id, parameter_set(optimizer))) or self.job.workers == 1:
            require_torch_groups(
                "an optimizer's first step with a closure, or without a backward pass", _TAKEOVER_REASON
            )
        if not self.models and dist.is_initialized():
            require_torch_groups("optimizer.step() without DistributedDataParallel")
        if not self.models:
            why = "paceline averages, saves and restores only the weights of models in DistributedDataParallel"
            refuse("optimizer.step() without DistributedDataParallel", why=why)

    # --- the fallback to torch's process groups ---

    def _prefer_torch_groups(self, what: str) -> None:
        """Starts the run again on them, unless that would lose steps or the options rule them out."""
        is_new_run = not self.runtime.variable_calls.restart_reason
        if is_new_run and self.log.num_steps <= FIRST_STEP_BEFORE_SKIP and can_use_torch_groups(self.job):
            require_torch_groups(what)

    def _on_unaveraged_gradient_read(self, location: str) -> None:
        self._prefer_torch_groups(f"a library that reads p.grad, in {location}")

    def _check_for_unknown_updates(self, *, has_script_ended: bool = False) -> None:
        """Raises ConfigError if the ranks would train apart."""
        self._unknown_updates.compare_weights(has_script_ended=has_script_ended)
        if not self._unknown_updates.has_found_update:
            return
        what = "weight updates without a torch.optim.Optimizer"
        if self._gradient_averager is None or not self._gradient_averager.is_averaging:
            require_torch_groups(what, "paceline averages the gradients in the step of such an optimizer")
        if not self._has_warned_of_unknown_update:
            self._prefer_torch_groups(what)
            self._has_warned_of_unknown_update = True
            self.runtime.show_notice(_UNKNOWN_UPDATE_WARNING, SHOW_ONCE)

    # --- forward and backward ---

    def before_training_forward(self, inputs: Any, *, syncs_gradients: bool) -> None:
        if not self.log.num_steps:  # before another rank can get a result of the wrong samples
            self.local_rank_change.check_given_ranks(self._loaders.list_shard_indices())
        self._check_for_unknown_updates()
        self.wrap_new_optimizers()
        self.evaluations.pause()
        self._syncs_gradients = syncs_gradients
        with suppress(ConfigError):
            self._samples_by_mode[any(model.training for model in self.models)] += count_samples(inputs)

    def _before_plain_forward(self, inputs: Any) -> None:
        if torch.is_grad_enabled():
            mode = any(model.training for model in self.models)
            with suppress(ConfigError):
                self._samples_by_mode[mode] = self._samples_by_mode[mode] or count_samples(inputs)

    def remember_outputs(self, outputs: list[Tensor]) -> None:
        max_bytes = MAX_RECORDED_OUTPUT_BYTES if self.is_exact else 16
        small = [output for output in outputs if output.nbytes <= max_bytes]
        self.has_true_outputs &= len(small) == len(outputs)
        self.log.remember_tensors(small)
        if not self.log.is_replaying:  # whose end gives all parameters their current values
            self._unknown_updates.after_forward(outputs)
        if (averager := self._gradient_averager) is not None and self._syncs_gradients:
            averager.after_forward(outputs)

    def _sketch_own_gradients(self) -> None:
        for dist_optimizer in self.dist_optimizers:
            dist_optimizer.sketch_gradient_early()

    def _notify_of_gradient_reads(self, text: str, kind: str) -> None:
        if not self.log.has_steps_to_replay:
            self.runtime.show_notice(text, kind)

    def _report_unrecorded_gradients(self) -> None:
        reason = "the averaged gradients of a replayed step were not kept, so it read other ones"
        self._restore_report.add_unrestored(["what follows from p.grad"], reason, suggests_keep=False)

    def before_backward(self, loss: Tensor, scale: float) -> None:
        """Called before each backward pass. ``scale``: the factor that a GradScaler has applied to ``loss``."""
        self.wrap_new_optimizers()
        if self._gradient_averager is not None:
            self._gradient_averager.averages.watcher.pause()
        self._num_backward_passes += 1
        is_unsaved = self.job.workers == 1 and not (self.dist_optimizers or self._has_warned_of_unwrapped_step)
        if is_unsaved and self._num_backward_passes == _BACKWARD_PASSES_BEFORE_WARNING and not self.log.is_replaying:
            self.runtime.show_notice(_NO_OPTIMIZER_WARNING)
        may_never_step = not self.dist_optimizers or (self._has_warned_of_unknown_update and not self.log.num_steps)
        if may_never_step and self._lockstep.is_stop_requested:
            raise KeyboardInterrupt
        self._has_replayed_gradients = self.log.is_replaying
        if loss.numel() == 1 and self.dist_optimizers:
            self.log.remember_tensors([loss])
            self._loss = (0 if self._loss is None else self._loss) + loss.detach() / scale

    def averaged_gradient_norm(self, dist_optimizer: Any, param_mask: bytes, norm_type: float) -> float:
        norm = 0.0
        # Request the norm even if the history contains it: the run counts each rank's requests.
        if not self.log.is_replaying:
            self.log.flush()
            averager = self._gradient_averager
            with nullcontext() if averager is None else averager.averages.watcher.paused():
                norm = super().averaged_gradient_norm(dist_optimizer, param_mask, norm_type)
        result: float = _FLOAT_STRUCT.unpack(self.log.remember("clip_grad_norm_", lambda: _FLOAT_STRUCT.pack(norm)))[0]
        return result

    def record_clip_coef(self, dist_optimizer: Any, clip_coef: Tensor) -> None:
        if not (self.log.is_replaying or clip_coef.isnan()):  # the gradients are then NaN too, and are dropped
            super().record_clip_coef(dist_optimizer, clip_coef)

    def log_evaluation(self, values: dict[str, float]) -> None:
        if values and self.rank == 0 and self.log.num_steps and not self.log.has_steps_to_replay:
            self.runtime.log(None, values)

    # --- steps ---

    def step_optimizer(self, index: int, *, skip_gradient: bool = False) -> bool:
        if not self._syncs_gradients:
            what = "optimizer.step() after a backward pass within no_sync"
            require_torch_groups(what, "paceline averages the gradients in every step")
        if self._is_empty_wrapped_step(index) and not skip_gradient:
            return False
        self._stop_watching_parameters(index)
        if self.runtime.finished and not self.runtime.may_finish_batch(index):
            self.runtime.stop_if_requested()
            raise SystemExit(0)  # ``--steps`` or ``--until-loss`` is reached
        if not self.log.num_steps:
            self._compare_start_of_script()
            for extension in self.extensions:
                extension.before_wrap(self._loaders.divided_loaders())
        if (averager := self._gradient_averager) is not None:
            self._are_gradients_averaged = averager.is_averaging
            averager.before_step()
            self.has_true_outputs &= averager.averages.has_true_values
        self._loaders.count_epoch_at_step()
        self.log.remember_tensors(
            [each for each in self._plain_models.buffers() if each.nbytes <= MAX_RECORDED_OUTPUT_BYTES]
        )
        self.log.remember_tensors(self._metric_states.tensors())
        samples = self._samples_by_mode[True] or self._samples_by_mode[False]  # an evaluation may lack ``no_grad``
        self._samples_by_mode = [0, 0]
        loss, self._loss = self._loss, None
        # A replay skips only between steps of the same kind. That keeps it from skipping the registration of a model or
        # an optimizer, and from confusing a normal step with one that a GradScaler dropped after an overflow.
        step_kind = self._num_registrations, index, skip_gradient
        try:
            if self.log.is_replaying:
                self._replay_step(index, step_kind)
                self._broadcast_buffers_if_weights_agree()
                return False
            self._record_step(index, step_kind)
            self._lockstep.report_batches(samples, self._loaders.epoch)
            self._invalidate_snapshot_if_on_device(index, step_kind)  # for a stop, which saves within the step
            result = super().step_optimizer(index, skip_gradient=skip_gradient)
            self._invalidate_snapshot_if_on_device(index, step_kind)
            if self._lockstep.requested_snapshot_step == self.log.num_steps or self._snapshotter.inexact_copies:
                self._exchange_copies(step_kind)
            if self.runtime.loop_state.is_checkpoint_due and not self.dist_optimizers[index].period.num_steps:
                self._take_snapshot(self._lockstep.replace_history)
            if loss is not None and index == max(self._sync_step_by_index, key=self._sync_step_by_index.__getitem__):
                self.runtime.log(float(loss), {})
            if self._is_on_device(index) and not self.runtime.finished:
                # The device has the only copy of the weights, so a later checkpoint would include their next edits.
                assert isinstance(self.runtime, LocalRuntime)
                self.runtime.components.checkpointer.save_if_due(next_optimizers=range(len(self.dist_optimizers)))
            self._broadcast_buffers_if_weights_agree()
            return result
        finally:
            self._unsaved_step_kind = None
            self.dist_optimizers[index].pending_sketch = None  # a replayed or skipped step has not taken it
            self.evaluations.after_step()
            if averager is not None:
                averager.after_step()
            self._last_step_s = time.monotonic()

    def _is_empty_wrapped_step(self, index: int) -> bool:
        """True for a step that follows no backward pass, and would change neither the weights nor the state."""
        if self.log.began_before_0_8 or self._passes_at_step_by_index.get(index) != self._num_backward_passes:
            return False
        dist_optimizer = self.dist_optimizers[index]
        has_gradients = any(parameter.grad is not None for parameter in dist_optimizer.parameters)
        has_state = dist_optimizer.spec.state_items or dist_optimizer.optimizer.state
        return not (has_gradients and has_state) and trains_nothing(dist_optimizer.optimizer)

    def _stop_watching_parameters(self, index: int) -> None:
        self._passes_at_step_by_index[index] = self._num_backward_passes
        if (registration := self._registration_by_index[index]) not in self._stepped_registrations:
            self._stepped_registrations.add(registration)
            dist_optimizer = self.dist_optimizers[index]
            parameters = dist_optimizer.parameters
            if dist_optimizer.optimizer in live_optimizers.with_master_weights:
                parameters = [each for model in self.models for each in model.parameters() if each.itemsize == 2]
            self._unknown_updates.record_step(parameters)

    def _invalidate_snapshot_if_on_device(self, index: int, step_kind: tuple[int, ...]) -> None:
        """Marks the variable snapshot as stale. On a GPU, the script's own optimizer takes the step, and may
        change its ``param_groups`` or draw random numbers."""
        if self._is_on_device(index):
            self._unsaved_step_kind = step_kind

    def _is_on_device(self, index: int) -> bool:
        return self.dist_optimizers[index].spec.process_group_backend == ON_DEVICE

    def _record_step(self, index: int, step_kind: tuple[int, ...]) -> None:
        if self._has_replayed_gradients:
            self._has_replayed_gradients = False
            reason = "it shares a backward pass with the step before, and was computed again with newer weights"
            self._restore_report.add_unrestored([f"the gradient of step {self.log.num_steps + 1}"], reason)
        self._files.logs.flush()
        number = self.log.num_steps + 1
        self._first_step = self._first_step or (number, time.monotonic())
        if not (period := self.dist_optimizers[index].period).num_steps:
            self._sync_step_by_index[index] = self._sync_step_by_index.get(index, 0) + 1 + period.num_ends_without_steps
            self._first_local_step_by_index[index] = number
        outputs = self.evaluations.encode_outputs()
        is_snapshot_due = self._is_snapshot_due(number)
        checksums = self._snapshotter.watched.compute_checksums(has_true_outputs=self._are_outputs_recorded)
        sync_step = self._sync_step_by_index[index]
        self.log.record_step(index, self._registration_by_index[index], sync_step, outputs, checksums)
        unsynced = (
            self._first_local_step_by_index[other]
            for other, each in enumerate(self.dist_optimizers)
            if each.period.num_steps
        )
        self._num_counted_steps = min(unsynced, default=number) - 1
        self._unsaved_step_kind = step_kind
        if is_snapshot_due:
            self._take_snapshot(self._lockstep.replace_history)
            self._clean_up_after_restart()
        self.log.flush()

    def snapshot_for_checkpoint(self) -> tuple[int, bytes] | None:
        """Called while a checkpoint is saved, which a stop does within its step. Returns a new history unless the
        current step has a snapshot. The caller stores it, since a remote worker cannot call its proxy here."""
        histories = list[bytes]()
        self._take_snapshot(histories.append)
        return (0, histories[0]) if histories else None

    def _take_snapshot(self, store_history: Callable[[bytes], None]) -> None:
        """Adds a snapshot to the step that the script is in, unless that step has one."""
        step_kind, self._unsaved_step_kind = self._unsaved_step_kind, None
        if step_kind is None:
            return
        start_s = time.thread_time()
        number = self.log.num_steps
        self.log.drop_large_results(AVERAGE_CALL, 2 * MAX_RECORDED_OUTPUT_BYTES)
        snapshot = self._snapshotter.take(self.log.num_calls, step_kind)
        if (averager := self._gradient_averager) is not None and averager.is_averaging:
            snapshot = averager.averages.add_to_snapshot(snapshot)
        repeated_steps = self.log.add_snapshot(snapshot, self._num_counted_steps)
        store_history(self.log.encode_for_storage())
        self._snapshot_cost_s = time.thread_time() - start_s
        self._must_snapshot = False
        self._budget.record_snapshot_cost(self._snapshot_cost_s, number)
        assert self._first_step is not None
        first_number, first_s = self._first_step
        step_s = (time.monotonic() - first_s) / max(number - first_number, 1)
        dropped_call = self.log.find_dropped_call(repeated_steps)
        self._replay_warnings.after_snapshot(repeated_steps, step_s, self._snapshotter.unsaved_names, dropped_call)

    def _is_snapshot_due(self, number: int) -> bool:
        """True if step ``number`` should take a snapshot. One is due after an evaluation or a save, because a replay
        would repeat these with newer weights. One is also due after a barrier, because files that the ranks exchanged
        there may be deleted."""
        is_affordable = self._budget.has_budget_left or time.monotonic() - self._last_step_s > self._snapshot_cost_s
        return (
            self._must_snapshot
            or number == FIRST_STEP_BEFORE_SKIP
            or self.log.is_large
            or ((self.evaluations.has_evaluated or self.log.has_new_barrier) and is_affordable)
            or (self.evaluations.has_evaluated and self._snapshotter.has_unsaved_model_copy())
            or (self._budget.may_be_due and self._budget.is_due(number))
        )

    def _after_training_epoch(self) -> None:
        self.average_local_steps()
        if not self._loaders.is_read_by_thread:  # else the script may be within a step
            epoch = self._loaders.epoch
            self._checks.after_epoch(f"after epoch {epoch} (step {self.log.num_steps})", epoch, None)

    def average_local_steps(self) -> None:
        if any(each.period.has_unsent_changes for each in self.dist_optimizers):
            self.log.flush()
            with self.master_weights.copy_changes_to_models():
                self._lockstep.average_local_steps()
        self._broadcast_buffers_if_weights_agree()
        self._lockstep.pull_exact_parameters()

    def _broadcast_buffers_if_weights_agree(self) -> None:
        """With local steps, replaces the broadcast before each forward pass, which would make the ranks wait in every
        step. A collective. A replay has no periods, so it broadcasts where the history says."""
        if (
            self.job.workers > 1
            and not self.is_exact
            and self.log.num_steps > self._last_buffer_broadcast_step
            and (
                self.log.is_recorded_next((COMPARISON_CALL, BROADCAST_CALL))
                if self.log.has_steps_to_replay or self.log.next_collective_name
                else not any(each.period.has_unsent_changes for each in self.dist_optimizers)
            )
        ):
            self._last_buffer_broadcast_step = self.log.num_steps
            for model in filter(self.syncs_buffers_by_model.get, self.models):
                BufferBroadcaster(model).broadcast(self.rank, self.log)  # a new one compares all buffers

    # --- replay ---

    def _replay_step(self, index: int, step_kind: tuple[int, ...]) -> None:
        self._has_replayed_evaluation |= self.evaluations.has_evaluated and self.evaluations.has_run_model
        steps = self.log.replay_step(index)
        for step in steps:
            self._sync_step_by_index[step.optimizer_index] = step.sync_step
        if (snapshot := steps[-1].snapshot) is not None:
            self._snapshotter.pass_snapshot()
            if snapshot.state:
                self._restore_report = RestoreReport()
                self._restored_step = self.log.num_steps
                self._has_replayed_evaluation = False
                self._snapshotter.restore(snapshot, step_kind, self._restore_report, skips=len(steps) > 1)
            if snapshot.gradients and self._gradient_averager is not None:
                self._gradient_averager.averages.restore_from_snapshot(snapshot)
        count = 0 if self.log.has_steps_to_replay else self.log.num_steps - self._restored_step
        differences = self._check_replayed_steps(count, steps[-1].checksums) if count else ReplayDifferences()
        if not self.log.has_steps_to_replay:
            # Only a checkpoint at ``sync`` has edits, and only if worker 0 has saved it itself, not through a proxy.
            is_resumed = self._lockstep.count_checkpoint_steps() is not None
            is_writer_local = self.rank > 0 or isinstance(self._lockstep, LockstepRuntime)
            self._weight_edits.after_replay(index, has_earlier_edits=is_resumed and self.is_exact and is_writer_local)
        self._end_replay_if_complete(has_stepped=True)
        self._snapshotter.inexact_copies = differences.copy_path_by_key
        has_peers = differences.copy_path_by_key and self.is_exact and not self.log.is_resumed
        if not (has_peers and self._peer_copier.request_copies(steps[-1], differences)):
            self._report_replayed(self._peer_copier.pop_inexact_names())

    @property
    def _are_outputs_recorded(self) -> bool:
        return self.has_true_outputs and self._plain_models.are_all_observed

    def _check_replayed_steps(self, count: int, checksums: dict[int, int]) -> ReplayDifferences:
        is_exact = self._are_outputs_recorded and not self._has_replayed_evaluation
        buffer_ids = {id(buffer) for model in self.models if self.is_exact for buffer in model.buffers()}
        steps = ReplayedSteps(count, checksums, is_exact, self._metric_states.metrics, buffer_ids)
        differences = self._snapshotter.find_replay_differences(steps)
        self._num_inexact_steps = count
        names = differences.names + [_EVALUATION_LABEL] * self._has_replayed_evaluation
        names += ["its optimizer's state"] * any(each.has_state_in_snapshots for each in self.dist_optimizers)
        self._report_replayed(names)
        return differences

    def _report_replayed(self, names: list[str]) -> None:
        count = self._num_inexact_steps
        reason = f"the last {count} steps before the interruption were computed again, with newer weights"
        self._restore_report.add_unrestored(names, reason, suggests_keep=False)

    def _exchange_copies(self, step_kind: tuple[int, ...]) -> None:
        """Answers before it waits, since two replaced ranks may have asked each other."""
        self._take_snapshot(self._lockstep.replace_history)
        self._lockstep.answer_snapshot_request(self.log.num_steps)
        if self._snapshotter.inexact_copies:
            self._peer_copier.copy_from_peers(self.log.num_steps)
            names = self._peer_copier.pop_inexact_names()
            self._report_replayed(names + [_EVALUATION_LABEL] * self.evaluations.has_run_model)
            self._clean_up_after_restart()
            self._unsaved_step_kind = step_kind
            self._take_snapshot(self._lockstep.replace_history)

    def _report_lost_edit(self) -> None:
        reason = "the script edits them before another optimizer's step, and the restart may have lost one such edit"
        self._restore_report.add_unrestored(["its weights"], reason, suggests_keep=False)

    def _compare_start_of_script(self) -> None:
        """Records the script's file lookups and string variables at the first step. In a replay, finds the strings that
        differ from the recorded ones."""
        self._file_hider.stop()
        self._seeds.stop()
        self.log.remember(_LOOKUPS_CALL, lambda: msgspec.msgpack.encode(self._file_hider.lookups))
        self._changed_texts = find_changed_texts(texts_with_digits(), self.log, "the first step")

    def _end_replay_if_complete(self, *, has_stepped: bool) -> None:
        if not self.log.is_replaying or self.log.has_steps_to_replay:
            return
        reason = "has another value at each start; if it names a directory, the earlier files are in the old one"
        self._restore_report.add_unrestored(map(VariableName, self._changed_texts), reason, suggests_keep=False)
        reason = "is a new directory; the earlier files are in that of the first start"
        self._restore_report.add_unrestored(self._file_hider.find_renamed_directories(), reason, suggests_keep=False)
        reason = "the history had no room for the results of early steps, so their replay used this rank's own values"
        self._restore_report.add_unrestored(self.log.dropped_calls, reason, suggests_keep=False)
        self.log.end_replay()
        self._lockstep.answer_snapshot_request(self.log.num_steps)  # in case the dead process was asked
        gradients = [(parameter, parameter.grad) for each in self.dist_optimizers for parameter in each.parameters]
        self._lockstep.join_after_replay(has_stepped)
        for parameter, gradient in gradients:  # restore the gradients: another optimizer may still need them
            parameter.grad = gradient
        for index in self._registration_by_index:
            is_within_period = self.dist_optimizers[index].period.num_steps > 0
            self._sync_step_by_index[index] = self._lockstep.count_pushed_steps(index) + is_within_period
            self._first_local_step_by_index[index] = self.log.num_steps + 1
        if self._files.write_protection is not None:
            self._files.write_protection.update_and_check_active()
        self._line_remover = RepeatedLineRemover(self._files, self.log.last_step_s)
        self._must_snapshot = True

    def _clean_up_after_restart(self) -> None:
        """Removes repeated log lines, and warns of values that were not restored. Called with each snapshot (the first
        step after a replay takes one), and at the script's end."""
        if self._line_remover is not None:
            self._line_remover.remove_lines()
        if text := self._restore_report.pop_message(f"the script of worker {self.rank}"):
            self.runtime.show_notice(text)

    def is_from_uncounted_steps(self, path: str) -> bool:
        """True if the file was written after the last step that the run has kept, but before the restart."""
        try:
            return 0 < self.log.last_step_s <= os.path.getmtime(path) < self._start_s
        except OSError:
            return False

    def explain_missing_file(self, error: FileNotFoundError) -> None:
        """Raises ConfigError if the file is missing in replayed code that the other ranks have already finished."""
        # The history may lack the last collective, so treat all code before this process's first real step as replay.
        if self.log.has_steps_to_replay or (self.job.workers > 1 and self.log.num_steps and self._first_step is None):
            raise ConfigError(
                f"the restarted script of worker {self.rank} repeats code that needs {error.filename}, which is gone",
                why="the ranks have probably passed results through files, and deleted these before the next step",
                fix="paceline resume, if the run has a checkpoint; else start a new run",
            ) from error

    def finish_script(self) -> None:
        """Called when the script has ended without an error. Raises ConfigError if it has skipped recorded steps."""
        if self.log.has_steps_to_replay:
            raise self.log.divergence_error("optimizer.step", "its end")
        self._check_for_unknown_updates(has_script_ended=True)
        self._report_replayed(self._peer_copier.pop_inexact_names())
        self._clean_up_after_restart()
        self.log.flush()
        if not self.runtime.finished:  # a run that ``--steps`` has ended may be resumed
            self._weight_edits.save_all_edits()


_TAKEOVER_REASON = (
    "paceline takes over an optimizer in the pass before its first step, or if a trial shows that it calls its closure "
    "once and does not use the loss"
)
_NOT_SAVED_WARNING = format_warning(
    "this optimizer's training is not saved: its first step has a closure, or follows no loss.backward()",
    why=_TAKEOVER_REASON,
    fix="pass the model and the optimizer to run.wrap",
)
_NO_OPTIMIZER_WARNING = format_warning(
    "nothing is saved so far: the script computes gradients, but steps no torch.optim.Optimizer",
    why="paceline saves and stops a script in optimizer.step(); without one, a restart repeats all training",
    fix="update the weights with one, such as torch.optim.SGD; in fastai, with OptimWrapper",
)
_UNKNOWN_UPDATE_WARNING = format_warning(
    "the script updates weights without a torch.optim.Optimizer, so no checkpoint has these updates",
    why="paceline saves a script in optimizer.step(); without one, a restart repeats all training",
)
_PARTLY_SHARED_WARNING = format_warning(
    "an optimizer also trains parameters outside DistributedDataParallel, whose gradients are averaged too",
    why="under torchrun, each rank would train its own copy of these",
    fix="add --process-groups torch",
)


def _other_initial_weights_error(rank: int) -> ConfigError:
    return ConfigError(
        f"the restarted script of worker {rank} begins with other weights than the first time",
        why="it has probably loaded a checkpoint that this run has written since, or uses an unseeded generator",
        fix="start a new run; if the script loads a checkpoint, give it one whose name it does not write to",
    )
