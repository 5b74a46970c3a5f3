"""Creates optimizers of the user's class that update a part of the parameters, in any process.

Such a *clone* has the same class and hyper-parameters, but its own parameters and state. If a class is elementwise, as
Adam is, a part may be any range of values or rows; for other classes, a part consists of whole parameters.
"""

from __future__ import annotations

import importlib
import inspect
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch
from torch import optim
from torch.utils import _pytree as pytree

from paceline.core.params.flat_layout import FlatLayout
from paceline.errors import ConfigError
from paceline.protocol.lr_scaling import NO_SCALING, StepScaling, scale_settings

ELEMENTWISE_OPTIMIZERS = (
    optim.SGD,
    optim.Adam,
    optim.AdamW,
    optim.RMSprop,
    optim.Adagrad,
    optim.Adadelta,
    optim.Adamax,
    optim.NAdam,
    optim.RAdam,
    optim.ASGD,
    optim.Rprop,
    optim.SparseAdam,
)
_PER_PARAMETER_OPTIMIZERS = tuple(getattr(optim, name) for name in ("Adafactor", "Muon") if hasattr(optim, name))
_FUSED_ON_CPU = (optim.SGD, optim.Adam, optim.AdamW, optim.Adagrad)
# torch 2.13's fused SGD on the CPU does not update bfloat16 and float16 parameters.
_FUSED_DTYPES = (torch.float32, torch.float64)
# In the hyper-parameters that a worker sends for a step: its ``StepScaling``, unless nothing is scaled.
SCALING_KEY = "paceline.scaling"
ParamGroup = dict[str, Any]
OptimizerFromGroups = Callable[[list[ParamGroup]], optim.Optimizer]


class OptimizerStateItem(msgspec.Struct, frozen=True):
    """One item of the state that an optimizer keeps for a parameter, such as a moment of Adam.

    ``kind``: "like" (a tensor with the parameter's shape), "tensor" (any other tensor), "int" or "float".
    """

    param_index: int
    key: str
    kind: str
    dtype: str
    shape: tuple[int, ...]


def is_elementwise(optimizer_class: type) -> bool:
    """True if the optimizer updates each value independently, so parameters can be sliced. False for subclasses of
    torch's optimizers."""
    return optimizer_class in ELEMENTWISE_OPTIMIZERS


def needs_unsharded_step(optimizer_class: type) -> bool:
    """True for third-party and custom optimizer classes, which must update all parameters in one call
    (unsharded_step.py)."""
    return optimizer_class not in (*ELEMENTWISE_OPTIMIZERS, *_PER_PARAMETER_OPTIMIZERS)


def check_optimizer_supported(optimizer: optim.Optimizer, *, servers: int = 0) -> None:
    """Raises ConfigError for an optimizer that workers cannot share."""
    if any(hasattr(parameter, "to_local") for parameter in parameter_set(optimizer)):
        raise ConfigError(
            "each process has only a part of the model's parameters, as after fully_shard",
            why="FSDP2 trains by itself, with torchrun; a paceline worker needs whole parameters",
            fix="remove fully_shard; if the model is too large for one process: --layout pipeline:2",
        )
    if servers and needs_unsharded_step(type(optimizer)):
        serializable = [serializable_custom_attributes(optimizer), *get_hyperparameters(optimizer)]
        required = [
            custom_attribute_names(optimizer),
            *(group.keys() - _NON_HYPERPARAMETER_KEYS for group in optimizer.param_groups),
        ]
        missing = [
            name
            for names, available in zip(required, serializable, strict=True)
            for name in names
            if name not in available
        ]
        if missing:
            raise ConfigError(
                f"{type(optimizer).__name__} does not work with parameter servers: they cannot be sent {missing[0]!r}",
                why="a server creates the optimizer again from its settings: numbers, text and lists of them",
                fix="--servers 0",
            )


def requires_closure(step: Callable[..., Any]) -> bool:
    closure = inspect.signature(step).parameters.get("closure")
    return closure is not None and closure.default is inspect.Parameter.empty


def bind_empty_closure(step: Callable[..., Any]) -> Callable[[], Any]:
    """Returns a step that needs no argument, for gradients that exist already."""
    return partial(step, closure=lambda: None) if requires_closure(step) else step


def inner_optimizers(optimizer: optim.Optimizer) -> list[optim.Optimizer]:
    """Returns the inner optimizers of a wrapper optimizer if they cover all its parameters, else ``[optimizer]``."""
    containers = [value for value in [*vars(optimizer).values()] if isinstance(value, optim.Optimizer | list | tuple)]
    candidates = [
        candidate for value in containers for candidate in (value if isinstance(value, list | tuple) else [value])
    ]
    inner = [candidate for candidate in candidates if isinstance(candidate, optim.Optimizer)]
    if not parameter_set(optimizer) <= {parameter for candidate in inner for parameter in parameter_set(candidate)}:
        return [optimizer]
    return [innermost for candidate in inner for innermost in inner_optimizers(candidate)]


def parameter_set(optimizer: optim.Optimizer) -> set[torch.Tensor]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}


def custom_attribute_names(optimizer: optim.Optimizer) -> list[str]:
    if type(optimizer) in ELEMENTWISE_OPTIMIZERS:
        return []
    return [name for name in vars(optimizer) if name not in _STANDARD_ATTRIBUTES and not name.startswith("_")]


def serializable_custom_attributes(optimizer: optim.Optimizer) -> ParamGroup:
    """Returns the attributes that a custom optimizer class has added, except those that cannot be serialized."""
    custom = {name: getattr(optimizer, name) for name in custom_attribute_names(optimizer)}
    return {name: to_plain_value(value) for name, value in custom.items() if is_serializable(value)}


def is_additive_update(optimizer: optim.Optimizer, dtype: torch.dtype) -> bool:
    """True if a step is just ``table += rate * gradient``, so duplicate rows of a sparse gradient need not be summed
    first. False for 16-bit tables, since their duplicates must be summed in 32 bits.
    """
    return type(optimizer) is optim.SGD and dtype in (torch.float32, torch.float64)


def reject_sparse_adam_dense_params(optimizer: optim.Optimizer, layout: FlatLayout) -> None:
    """Raises ConfigError if SparseAdam has a parameter with a dense gradient."""
    dense = next((entry.name for entry in layout.entries if not entry.sparse_row_length), None)
    if isinstance(optimizer, optim.SparseAdam) and dense is not None:
        raise ConfigError(
            f"SparseAdam has {dense}, whose gradient is dense",
            why="SparseAdam takes only the weights of nn.Embedding and nn.EmbeddingBag with sparse=True, in a wrapped "
            "model",
            fix="use Adam for the other parameters, and give the model to run.wrap: "
            "model, optimizer = run.wrap(model, optimizer)",
        )


def get_hyperparameters(optimizer: optim.Optimizer) -> list[ParamGroup]:
    """Returns each parameter group's hyper-parameters as plain values. Sets ``capturable`` to False, since torch
    refuses it on the CPU. For a user-defined optimizer class, leaves out values that cannot be sent to other
    processes."""
    skip_unserializable = needs_unsharded_step(type(optimizer))
    return [
        {
            key: False if key == "capturable" else to_plain_value(value)
            for key, value in group.items()
            if key not in _NON_HYPERPARAMETER_KEYS and (not skip_unserializable or is_serializable(value))
        }
        for group in optimizer.param_groups
    ]


def load_hyperparameters(optimizer: optim.Optimizer, groups: Sequence[ParamGroup]) -> None:
    """Copies hyper-parameters from ``groups``, skipping unknown keys. Raises ConfigError if the group count differs."""
    if len(groups) != len(optimizer.param_groups):
        raise ConfigError(
            f"received settings of {len(groups)} parameter groups; the optimizer has {len(optimizer.param_groups)}"
        )
    for group, new in zip(optimizer.param_groups, groups, strict=True):
        for key, value in new.items():
            if key not in group or key == "capturable":
                continue
            if isinstance(group[key], torch.Tensor):
                group[key].fill_(value)
            else:
                group[key] = tuple(value) if isinstance(group[key], tuple) and isinstance(value, list) else value


def load_optimizer_state(optimizer: optim.Optimizer, states: Iterable[tuple[torch.Tensor, ParamGroup]]) -> None:
    """Loads each parameter's state into the optimizer, on that parameter's device. As in torch's ``load_state_dict``,
    ``step`` stays on the CPU unless a kernel on the device reads it: otherwise, each step would wait for the device."""
    groups = [group for group in optimizer.param_groups if group.get("fused") or group.get("capturable")]
    step_on_device = {parameter for group in groups for parameter in group["params"]}
    for parameter, state in states:
        optimizer.state[parameter] = {
            key: value.to("cpu" if key == "step" and parameter not in step_on_device else parameter.device, copy=True)
            if isinstance(value, torch.Tensor)
            else pytree.tree_map_only(torch.Tensor, torch.clone, value)
            for key, value in state.items()
        }


def has_lr(group: ParamGroup) -> bool:
    return group.get("lr") is not None


def with_scaling(groups: Sequence[ParamGroup], scaling: StepScaling) -> list[ParamGroup]:
    return [group | scale_settings(group, scaling) for group in groups]


@contextmanager
def scaled_in_place(groups: Sequence[ParamGroup], scaling: StepScaling) -> Iterator[None]:
    """Scales the settings for a step. If the step changes one of them, the script's value changes in proportion."""
    changes = [(group, key, group[key], new) for group in groups for key, new in scale_settings(group, scaling).items()]
    for group, key, _, scaled in changes:
        group[key] = scaled
    try:
        yield
    finally:
        for group, key, own, scaled in changes:
            if group[key] is scaled:
                group[key] = own
            elif key != "betas":
                group[key] = group[key] * (own / scaled if scaled else 1 / scaling.lr)


class HyperparameterWatcher:
    def __init__(self, optimizer: optim.Optimizer) -> None:
        self.optimizer = optimizer
        self._last_hyperparameters: list[ParamGroup] = []

    def poll_changes(self, scaling: StepScaling = NO_SCALING) -> list[ParamGroup] | None:
        """Returns the hyper-parameters if they have changed since the last call, else None."""
        hyperparameters = get_hyperparameters(self.optimizer)
        if scaling != NO_SCALING:
            hyperparameters[0][SCALING_KEY] = scaling
        if hyperparameters == self._last_hyperparameters:
            return None
        self._last_hyperparameters = hyperparameters
        return hyperparameters


_NON_HYPERPARAMETER_KEYS = frozenset(("params", "param_names"))
_PLAIN_TYPES = frozenset((bool, int, float, type(None)))


def to_plain_value(value: Any) -> Any:
    """Converts one-element tensors and arrays to numbers, and tuples to lists."""
    # Fast path: this runs for every setting in every step, and the checks below take ten times as long.
    if type(value) in _PLAIN_TYPES:
        return value
    if isinstance(value, torch.Tensor | np.generic | np.ndarray) and math.prod(value.shape) == 1:
        return value.item()
    if isinstance(value, tuple | list):
        return [to_plain_value(item) for item in value]
    return value


def is_serializable(value: Any) -> bool:
    """True for plain values. False for tensors, since a custom optimizer may not accept a number instead."""
    if isinstance(value, list | tuple):
        return all(map(is_serializable, value))
    return value is None or isinstance(value, bool | int | float | str | bytes | np.generic)


def lists_to_tuples(plain: ParamGroup) -> ParamGroup:
    """Turns lists back into tuples, such as Adam's betas: ``encode_hyperparameters`` turns tuples into lists."""
    return {key: tuple(value) if isinstance(value, list) else value for key, value in plain.items()}


def encode_hyperparameters(groups: list[ParamGroup]) -> bytes:
    """Encodes hyper-parameters. Raises ConfigError unless all are numbers, text, booleans, None or sequences."""
    try:
        return msgspec.msgpack.encode(groups)
    except (TypeError, OverflowError) as error:
        raise ConfigError(
            f"the optimizer's param_groups have a value that cannot be sent to other processes: {error}",
            fix="keep only numbers, text, booleans, None and lists of them in param_groups",
        ) from None


def decode_hyperparameters(data: bytes) -> list[ParamGroup]:
    try:
        groups: list[ParamGroup] = msgspec.msgpack.decode(data, type=list[dict[str, Any]])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, TypeError) as error:
        raise ConfigError(f"received invalid optimizer settings: {error}") from None
    return [lists_to_tuples(group) for group in groups]


def clone_optimizer(source: Mapping[str, Any], optimizer_class: type, groups: list[ParamGroup]) -> optim.Optimizer:
    """Returns a new optimizer of this class for ``groups`` (including ``params``), without state and hooks.

    ``source``: the attributes of the user's optimizer; empty in a parameter server. Does not call the constructor,
    since some constructors do not accept the class's own ``defaults`` as arguments.
    """
    optimizer: optim.Optimizer = object.__new__(optimizer_class)
    copied = {
        name: value
        for name, value in source.items()
        if not name.startswith("_optimizer_")
        and not callable(getattr(optimizer_class, name, None))  # skips replaced methods (schedulers replace ``step``)
    }
    vars(optimizer).update(copied)
    vars(optimizer).update(
        # If ``source`` has no ``defaults``, take the values of the first parameter group.
        defaults=dict(
            copied.get("defaults") or {k: v for k, v in groups[0].items() if k not in _NON_HYPERPARAMETER_KEYS}
        ),
        state=defaultdict(dict),
        param_groups=groups,
        _optimizer_step_pre_hooks=OrderedDict(),
        _optimizer_step_post_hooks=OrderedDict(),
        _optimizer_state_dict_pre_hooks=OrderedDict(),
        _optimizer_state_dict_post_hooks=OrderedDict(),
        _optimizer_load_state_dict_pre_hooks=OrderedDict(),
        _optimizer_load_state_dict_post_hooks=OrderedDict(),
        # torch's constructor does this too. Without it, Adafactor's step raises KeyError on a machine with an
        # accelerator.
        _warned_capturable_if_run_uncaptured=True,
    )
    optimizer.__setstate__({})  # adds attributes that the class expects
    return optimizer


_STANDARD_ATTRIBUTES = ("defaults", "state", "param_groups", "step", "zero_grad", "fused", "foreach")


def class_path(optimizer_class: type) -> str:
    return f"{optimizer_class.__module__}:{optimizer_class.__qualname__}"


def import_optimizer_class(path: str) -> type:
    """Imports the optimizer class with this ``class_path``. Raises ConfigError if that fails."""
    module, _, name = path.partition(":")
    try:
        resolved: Any = importlib.import_module(module)
        for part in name.split("."):
            resolved = getattr(resolved, part)
    except (ImportError, AttributeError, TypeError, ValueError):  # TypeError, ValueError: invalid module name
        resolved = None
    if module == "__main__" or not isinstance(resolved, type):
        raise ConfigError(
            f"servers cannot import the optimizer class {name} from {module}",
            fix="move the class to a module next to the script, or use --servers 0",
        )
    return resolved


def should_use_fused(
    optimizer_class: type, group: ParamGroup, dtypes: Sequence[torch.dtype], device: torch.device
) -> bool | None:
    """Returns whether to use torch's fused kernel, which is six to eight times as fast. Keeps the user's choice, unless
    the fused kernel is wrong for these dtypes."""
    user_choice: bool | None = group.get("fused")
    if optimizer_class not in _FUSED_ON_CPU or device.type != "cpu":
        return user_choice
    if not all(dtype in _FUSED_DTYPES for dtype in dtypes):
        return False if user_choice else user_choice
    undecided = user_choice is None and group.get("foreach") is None
    if group.get("dampening"):
        return user_choice  # with dampening, fused SGD could get a tensor's first step wrong
    return True if undecided and not group.get("differentiable") else user_choice
