"""Records how a model calls its layers, so that other processes can call the layers in the same way."""

from __future__ import annotations

import operator
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from threading import local
from typing import Any

import msgspec
import torch
import torch.utils.checkpoint
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils import _pytree as pytree
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from paceline.core.params.flat_layout import DTYPES
from paceline.core.params.packing import unpack
from paceline.core.process import lazy_dynamo


class LayerCall(msgspec.Struct, frozen=True):
    """How a model calls one of its layers, in plain values that can be sent to other processes."""

    name: str  # the layer's name in ``model.named_modules()``
    nones: int = -1  # number of Nones after the tensor in the returned tuple; -1 if the layer returns no tuple
    arguments: Any = None  # the encoded (args, kwargs); tensors, dtypes, devices and complex numbers become bytes
    reentrant: bool | None = None  # ``use_reentrant`` if the model calls the layer in checkpoint(), else None


class Layer:
    """A module together with the recorded arguments of its call, so that any process can repeat the call."""

    def __init__(self, module: nn.Module, call: LayerCall) -> None:
        self.module, self.call = module, call
        self._parameters = [*module.parameters()]
        self._leaves, self._tree = pytree.tree_flatten(unpack(call.arguments, {}))

    def is_as_before(self) -> bool:
        """True if the layer has no hooks and still has its original parameter objects. ``torch.func.functional_call``,
        for example, swaps the parameters."""
        parameters = [*self.module.parameters()]
        is_same = len(parameters) == len(self._parameters) and all(map(operator.is_, parameters, self._parameters))
        return is_same and not any(map(has_hooks, self.module.modules()))

    def __call__(self, x: Tensor, others: Sequence[Tensor]) -> Tensor:
        """Calls the layer on ``x``. ``others``: further tensors that the model passes to its layers, such as a mask."""
        tensors = [x, *others]
        args, kwargs = pytree.tree_unflatten([_read(leaf, tensors) for leaf in self._leaves], self._tree)
        # Bypasses a subclass's ``__call__``, which may itself call checkpoint().
        function: Any = partial(nn.Module.__call__, self.module, **kwargs)
        if self.call.reentrant is not None and torch.is_grad_enabled():
            output = checkpoint(function, *args, use_reentrant=self.call.reentrant)
        else:
            output = function(*args)
        result: Tensor = output if self.call.nones < 0 else output[0]
        return result


def layers_of(model: nn.Module, calls: Sequence[LayerCall]) -> list[Layer]:
    return [Layer(model.get_submodule(call.name), call) for call in calls]


def compute(layers: Sequence[Layer], x: Tensor, others: Sequence[Tensor]) -> Tensor:
    x = x.clone()  # the first layer may overwrite its input, as ReLU(inplace=True) does
    for layer in layers:
        x = layer(x, others)
    return x


def compute_again(layers: Sequence[Layer], x: Tensor, others: Sequence[Tensor]) -> Tensor:
    """Recomputes the layers' output without updating their buffers, such as batch-norm statistics, a second time."""
    before = [(module._buffers, dict(module._buffers)) for module in modules_of(layers)]
    try:
        for buffers, tensors in before:
            buffers.update({name: None if its is None else its.clone() for name, its in tensors.items()})
        return compute(layers, x, others)
    finally:
        for buffers, tensors in before:
            buffers.update(tensors)


def _read(leaf: Any, tensors: Sequence[Tensor]) -> Any:
    if not isinstance(leaf, bytes):
        return leaf
    kind, text = leaf.decode().split(" ", 1)
    if kind == "tensor":
        return tensors[int(text)]
    return DTYPES[text] if kind == "dtype" else {"device": torch.device, "complex": complex}[kind](text)


# --- activation checkpoints ---


class _Checkpoint:
    """Replaces torch's ``CheckpointFunction``, which implements ``checkpoint(use_reentrant=True)`` by running layers
    without autograd and again in the backward pass. This class uses ``use_reentrant=False`` instead, which gives the
    same gradients."""

    is_reentrant = False
    is_learning = False  # True inside a reentrant checkpoint() if autograd was enabled outside it

    @classmethod
    def apply(cls, function: Callable[..., Any], preserve_rng_state: bool, *args: Any) -> Any:
        # As with torch's reentrant checkpoint, parameters get no gradient if no argument needs a gradient.
        learns = any(isinstance(arg, Tensor) and arg.requires_grad for arg in args)
        before, cls.is_reentrant = (cls.is_reentrant, cls.is_learning), True
        cls.is_learning = is_learning()
        try:
            with torch.set_grad_enabled(learns and torch.is_grad_enabled()), set_checkpoint_early_stop(False):
                return checkpoint(function, *args, use_reentrant=False, preserve_rng_state=preserve_rng_state)
        finally:
            cls.is_reentrant, cls.is_learning = before


def is_learning() -> bool:
    """True if autograd is enabled, or was enabled outside the reentrant checkpoint() that is running now."""
    return torch.is_grad_enabled() or _Checkpoint.is_learning


def around_checkpoint() -> bool | None:
    """Returns ``use_reentrant`` of the checkpoint() that is running now, or None if none is running."""
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)
    is_running = hooks is not None and hooks[0].__module__ == checkpoint.__module__
    return _Checkpoint.is_reentrant or (False if is_running else None)


def _record_hooks(autograd: Any) -> None:
    """Backports ``_top_saved_tensors_default_hooks`` from PyTorch 2.7 to 2.6."""
    push, pop, entered = autograd._push_saved_tensors_default_hooks, autograd._pop_saved_tensors_default_hooks, local()

    def enter(*hooks: Callable[[Any], Any]) -> None:
        push(*hooks)
        entered.hooks = hooks, getattr(entered, "hooks", None)

    def leave() -> None:
        pop()
        entered.hooks = entered.hooks and entered.hooks[1]

    autograd._push_saved_tensors_default_hooks, autograd._pop_saved_tensors_default_hooks = enter, leave
    autograd._top_saved_tensors_default_hooks = lambda _: (getattr(entered, "hooks", None) or (None,))[0]


if not hasattr(torch._C._autograd, "_top_saved_tensors_default_hooks"):
    _record_hooks(torch._C._autograd)


def allow_reentrant_checkpoints() -> None:
    """Patches ``checkpoint(use_reentrant=True)`` for the rest of this process, so that it works with pipelined
    layers."""
    torch.utils.checkpoint.CheckpointFunction = _Checkpoint  # type: ignore[assignment,misc]


def out_of_checkpoint() -> AbstractContextManager[Any]:
    """Returns a context in which autograd saves activations normally, even inside a checkpoint(), which would discard
    them."""
    return nullcontext() if around_checkpoint() is None else saved_tensors_hooks(lambda its: its, lambda its: its)


# --- gradients ---


def loss_with(y: Tensor, gradient: Tensor) -> Tensor:
    """Returns a loss whose gradient with respect to ``y`` is ``gradient``. Avoids ``y.backward(gradient)``, which
    imports torch's symbolic shapes and so costs each process 0.5 s and 40 MB."""
    with torch.enable_grad():
        return (y * gradient.conj()).real.sum()


def without_hooks(parameter: Any) -> None:
    """Removes the parameter's post-accumulate-grad hooks. These hooks must run only once, in the worker's own process,
    not in pipeline stages or trial runs."""
    if parameter._post_accumulate_grad_hooks:
        parameter._post_accumulate_grad_hooks = OrderedDict()  # with None, torch would still call the removed hooks


# --- what the script may change between two batches ---

_PLAIN = (type(None), bool, int, float, str)
Modes = dict[tuple[int, str], bool | int | float | str | None]  # (index of the module, attribute) -> value


def read_modes(layers: Sequence[Layer]) -> Modes:
    """Returns the layers' settings that the script may change between batches: each module's scalar and string
    attributes, such as ``training``, and each parameter's ``requires_grad`` (under the key ".<parameter name>")."""
    found: Modes = {}
    for number, module in enumerate(modules_of(layers)):
        found |= {(number, name): value for name, value in vars(module).items() if type(value) in _PLAIN}
        found |= {(number, f".{name}"): p.requires_grad for name, p in module._parameters.items() if p is not None}
    return found


def write_modes(layers: Sequence[Layer], modes: Modes) -> None:
    modules = modules_of(layers) if modes else []
    for (number, name), value in modes.items():
        if name.startswith("."):
            modules[number]._parameters[name[1:]].requires_grad_(bool(value))  # type: ignore[union-attr]
        else:
            vars(modules[number])[name] = value


def modules_of(layers: Sequence[Layer]) -> list[nn.Module]:
    return [module for layer in layers for module in layer.module.modules()]


def parameters_of(layers: Sequence[Layer]) -> list[nn.Parameter]:
    """Returns each parameter of these layers once, in the same order in every process."""
    return list(dict.fromkeys(parameter for layer in layers for parameter in layer.module.parameters()))


def shared_buffers(layers: Sequence[Layer]) -> dict[str, Tensor]:
    """Returns the layers' buffers by name, except those that cannot be in shared memory: sparse ones, and results of
    computations that need a gradient."""
    named = (pair for layer in layers for pair in layer.module.named_buffers(layer.call.name, remove_duplicate=False))
    return {name: buffer for name, buffer in named if buffer.layout is torch.strided and buffer.grad_fn is None}


def has_hooks(module: nn.Module) -> bool:
    """True if the script has hooks on the module or on gradients of its parameters."""
    of_module = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks, module._backward_pre_hooks
    return any(of_module) or any(p is not None and p._backward_hooks for p in module._parameters.values())


def is_compiled(module: nn.Module) -> bool:
    """True for the result of ``torch.compile(module)``, and after ``module.compile()``."""
    return hasattr(module, "_orig_mod") or module._compiled_call_impl is not None


def uncompiled() -> AbstractContextManager[Any]:
    """Returns a context that disables ``torch.compile``, so that Python sees the call of each layer."""
    return torch.compiler.set_stance("force_eager") if lazy_dynamo.is_imported() else nullcontext()
