"""Saves a script's state during a step, and puts a restarted script into that state.

The state consists of the positions of the script's loops and loaders, the RNG states, and all values changed since the
first step (``core/variables``), whether by the script or by a library that runs its loop.
"""

from __future__ import annotations

import argparse
import itertools
import weakref
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import GeneratorType, SimpleNamespace
from typing import Any, Protocol

import msgspec
import torch
from torch import nn

from paceline.core.checkpoint.schedulers import HasOptimizer, find_schedulers
from paceline.core.interpreter.bytecode import analyze_liveness, innermost_loop_head
from paceline.core.interpreter.loop_positions import LoopPositions, loop_positions, restore_loop_positions
from paceline.core.interpreter.stack_frames import VariableScope, is_user_code
from paceline.core.process.user_traceback import defining_module_name
from paceline.core.restart.restore_report import RestoreReport, format_variable_path
from paceline.core.restart.unsaved_variables import UnsavedVariableNotices
from paceline.core.steps.call_site import script_call_site
from paceline.core.variables import value_nodes
from paceline.core.variables.model_copies import ModelCopyTracker, snapshot_limit_bytes
from paceline.core.variables.moved_devices import (
    accelerator_names,
    find_moved_devices,
    restore_moved_cuda_rngs,
)
from paceline.core.variables.object_attributes import is_captured_library, state_attributes
from paceline.core.variables.rng_states import NUM_CPU_RNGS, global_rng_states, global_rngs, set_rng_state
from paceline.core.variables.setup_texts import MISSING_TEXT_REASON
from paceline.core.variables.value_capture import ValueCapture
from paceline.core.variables.value_nodes import DescribedValue, ValueNode, VariablePath
from paceline.core.variables.value_restorer import MISMATCH_REASON, NOT_SAVED_REASON
from paceline.core.variables.variable_changes import (
    DescribedVariables,
    VariableChange,
    VariablesView,
    VariableTracker,
    diff_variables,
)
from paceline.errors import ConfigError
from paceline.extensions.ddp.data_parallel import BufferBroadcaster
from paceline.extensions.ddp.history import ScriptSnapshot, split_state
from paceline.extensions.ddp.libraries import is_library_machinery
from paceline.extensions.ddp.loader_positions import LoaderPosition, LoaderTracker, TrackedBatches
from paceline.extensions.ddp.metric_states import is_small_tensor
from paceline.extensions.ddp.script_position import ScriptPosition, find_script_position, is_suspended_in_script

# A pseudo-scope for the objects that training changes, even if no variable of the script refers to them.
_TRAINING_SCOPE = "(training)"
# Up to version 0.5, this attribute of DistributedDataParallel held the counters of its ``BufferBroadcaster``.
_OLD_BUFFER_SYNC_ATTRIBUTE = "_buffer_sync_state"
_WEIGHT_INDEPENDENT_KINDS = (value_nodes.IGNORED, value_nodes.RNG, value_nodes.COUNTING_ITERATOR)


class _SavedScript(msgspec.Struct, frozen=True):
    changes: list[VariableChange]
    loops: LoopPositions
    loaders: list[LoaderPosition]
    epoch: int
    rng_states: list[bytes]
    model_devices: tuple[str, ...] = ()  # the model's accelerators


class SavedOptimizer(HasOptimizer, Protocol):
    """An optimizer whose ``parameters`` are saved outside of snapshots."""

    @property
    def parameters(self) -> Sequence[nn.Parameter]: ...

    @property
    def has_state_in_snapshots(self) -> bool: ...


class ScriptSnapshotter:
    def __init__(
        self,
        models: Sequence[nn.Module],
        buffer_broadcaster_by_model: Mapping[nn.Module, BufferBroadcaster],
        dist_optimizers: Sequence[SavedOptimizer],
        loaders: LoaderTracker,
        max_bytes: int,
        show_notice: Callable[[str, str], None],
    ) -> None:
        self._models = models
        self._buffer_broadcaster_by_model = buffer_broadcaster_by_model
        self._dist_optimizers = dist_optimizers
        self._loaders = loaders
        self._max_bytes = max_bytes
        self._model_copies = ModelCopyTracker(lambda: models)
        self.closure_results = list[SimpleNamespace]()
        self._unsaved_notices = UnsavedVariableNotices(show_notice)
        self._position = ScriptPosition()  # set only inside ``_at_current_position``
        self._variables = VariableTracker(self._new_capture, self._scopes)
        self.is_trusted = True  # False once a skip has failed: snapshots then lack something
        self.unsaved_names: list[str] = []  # names of the values that the latest snapshot could not save
        self._values_after_restore: DescribedVariables | None = None
        # ``id`` -> tensor. A later tensor, such as a batch, may reuse a freed tensor's ``id``; weak references drop the
        # stale entry.
        self._tensors_after_restore = weakref.WeakValueDictionary[int, Any]()

    def _new_capture(self) -> ValueCapture:
        trained = [parameter for each in self._dist_optimizers for parameter in each.parameters]
        # Leave out evaluation loaders: libraries make one for each evaluation, and a snapshot would copy its data set.
        ignored = [*(each.optimizer for each in self._dist_optimizers), *self._loaders.evaluation_loaders()]
        capture = self._create_capture(trained, set(map(id, ignored)))
        # Capture the models first, so that a large model does not use up another variable's size budget.
        for model in self._models:
            capture.describe(model)
        return capture

    def _create_capture(self, trained: list[nn.Parameter], ignored_ids: set[int]) -> ValueCapture:
        return ValueCapture(trained, ignored_ids)

    def _scopes(self) -> dict[str, VariableScope]:
        groups = [as_object(group) for each in self._dist_optimizers for group in each.optimizer.param_groups]
        lists = {
            "model": self._models,
            "param_group": groups,
            "scheduler": find_schedulers(self._dist_optimizers),
            "closure_result": self.closure_results,
            "iterator": self._position.iterator_objects,
            "buffer_sync": [each.state for each in self._buffer_broadcaster_by_model.values()],
            "optimizer": [
                as_object(vars(each.optimizer)) for each in self._dist_optimizers if each.has_state_in_snapshots
            ],
        }
        objects = {f"{kind}_{index}": item for kind, items in lists.items() for index, item in enumerate(items)}
        return self._position.scopes | {_TRAINING_SCOPE: VariableScope(objects)}

    def _at_current_position(self, action: Callable[[], Any]) -> Any:
        self._position = find_script_position()
        try:
            self._variables.record_initial_values()
            return action()
        finally:
            self._position = ScriptPosition()

    # --- saving ---

    def has_unsaved_model_copy(self) -> bool:
        return self._model_copies.has_unsaved_copy(
            lambda: VariablesView(find_script_position().scopes, self._new_capture())
        )

    def take(self, num_calls: tuple[int, int], step_kind: tuple[int, ...]) -> ScriptSnapshot:
        """Returns a snapshot of the script. A replay skips only between steps of the same ``step_kind``."""
        snapshot: ScriptSnapshot = self._at_current_position(lambda: self._take(num_calls, step_kind))
        return snapshot

    def _take(self, num_calls: tuple[int, int], step_kind: tuple[int, ...]) -> ScriptSnapshot:
        position = self._position
        view = self._variables.current_view()
        iterations = self._loaders.open_iterations()
        parameters = (parameter for model in self._models for parameter in model.parameters())
        limit_bytes = snapshot_limit_bytes(self._max_bytes, (*parameters, *view.value_capture.model_tensors))
        changes = [each for each in self._variables.collect_changes(view, limit_bytes) if not _is_machinery(each)]
        self._unsaved_notices.name_too_large(changes)
        self._model_copies.record_snapshot(view)
        self.unsaved_names = [
            *position.immovable_iterators,
            *(format_variable_path(change.path) for change in changes if not _is_saved(change)),
            *self._find_hidden_state(view),
            *["what made an earlier replay fail"] * (not self.is_trusted),
        ]
        saved = _SavedScript(
            changes,
            loop_positions(position.scopes),
            [batches.checked_position() for batches in iterations.values()],
            self._loaders.epoch,
            global_rng_states(),
            accelerator_names(view.value_capture.model_tensors),
        )
        return ScriptSnapshot(
            self._site(step_kind),
            position.loop_counters,
            not self.unsaved_names,
            num_calls,
            split_state(msgspec.msgpack.encode(saved)),
        )

    def _site(self, step_kind: tuple[int, ...]) -> int:
        modes = [[module.training for module in model.modules()] for model in self._models]
        trainable = [[parameter.requires_grad for parameter in model.parameters()] for model in self._models]
        schedulers = [type(scheduler).__name__ for scheduler in find_schedulers(self._dist_optimizers)]
        training = [list(self._loaders.open_iterations()), step_kind, modes, trainable, schedulers]
        return zlib.crc32(repr(self._position.signature + training).encode())

    def _find_hidden_state(self, view: VariablesView) -> list[str]:
        """Returns the names of iterators in the script's variables whose position can be neither saved nor observed."""
        values = view.value_capture.values_by_id.values()
        generators = (value for value in values if type(value) is GeneratorType and is_suspended_in_script(value))
        return [
            *(f"the generator {each.__qualname__}" for each in generators if not self._position.has_generator(each)),
            *("itertools.cycle" for each in values if type(each) is itertools.cycle),
            *["a loader that another thread reads"] * self._loaders.is_read_by_thread,
        ]

    # --- restoring ---

    def pass_snapshot(self) -> None:
        """Records the variables' initial values without taking a snapshot. A replay calls this where the original
        process took one, so that both measure changes from the same values."""
        self._at_current_position(lambda: None)

    def restore(
        self, snapshot: ScriptSnapshot, step_kind: tuple[int, ...], report: RestoreReport, *, skips: bool
    ) -> None:
        """Restores the script's variables and loops. ``skips``: True if the script jumps ahead to the snapshot's
        step, False if it has reached that step by itself. Raises ConfigError."""
        try:
            saved = msgspec.msgpack.decode(snapshot.joined_state, type=_SavedScript)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ConfigError(f"the stored snapshot of the script is damaged: {error}") from None

        def restore() -> None:
            saved.changes[:] = map(self._migrate_buffer_counters, saved.changes)
            if skips:
                self._move_loops(saved, report)
            elif not self._is_at_position(saved):
                is_movable = not (self._position.immovable_iterators or self._loaders.is_read_by_thread)
                if not is_movable or self._site(step_kind) != snapshot.site:
                    raise _other_position_error()
                self._move_loops(saved, report)
                view = self._variables.current_view()
                view.describe_live_variables()
                reason = "the replay took another path, and this position cannot be set"
                report.add_unrestored(self._find_hidden_state(view), reason, suggests_keep=False)
            self._restore_variables(saved, report)

        self._at_current_position(restore)

    def _migrate_buffer_counters(self, change: VariableChange) -> VariableChange:
        if _OLD_BUFFER_SYNC_ATTRIBUTE in change.path:
            start = change.path.index(_OLD_BUFFER_SYNC_ATTRIBUTE) + 1
            owners = _parent_objects(change.path[:start], self._variables.current_view())
            for index, broadcaster in enumerate(self._buffer_broadcaster_by_model.values()):
                if owners and getattr(owners[-1], "_buffer_broadcaster", None) is broadcaster:
                    path = (_TRAINING_SCOPE, f"buffer_sync_{index}", *change.path[start:])
                    return msgspec.structs.replace(change, path=path)
        return change

    def _is_at_position(self, saved: _SavedScript) -> bool:
        def counters(loops: LoopPositions) -> list[list[list[int]]]:
            return sorted(filter(any, loops.values()))

        counts = [batches.position.num_batches for batches in self._loaders.open_iterations().values()]
        # A thread reads ahead by chance, and an abandoned iteration stays open until it is garbage-collected.
        is_comparable = len(counts) == len(saved.loaders) and not self._loaders.is_read_by_thread
        are_loaders_equal = not is_comparable or counts == [target.num_batches for target in saved.loaders]
        return are_loaders_equal and counters(loop_positions(self._position.scopes)) == counters(saved.loops)

    def _move_loops(self, saved: _SavedScript, report: RestoreReport) -> None:
        # Restore variables first: samplers may read them.
        self._variables.apply_changes(saved.changes, reset_other_changes=True)
        iterations = list(self._loaders.open_iterations().values())
        failed = restore_loop_positions(self._position.scopes, saved.loops, is_within_epoch=False)
        if failed or len(iterations) != len(saved.loaders):
            raise ConfigError(
                f"the restarted script cannot skip to its last step: {(*failed, 'a loader')[0]} is not as it was",
                why="the script was edited, or begins elsewhere than the first time",
                fix="resume with the unchanged script, or start a new run",
            )
        frames = {name: scope.frame for name, scope in self._position.scopes.items() if name not in saved.loops}
        unsaved = [f"the counters of {name}" for name, frame in frames.items() if frame and is_user_code(frame.f_code)]
        report.add_unrestored(unsaved[-1:], "an earlier version of paceline has not saved them", suggests_keep=False)
        for reason in filter(None, map(TrackedBatches.move_to, iterations, saved.loaders)):
            report.add_unrestored(["the rest of the epoch"], reason, suggests_keep=False)

    def _restore_variables(self, saved: _SavedScript, report: RestoreReport) -> None:
        failures = self._variables.apply_changes(saved.changes, reset_other_changes=True)
        view = self._variables.current_view()
        for path, reason in failures.items():
            # The path may lead, through a closure or an attribute, to a library object that was saved only in part.
            inner_path = (*path, "") if reason == NOT_SAVED_REASON and len(path) > 2 else path
            kinds = _parent_types(path, view)[-1:] + _parent_types(inner_path, view)[-1:]
            # Libraries make their loaders and files anew. But a saved value that does not fit is lost state.
            is_lost = reason in (MISMATCH_REASON, MISSING_TEXT_REASON) and _OLD_BUFFER_SYNC_ATTRIBUTE not in path
            if is_lost or not _is_library_state(path, kinds):
                report.add_unrestored([format_variable_path(path)], reason, suggests_keep=False)
        for generator, rng_state in zip(global_rngs(), saved.rng_states, strict=False):
            set_rng_state(generator, rng_state)
        moved = find_moved_devices(saved.model_devices, accelerator_names(view.value_capture.model_tensors))
        restore_moved_cuda_rngs(saved.rng_states[NUM_CPU_RNGS:], moved)
        self._loaders.epoch = saved.epoch
        self._values_after_restore = view.describe_live_variables()
        self._tensors_after_restore = weakref.WeakValueDictionary(
            {key: value for key, value in view.value_capture.values_by_id.items() if isinstance(value, torch.Tensor)}
        )

    def names_changed_since_restore(
        self, num_steps: int, metrics: Sequence[nn.Module], *, had_true_outputs: bool
    ) -> list[str]:
        """Returns the variables that may be wrong because the last ``num_steps`` steps were replayed with newer
        weights. If the replay used the recorded model outputs, only tensors shaped like a parameter can be wrong.
        The numbers and small tensors of ``metrics`` were recorded."""
        before = self._values_after_restore or {}
        self._values_after_restore = None
        shapes = [list(parameter.shape) for each in self._dist_optimizers for parameter in each.parameters]

        def may_be_wrong(path: VariablePath, old: DescribedValue, new: DescribedValue) -> bool:
            if not isinstance(new, ValueNode):
                is_counter = type(old) is int and type(new) is int and (new - old) % num_steps == 0
                return not (had_true_outputs or is_counter or isinstance(new, bool))
            is_tensor = new.kind == value_nodes.TENSOR
            shape = new.details[3:]
            if had_true_outputs:
                is_same = isinstance(old, ValueNode) and old.object_id == new.object_id
                is_kept = len(path) > 2 or (is_same and new.object_id in self._tensors_after_restore)
                return is_tensor and is_kept and shape in shapes and path[-1] not in ("running_mean", "running_var")
            is_token_batch = is_tensor and len(shape) > 1 and "int" in str(new.details[0])
            return not is_token_batch and new.kind not in _WEIGHT_INDEPENDENT_KINDS

        def find() -> list[str]:
            view = self._variables.current_view()
            return [
                format_variable_path(path)
                for path, old, new in diff_variables(before, view.describe_live_variables())
                if may_be_wrong(path, old, new)
                and not _is_library_state(path, (base for kind in _parent_types(path, view) for base in kind.__mro__))
                and _accumulates(path, view)
                and not _is_recorded_by_metric(path, view, metrics)
            ]

        names: list[str] = self._at_current_position(find)
        return names


def _other_position_error() -> ConfigError:
    return ConfigError(
        f"the restarted script has repeated its steps, but its loops around {script_call_site()[1]} have other "
        "counters than the first time, and cannot be set",
        why="the script was edited, or a loop's length depends on the weights, a clock or unseeded random numbers",
        fix="resume with the unchanged script, or start a new run",
    )


def as_object(attributes: dict[str, Any]) -> argparse.Namespace:
    """Returns an object whose ``__dict__`` is ``attributes``, so that restoring the object updates the dict in
    place."""
    holder = argparse.Namespace()
    holder.__dict__ = attributes
    return holder


def _is_saved(change: VariableChange) -> bool:
    return change.is_saved and not (isinstance(change.value, ValueNode) and change.value.kind == value_nodes.OPAQUE)


def _is_machinery(change: VariableChange) -> bool:
    return isinstance(change.value, ValueNode) and is_library_machinery(change.value)


def _parent_objects(path: VariablePath, view: VariablesView) -> list[Any]:
    """For the path of ``trainer.state.step``, returns ``trainer`` and ``trainer.state``. Leaves out containers."""
    children: Any = view.scopes[str(path[0])].read_variables() if path[0] in view.scopes else {}
    owners = list[Any]()
    for key in path[1:-1]:
        try:
            owner = children[key]
        except (LookupError, TypeError):
            break
        children = owner if isinstance(owner, dict | list | tuple) else state_attributes(owner) or {}
        owners += [owner] * (children is not owner)
    return owners


def _parent_types(path: VariablePath, view: VariablesView) -> list[type]:
    return [*map(type, _parent_objects(path, view))]


def _is_library_state(path: VariablePath, kinds: Iterable[type]) -> bool:
    modules = [defining_module_name(kind) for kind in kinds]
    # ``evaluate.load`` copies a metric's code to a cache directory, where it would be mistaken for user code.
    is_in_library_object = any(is_captured_library(name) or name.startswith("evaluate_modules.") for name in modules)
    is_own = _OLD_BUFFER_SYNC_ATTRIBUTE in path or str(path[1]).startswith(
        ("param_group_", "buffer_sync_", "closure_result_")
    )
    return is_own or is_in_library_object or is_captured_library(str(path[0]))


def _is_recorded_by_metric(path: VariablePath, view: VariablesView, metrics: Sequence[nn.Module]) -> bool:
    owner = next(reversed(_parent_objects(path, view)), None)
    value = vars(owner).get(str(path[-1]), ()) if any(owner is metric for metric in metrics) else ()
    return value is None or type(value) is int or is_small_tensor(value)


def _accumulates(path: VariablePath, view: VariablesView) -> bool:
    """False for a variable that is overwritten in every step, such as the batch or the loss."""
    scope = view.scopes[str(path[0])]
    if scope.frame is None:
        return True
    if (head := innermost_loop_head(scope.frame.f_code, scope.frame.f_lasti)) is None:
        return scope.module_globals is not None or len(path) > 2
    return path[1] not in analyze_liveness(scope.frame.f_code, head).dead_in_loop_body
