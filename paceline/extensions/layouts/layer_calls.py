"""Records how a model calls its layers, so that other processes can call the layers in the same way."""

from __future__ import annotations

import operator
import sys
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from threading import local
from typing import Any

import msgspec
import torch
import torch.utils.checkpoint
from msgspec.structs import replace
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils import _pytree as pytree
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.core.params.packing import unpack
from paceline.core.patches import patch_list
from paceline.errors import ConfigError

# What follows the tensor if a layer returns a tuple: each item is None, or the position or name of an argument that
# the layer passes on, as T5's blocks do with their position bias.
type OtherOutputs = tuple[int | str | None, ...] | None


class LayerCall(msgspec.Struct, frozen=True):
    """How a model calls one of its layers, in plain values that can be sent to other processes."""

    module_name: str  # the layer's name in ``model.named_modules()``
    other_outputs: OtherOutputs = None
    # The encoded (args, kwargs); tensors, dtypes, devices and complex numbers become bytes.
    encoded_arguments: Any = None
    # The ``use_reentrant`` argument if the model calls the layer through checkpoint(), else None.
    checkpoint_use_reentrant: bool | None = None

    def select_other_outputs(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
        arguments: dict[Any, Any] = {**dict(enumerate(args)), **kwargs}
        return [arguments.get(key) for key in self.other_outputs or ()]


class PipelineLayer:
    """A module together with the recorded arguments of its call, so that any process can repeat the call."""

    def __init__(self, module: nn.Module, call: LayerCall) -> None:
        self.module = module
        self.recorded_call = call
        self._original_parameters = [*module.parameters()]
        self._argument_leaves, self._argument_treespec = pytree.tree_flatten(unpack(call.encoded_arguments, {}))

    def has_same_params_and_no_hooks(self) -> bool:
        """True if the layer has no hooks and still has its original parameter objects. ``torch.func.functional_call``,
        for example, swaps the parameters."""
        parameters = [*self.module.parameters()]
        is_same = len(parameters) == len(self._original_parameters) and all(
            map(operator.is_, parameters, self._original_parameters)
        )
        return is_same and not any(map(has_hooks, self.module.modules()))

    def __call__(self, x: Tensor, extra_inputs: Sequence[Tensor]) -> Tensor:
        """Calls the layer on ``x``. ``extra_inputs``: further tensors that the model passes to its layers, such as a
        mask."""
        tensors = [x, *extra_inputs]
        args, kwargs = pytree.tree_unflatten(
            [_decode_argument(leaf, tensors) for leaf in self._argument_leaves], self._argument_treespec
        )
        # Bypasses a subclass's ``__call__``, which may itself call checkpoint().
        function: Any = partial(nn.Module.__call__, self.module, **kwargs)
        if self.recorded_call.checkpoint_use_reentrant is not None and torch.is_grad_enabled():
            output = checkpoint(function, *args, use_reentrant=self.recorded_call.checkpoint_use_reentrant)
        else:
            output = function(*args)
        result: Tensor = output
        if self.recorded_call.other_outputs is not None:
            result, *others = output
            expected = self.recorded_call.select_other_outputs(args, kwargs)
            if [item is None for item in others] != [item is None for item in expected]:
                what = f"{self.recorded_call.module_name} returns other outputs than with its first batch"
                raise ConfigError(what, why="only its first output reaches the model", fix="run without --layout")
        return result

    def with_arguments(self, encoded_arguments: Any) -> PipelineLayer:
        return PipelineLayer(self.module, replace(self.recorded_call, encoded_arguments=encoded_arguments))


def build_layers(model: nn.Module, calls: Sequence[LayerCall]) -> list[PipelineLayer]:
    return [PipelineLayer(model.get_submodule(call.module_name), call) for call in calls]


def run_layers(layers: Sequence[PipelineLayer], x: Tensor, extra_inputs: Sequence[Tensor]) -> Tensor:
    x = x.clone()  # the first layer may overwrite its input, as ReLU(inplace=True) does
    for layer in layers:
        x = layer(x, extra_inputs)
    return x


def recompute_preserving_buffers(layers: Sequence[PipelineLayer], x: Tensor, extra_inputs: Sequence[Tensor]) -> Tensor:
    """Recomputes the layers' output, without a second update of their buffers (such as batch-norm statistics)."""
    saved = [(module._buffers, dict(module._buffers)) for module in all_layer_submodules(layers)]
    try:
        for buffers, tensors in saved:
            buffers.update({name: None if tensor is None else tensor.clone() for name, tensor in tensors.items()})
        return run_layers(layers, x, extra_inputs)
    finally:
        for buffers, tensors in saved:
            buffers.update(tensors)


def _decode_argument(leaf: Any, tensors: Sequence[Tensor]) -> Any:
    if not isinstance(leaf, bytes):
        return leaf
    kind, text = leaf.decode().split(" ", 1)
    if kind == "tensor":
        return tensors[int(text)]
    return DTYPES_BY_NAME[text] if kind == "dtype" else {"device": torch.device, "complex": complex}[kind](text)


# --- activation checkpoints ---


class _NonReentrantCheckpoint:
    """Replaces torch's ``CheckpointFunction``, which implements ``checkpoint(use_reentrant=True)`` by running layers
    without autograd and again in the backward pass. This class uses ``use_reentrant=False`` instead, which gives the
    same gradients."""

    is_inside_reentrant = False
    was_grad_enabled = False  # True inside a reentrant checkpoint() if autograd was enabled when it was called

    @classmethod
    def apply(cls, function: Callable[..., Any], preserve_rng_state: bool, *args: Any) -> Any:
        # As with torch's reentrant checkpoint, parameters get no gradient if no argument needs a gradient.
        needs_grad = any(isinstance(arg, Tensor) and arg.requires_grad for arg in args)
        saved = (cls.is_inside_reentrant, cls.was_grad_enabled)
        cls.is_inside_reentrant = True
        cls.was_grad_enabled = is_grad_enabled_outside_checkpoint()
        try:
            with torch.set_grad_enabled(needs_grad and torch.is_grad_enabled()), set_checkpoint_early_stop(False):
                return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserve_rng_state)
        finally:
            cls.is_inside_reentrant, cls.was_grad_enabled = saved


def is_grad_enabled_outside_checkpoint() -> bool:
    """True if autograd is enabled, or was enabled outside the reentrant checkpoint() that is running now."""
    return torch.is_grad_enabled() or _NonReentrantCheckpoint.was_grad_enabled


def active_checkpoint_reentrancy() -> bool | None:
    """Returns ``use_reentrant`` of the checkpoint() that is running now, or None if none is running."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)
    is_running = hooks is not None and hooks[0].__module__ == checkpoint.__module__
    return _NonReentrantCheckpoint.is_inside_reentrant or (False if is_running else None)


def _backport_top_saved_hooks(autograd: Any) -> None:
    """Backports ``_top_saved_tensors_default_hooks`` from PyTorch 2.7 to 2.6."""
    push = autograd._push_saved_tensors_default_hooks
    pop = autograd._pop_saved_tensors_default_hooks
    entered = local()

    def enter(*hooks: Callable[[Any], Any]) -> None:
        push(*hooks)
        entered.hooks = hooks, getattr(entered, "hooks", None)

    def leave() -> None:
        pop()
        entered.hooks = entered.hooks and entered.hooks[1]

    patch_list.SAVED_TENSOR_HOOKS.replace("_push_saved_tensors_default_hooks", enter)
    patch_list.SAVED_TENSOR_HOOKS.replace("_pop_saved_tensors_default_hooks", leave)
    patch_list.SAVED_TENSOR_HOOKS.add(
        "_top_saved_tensors_default_hooks", lambda _: (getattr(entered, "hooks", None) or (None,))[0]
    )


if not hasattr(torch._C._autograd, "_top_saved_tensors_default_hooks"):
    _backport_top_saved_hooks(torch._C._autograd)


def patch_reentrant_checkpointing() -> None:
    """Patches ``checkpoint(use_reentrant=True)`` for the rest of this process, so that it works with pipelined
    layers."""
    patch_list.DEFERRED_LAYERS.replace("CheckpointFunction", _NonReentrantCheckpoint)


def suspend_activation_checkpointing() -> AbstractContextManager[Any]:
    """Returns a context in which autograd saves activations normally, even inside a checkpoint() that would otherwise
    discard them."""
    return (
        nullcontext()
        if active_checkpoint_reentrancy() is None
        else saved_tensors_hooks(lambda tensor: tensor, lambda tensor: tensor)
    )


# --- gradients ---


def surrogate_loss(y: Tensor, gradient: Tensor) -> Tensor:
    """Returns a loss whose gradient with respect to ``y`` is ``gradient``. Avoids ``y.backward(gradient)``, which
    imports torch's symbolic shapes and so costs each process 0.5 s and 40 MB."""
    with torch.enable_grad():
        return (y * gradient.conj()).real.sum()


def remove_post_accumulate_hooks(parameter: Any) -> None:
    """Removes the parameter's post-accumulate-grad hooks. These hooks must run only once, in the worker's own process,
    not in pipeline stages or trial runs."""
    if parameter._post_accumulate_grad_hooks:
        # Setting None would not stop torch from calling the old hooks.
        parameter._post_accumulate_grad_hooks = OrderedDict()


# --- what the script may change between two batches ---

_SCALAR_TYPES = (type(None), bool, int, float, str)
LayerSettings = dict[tuple[int, str], bool | int | float | str | None]  # (index of the module, attribute) -> value


def read_layer_settings(layers: Sequence[PipelineLayer]) -> LayerSettings:
    """Returns the layers' settings that the script may change between batches: each module's scalar and string
    attributes, such as ``training``, and each parameter's ``requires_grad`` (under the key ".<parameter name>")."""
    settings: LayerSettings = {}
    for module_index, module in enumerate(all_layer_submodules(layers)):
        settings |= {
            (module_index, name): value for name, value in vars(module).items() if type(value) in _SCALAR_TYPES
        }
        settings |= {
            (module_index, f".{name}"): p.requires_grad for name, p in module._parameters.items() if p is not None
        }
    return settings


def apply_layer_settings(layers: Sequence[PipelineLayer], settings: LayerSettings) -> None:
    modules = all_layer_submodules(layers) if settings else []
    for (module_index, name), value in settings.items():
        if name.startswith("."):
            modules[module_index]._parameters[name[1:]].requires_grad_(bool(value))  # type: ignore[union-attr]
        else:
            vars(modules[module_index])[name] = value


def all_layer_submodules(layers: Sequence[PipelineLayer]) -> list[nn.Module]:
    return [module for layer in layers for module in layer.module.modules()]


def layer_parameters(layers: Sequence[PipelineLayer]) -> list[nn.Parameter]:
    """Returns each parameter of these layers once, in the same order in every process."""
    return list(dict.fromkeys(parameter for layer in layers for parameter in layer.module.parameters()))


def shareable_buffers(layers: Sequence[PipelineLayer]) -> dict[str, Tensor]:
    """Returns the layers' buffers by name, except those that cannot be in shared memory: sparse ones, and results of
    computations that need a gradient."""
    named = (
        pair
        for layer in layers
        for pair in layer.module.named_buffers(layer.recorded_call.module_name, remove_duplicate=False)
    )
    return {name: buffer for name, buffer in named if buffer.layout is torch.strided and buffer.grad_fn is None}


def has_hooks(module: nn.Module) -> bool:
    """True if the script has hooks on the module or on gradients of its parameters."""
    module_hooks = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks
    return any(module_hooks) or any(p is not None and p._backward_hooks for p in module._parameters.values())


def is_compiled(module: nn.Module) -> bool:
    """True for the result of ``torch.compile(module)``, and after ``module.compile()``."""
    return hasattr(module, "_orig_mod") or module._compiled_call_impl is not None


def force_eager_mode() -> AbstractContextManager[Any]:
    """Returns a context that disables ``torch.compile``, so that Python sees the call of each layer."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()
