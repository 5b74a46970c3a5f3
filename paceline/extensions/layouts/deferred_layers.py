"""Runs a model's ``forward`` with its pipelined layers deferred: each such layer only records its call and returns a
placeholder tensor. The recorded layers are computed together when a real output is needed."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from paceline.core.params.packing import pack
from paceline.core.patches import patch_list
from paceline.extensions.layouts.layer_calls import (
    LayerCall,
    PipelineLayer,
    active_checkpoint_reentrancy,
    is_grad_enabled_outside_checkpoint,
)

# A function that computes deferred layers. Its arguments: layer index -> recorded call; and the first layer's input,
# followed by all other tensors that the model passed to these layers.
ComputeLayersFn = Callable[[dict[int, LayerCall], list[Tensor]], Tensor]


class LayerNotDeferrableError(Exception):
    """Raised if layer ``layer_index`` cannot be computed in another process. ``why`` is the reason; "" means that the
    layer's output is used by more than just the next layer."""

    def __init__(self, layer_index: int, why: str = "") -> None:
        super().__init__(layer_index, why)
        self.layer_index = layer_index
        self.why = why


class DeferredTensor(Tensor):
    """A placeholder tensor for the output of a deferred layer. The real output is computed, at the latest, when the
    model uses the placeholder in an operation.

    Its ``device`` is that of the layer's input, because models read it between layers to move their masks there.
    """

    call_sequence: _DeferredLayerCalls
    layer_index: int
    materialize: Callable[[], Tensor]

    @staticmethod
    def create(sequence: _DeferredLayerCalls, layer_index: int, materialize: Callable[[], Tensor]) -> DeferredTensor:
        placeholder: DeferredTensor = torch.empty(0, device="cpu").as_subclass(DeferredTensor)
        placeholder.call_sequence = sequence
        placeholder.layer_index = layer_index
        placeholder.materialize = materialize
        return placeholder

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _METADATA_GETTERS:
            return _METADATA_GETTERS[func](args[0])
        args, kwargs = materialize_placeholders((args, kwargs or {}))
        return func(*args, **kwargs)


# Tensor properties that a placeholder answers without computing the real output. Models query them between layers, and
# ``checkpoint()`` queries them on its arguments.
_METADATA_GETTERS: dict[Any, Callable[[DeferredTensor], Any]] = {
    Tensor.device.__get__: lambda placeholder: placeholder.call_sequence.inputs[0].device,
    Tensor.get_device: lambda placeholder: placeholder.call_sequence.inputs[0].get_device(),
    Tensor.requires_grad.__get__: lambda _: True,  # type: ignore[attr-defined]
}


def patch_autograd_function() -> None:
    """Patches ``torch.autograd.Function.apply`` for the whole process, so that it replaces placeholder arguments by the
    real layer outputs. Custom functions bypass ``__torch_function__``, and would otherwise see empty tensors."""
    if torch.autograd.Function.apply.__module__ != __name__:
        patch_list.DEFERRED_LAYERS.replace("apply", _wrap_function_apply(vars(torch.autograd.Function)["apply"]))


def _wrap_function_apply(original: Any) -> Any:
    """Returns a wrapper of ``torch.autograd.Function.apply`` that first replaces placeholder arguments by real tensors.
    ``original``: the original classmethod, which is written in C from torch 2.14 on."""

    def apply(cls: type, *args: Any, **kwargs: Any) -> Any:
        # ``_NoopSaveInputs`` (activation checkpointing in torch 2.6 and 2.10) saves its inputs without reading them.
        if cls.__name__ != "_NoopSaveInputs" and any(isinstance(arg, DeferredTensor) for arg in args):
            args = materialize_placeholders(args)
        return original.__get__(None, cls)(*args, **kwargs)

    return classmethod(apply)


def materialize_placeholders(values: Any) -> Any:
    """Replaces each placeholder in ``values`` by the layer's output, which is computed now."""
    return pytree.tree_map_only(DeferredTensor, lambda leaf: leaf.materialize(), values)


def first_tensor_argument(args: Sequence[Any]) -> Tensor | None:
    return next((value for value in args if isinstance(value, Tensor)), None)


def run_with_deferred_layers(
    layers: Sequence[PipelineLayer],
    run: Callable[[], Any],
    compute: ComputeLayersFn,
    recompute: ComputeLayersFn | None = None,
    *,
    accepts_new_arguments: bool = False,
) -> Any:
    """Calls ``run``, a model's forward pass, while ``layers`` only record their calls and return placeholders.
    ``compute`` computes the recorded layers when the model calls the last layer, or earlier if it needs a placeholder's
    value. A layer call that does not fit the expected sequence runs immediately.

    ``recompute`` recomputes intermediate outputs that ``compute`` did not keep, if the model turns out to need them. If
    ``recompute`` is None, raises LayerNotDeferrableError unless the model calls the layers in order and passes each
    output only to the next layer. With ``recompute``, a call with other arguments than the traced one runs immediately,
    unless ``compute`` ``accepts_new_arguments``.
    """
    with _LayerCallRecorder(layers, compute, recompute, accepts_new_arguments) as recorder:
        output = materialize_placeholders(run())
        for placeholder in recorder.placeholder_refs:
            # Computes the outputs of placeholders that are still referenced, before the parameters change.
            if (live := placeholder()) is not None:
                live.materialize()
    return output


class _DeferredLayerCalls:
    """A sequence of deferred layer calls, in which each layer takes the output of the previous one."""

    def __init__(self, x: Tensor) -> None:
        self.calls: dict[int, LayerCall] = {}  # layer index -> its recorded call
        self.inputs: list[Tensor] = [x]  # the first layer's input, then all other tensors that these layers got
        # Layer index -> number of input tensors recorded up to and including that layer's call.
        self.num_inputs_by_layer: dict[int, int] = {}
        self.output_by_layer: dict[int, Tensor] = {}
        # The autograd and autocast state, which is the same for all calls of the sequence.
        self.grad_and_autocast_state = _grad_and_autocast_state(x)


class _LayerCallRecorder:
    """Context manager that replaces each layer's ``forward`` by a function that records the call for later."""

    def __init__(
        self,
        layers: Sequence[PipelineLayer],
        compute: ComputeLayersFn,
        recompute: ComputeLayersFn | None,
        accepts_new_arguments: bool,
    ) -> None:
        self._accepts_new_arguments = accepts_new_arguments or recompute is None
        self._layers = layers
        self._compute_layers = compute
        self._recompute_layers = recompute
        self._modules = list(dict.fromkeys(layer.module for layer in layers))
        # The recorded calls that are not computed yet; the next layer may extend them.
        self._uncomputed_call_sequence: _DeferredLayerCalls | None = None
        self._is_recording_closed = False
        self.placeholder_refs: list[weakref.ref[DeferredTensor]] = []

    def __enter__(self) -> _LayerCallRecorder:
        self._original_forwards = [module.__dict__.get("forward") for module in self._modules]
        for module in self._modules:
            module.forward = partial(self._intercept_forward, module, module.forward)
        return self

    def __exit__(self, *_: object) -> None:
        for module, original_forward in zip(self._modules, self._original_forwards, strict=True):
            del module.forward
            if original_forward is not None:
                module.forward = original_forward

    def _intercept_forward(self, module: nn.Module, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        placeholders = [leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, DeferredTensor)]
        x = first_tensor_argument(args)
        if (
            x is not None
            and all(leaf is x for leaf in placeholders)
            and (layer_index := self._match_layer_index(module, x)) is not None
        ):
            sequence = self._uncomputed_call_sequence or _DeferredLayerCalls(x)
            if (call := self._record_call(layer_index, sequence, x, (args, kwargs))) is not None:
                sequence.calls[layer_index] = call
                sequence.num_inputs_by_layer[layer_index] = len(sequence.inputs)
                self._uncomputed_call_sequence = sequence
                if layer_index == len(self._layers) - 1:
                    output = self._compute_layer_output(sequence, layer_index)
                else:
                    output = DeferredTensor.create(
                        sequence, layer_index, partial(self._materialize_placeholder, sequence, layer_index)
                    )
                    self.placeholder_refs.append(weakref.ref(output))
                return output if call.other_outputs is None else (output, *call.select_other_outputs(args, kwargs))
        if not placeholders or self._recompute_layers is None:
            return original(*args, **kwargs)
        layer_device = next(
            (parameter.device for parameter in module.parameters()), x.device if x is not None else None
        )
        args, kwargs = pytree.tree_map_only(
            Tensor, lambda tensor: tensor.to(layer_device), materialize_placeholders((args, kwargs))
        )
        # Repeats the call with real tensors instead of placeholders; that call may be deferred again.
        return self._intercept_forward(module, original, *args, **kwargs)

    def _match_layer_index(self, module: nn.Module, x: Tensor) -> int | None:
        """Returns the index of the pipelined layer that this call of ``module`` corresponds to, or None if the call
        cannot be deferred."""
        first = 0
        if self._uncomputed_call_sequence is not None:
            first = max(self._uncomputed_call_sequence.calls) + 1
            follows = (
                isinstance(x, DeferredTensor)
                and x.call_sequence is self._uncomputed_call_sequence
                and x.layer_index == first - 1
            )
            if (
                not follows
                or _grad_and_autocast_state(self._uncomputed_call_sequence.inputs[0])
                != self._uncomputed_call_sequence.grad_and_autocast_state
            ):
                return None
        elif self._is_recording_closed or isinstance(x, DeferredTensor):
            return None
        last = len(self._layers) if self._recompute_layers is not None else first + 1
        return next((n for n in range(first, last) if self._layers[n].module is module), None)

    def _record_call(
        self, layer_index: int, sequence: _DeferredLayerCalls, x: Tensor, arguments: Any
    ) -> LayerCall | None:
        """Records a layer call in a serializable form. Returns None if the layer's arguments, hooks or parameters have
        changed since the layers were chosen. Raises LayerNotDeferrableError if the call cannot be deferred and there is
        no fallback."""
        traced_call = self._layers[layer_index].recorded_call
        num_inputs = len(sequence.inputs)
        if not self._layers[layer_index].has_same_params_and_no_hooks():
            if self._recompute_layers is None:
                raise LayerNotDeferrableError(layer_index, "a layer has hooks, or gets its parameters from elsewhere")
            return None
        try:
            encoded = pack(pytree.tree_map(partial(_encode_argument, sequence.inputs, x), arguments), {}, "")
        except TypeError as error:
            if self._recompute_layers is None:
                raise LayerNotDeferrableError(layer_index, str(error)) from None
            encoded = None
        if encoded is None or not (self._accepts_new_arguments or encoded == traced_call.encoded_arguments):
            del sequence.inputs[num_inputs:]
            return None
        return replace(traced_call, encoded_arguments=encoded, checkpoint_use_reentrant=active_checkpoint_reentrancy())

    def _materialize_placeholder(self, sequence: _DeferredLayerCalls, layer_index: int) -> Tensor:
        if self._recompute_layers is None:
            raise LayerNotDeferrableError(layer_index)
        return self._compute_layer_output(sequence, layer_index)

    def _compute_layer_output(self, sequence: _DeferredLayerCalls, layer_index: int) -> Tensor:
        """Returns the real output of layer ``layer_index``. Computes the deferred layers up to it, unless the output is
        cached."""
        if layer_index not in sequence.output_by_layer:
            if sequence is self._uncomputed_call_sequence:
                self._uncomputed_call_sequence = None
                self._is_recording_closed = self._recompute_layers is None
            start = max((index for index in sequence.output_by_layer if index < layer_index), default=-1)
            is_first = layer_index > max(sequence.output_by_layer, default=-1)
            calls = {index: call for index, call in sequence.calls.items() if start < index <= layer_index}
            inputs = [
                sequence.output_by_layer.get(start, sequence.inputs[0]),
                *sequence.inputs[1 : sequence.num_inputs_by_layer[layer_index]],
            ]
            compute = self._compute_layers if is_first or self._recompute_layers is None else self._recompute_layers
            self.__exit__()
            try:
                with _restore_grad_and_autocast(sequence):
                    sequence.output_by_layer[layer_index] = compute(calls, inputs)
            finally:
                self.__enter__()
        return sequence.output_by_layer[layer_index]


def _grad_and_autocast_state(x: Tensor) -> tuple[bool, bool, torch.dtype]:
    device_type = x.device.type
    return (
        is_grad_enabled_outside_checkpoint(),
        torch.is_autocast_enabled(device_type),
        torch.get_autocast_dtype(device_type),
    )


@contextmanager
def _restore_grad_and_autocast(sequence: _DeferredLayerCalls) -> Iterator[None]:
    """Restores the autograd and autocast state under which the model called the deferred layers in ``sequence``."""
    x = sequence.inputs[0]
    needs_grad, uses_autocast, dtype = sequence.grad_and_autocast_state
    cast = (
        nullcontext()
        if sequence.grad_and_autocast_state[1:] == _grad_and_autocast_state(x)[1:]
        else torch.autocast(x.device.type, dtype, uses_autocast)
    )
    with torch.set_grad_enabled(needs_grad), cast:
        yield


def _encode_argument(inputs: list[Tensor], x: Tensor, leaf: Any) -> Any:
    """Encodes one argument of a layer call so that it can be sent to another process. Dtypes, devices and complex
    numbers become bytes. A tensor is added to ``inputs`` and encoded as its index there. Raises TypeError for
    unsupported types."""
    match leaf:
        case None | bool() | int() | float() | str():
            return leaf
        case Tensor():
            if leaf is x:
                return b"tensor 0"
            if all(leaf is not tensor for tensor in inputs[1:]):
                inputs.append(leaf)
            return b"tensor %d" % next(index for index, tensor in enumerate(inputs) if index and tensor is leaf)
        case torch.dtype() | torch.device() | complex():
            return f"{type(leaf).__name__} {str(leaf).removeprefix('torch.')}".encode()
    raise TypeError(
        f"a layer gets a {type(leaf).__name__}, but only tensors, numbers and strings can be sent to other processes; "
        "a Hugging Face model's cache is on with use_cache=True or --kv-cache on",
    )
