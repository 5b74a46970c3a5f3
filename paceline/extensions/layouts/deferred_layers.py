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
from paceline.extensions.layouts.layers import Layer, LayerCall, around_checkpoint, is_learning

# A function that computes deferred layers. Its arguments: layer index -> recorded call; and the first layer's input,
# followed by all other tensors that the model passed to these layers.
ComputeLayers = Callable[[dict[int, LayerCall], list[Tensor]], Tensor]


class LayerCannotMove(Exception):
    """Raised if layer ``number`` cannot be computed in another process. ``why`` is the reason; "" means that the
    layer's output is used by more than just the next layer."""

    def __init__(self, number: int, why: str = "") -> None:
        super().__init__(number, why)
        self.number, self.why = number, why


class DeferredTensor(Tensor):
    """A placeholder tensor for the output of a deferred layer. The real output is computed, at the latest, when the
    model uses the placeholder in an operation.

    Reports the ``device`` of the layer's input, because models move masks to that device between two layers.
    """

    row: _Row
    number: int  # index of the layer whose output this placeholder stands for
    read: Callable[[], Tensor]

    @staticmethod
    def of(row: _Row, number: int, read: Callable[[], Tensor]) -> DeferredTensor:
        stands: DeferredTensor = torch.empty(0).as_subclass(DeferredTensor)
        stands.row, stands.number, stands.read = row, number, read
        return stands

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _ANSWERS:
            return _ANSWERS[func](args[0])
        args, kwargs = outputs_of((args, kwargs or {}))
        return func(*args, **kwargs)


# Tensor properties that a placeholder answers without computing the real output. Models query them between layers, and
# ``checkpoint()`` queries them on its arguments.
_ANSWERS: dict[Any, Callable[[DeferredTensor], Any]] = {
    Tensor.device.__get__: lambda its: its.row.given[0].device,
    Tensor.get_device: lambda its: its.row.given[0].get_device(),
    Tensor.requires_grad.__get__: lambda _: True,  # type: ignore[attr-defined]
}


def patch_autograd_function() -> None:
    """Patches ``torch.autograd.Function.apply`` for the whole process, so that it replaces placeholder arguments by the
    real layer outputs. Custom functions bypass ``__torch_function__``, and would otherwise see empty tensors."""
    if torch.autograd.Function.apply.__module__ != __name__:
        torch.autograd.Function.apply = _apply_of(vars(torch.autograd.Function)["apply"])  # type: ignore[method-assign]


def _apply_of(usual: Any) -> Any:
    """Returns a wrapper of ``torch.autograd.Function.apply`` that first replaces placeholder arguments by real tensors.
    ``usual``: the original classmethod, which is written in C from torch 2.14 on."""

    def apply(cls: type, *args: Any, **kwargs: Any) -> Any:
        # ``_NoopSaveInputs`` (activation checkpointing in torch 2.6 and 2.10) saves its inputs without reading them.
        if cls.__name__ != "_NoopSaveInputs" and any(isinstance(arg, DeferredTensor) for arg in args):
            args = outputs_of(args)
        return usual.__get__(None, cls)(*args, **kwargs)

    return classmethod(apply)


def outputs_of(values: Any) -> Any:
    """Replaces each placeholder in ``values`` by the layer's output, which is computed now."""
    return pytree.tree_map_only(DeferredTensor, lambda leaf: leaf.read(), values)


def input_of(args: Sequence[Any]) -> Tensor | None:
    return next((value for value in args if isinstance(value, Tensor)), None)


def run_without(
    layers: Sequence[Layer], run: Callable[[], Any], compute: ComputeLayers, again: ComputeLayers | None = None
) -> Any:
    """Calls ``run``, a model's forward pass, while ``layers`` only record their calls and return placeholders.
    ``compute`` computes the recorded layers when the model calls the last layer, or uses a placeholder's value earlier.
    A layer call that does not fit the expected sequence runs immediately.

    ``again`` recomputes intermediate outputs that ``compute`` did not keep, if the model turns out to need them. If
    ``again`` is None, raises LayerCannotMove unless the model calls the layers in order and passes each output only to
    the next layer.
    """
    with _Deferring(layers, compute, again) as deferring:
        output = outputs_of(run())
        for placeholder in deferring.placeholders:
            # Computes the outputs of placeholders that are still referenced, before the parameters change.
            if (kept := placeholder()) is not None:
                kept.read()
    return output


class _Row:
    """A sequence of deferred layer calls, in which each layer takes the output of the previous one."""

    def __init__(self, x: Tensor) -> None:
        self.calls: dict[int, LayerCall] = {}  # layer index -> its recorded call
        self.given: list[Tensor] = [x]  # the first layer's input, then all other tensors that these layers got
        # Layer index -> number of input tensors recorded up to and including that layer's call.
        self.counts: dict[int, int] = {}
        self.outputs: dict[int, Tensor] = {}
        self.modes = _modes(x)  # the autograd and autocast state, which is the same for all calls of the sequence


class _Deferring:
    """Context manager that replaces each layer's ``forward`` by a function that records the call for later."""

    def __init__(self, layers: Sequence[Layer], compute: ComputeLayers, again: ComputeLayers | None) -> None:
        self._layers, self._compute, self._again = layers, compute, again
        self._modules = list(dict.fromkeys(layer.module for layer in layers))
        self._row: _Row | None = None  # the recorded calls that are not computed yet; the next layer may extend them
        self._is_done = False
        self.placeholders: list[weakref.ref[DeferredTensor]] = []

    def __enter__(self) -> _Deferring:
        self._own = [module.__dict__.get("forward") for module in self._modules]
        for module in self._modules:
            module.forward = partial(self._call, module, module.forward)
        return self

    def __exit__(self, *_: object) -> None:
        for module, own in zip(self._modules, self._own, strict=True):
            del module.forward
            if own is not None:
                module.forward = own

    def _call(self, module: nn.Module, usual: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        unread = [leaf for leaf in pytree.tree_leaves((args, kwargs)) if isinstance(leaf, DeferredTensor)]
        x = input_of(args)
        if x is not None and all(leaf is x for leaf in unread) and (number := self._number(module, x)) is not None:
            row = self._row or _Row(x)
            if (call := self._noted(number, row, x, (args, kwargs))) is not None:
                row.calls[number], row.counts[number], self._row = call, len(row.given), row
                if number == len(self._layers) - 1:
                    output = self._output(row, number)
                else:
                    output = DeferredTensor.of(row, number, partial(self._read, row, number))
                    self.placeholders.append(weakref.ref(output))
                return output if call.nones < 0 else (output, *[None] * call.nones)
        if not unread or self._again is None:
            return usual(*args, **kwargs)
        home = next((parameter.device for parameter in module.parameters()), x.device if x is not None else None)
        args, kwargs = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(home), outputs_of((args, kwargs)))
        # Repeats the call with real tensors instead of placeholders; that call may be deferred again.
        return self._call(module, usual, *args, **kwargs)

    def _number(self, module: nn.Module, x: Tensor) -> int | None:
        """Returns the index of the pipelined layer that this call of ``module`` corresponds to, or None if the call
        cannot be deferred."""
        first = 0
        if self._row is not None:
            first = max(self._row.calls) + 1
            follows = isinstance(x, DeferredTensor) and x.row is self._row and x.number == first - 1
            if not follows or _modes(self._row.given[0]) != self._row.modes:
                return None
        elif self._is_done or isinstance(x, DeferredTensor):
            return None
        last = len(self._layers) if self._again is not None else first + 1
        return next((n for n in range(first, last) if self._layers[n].module is module), None)

    def _noted(self, number: int, row: _Row, x: Tensor, arguments: Any) -> LayerCall | None:
        """Records a layer call in a serializable form. Returns None if the layer's arguments, hooks or parameters have
        changed since the layers were chosen. Raises LayerCannotMove if the call cannot be deferred and there is no
        fallback."""
        usual, count = self._layers[number].call, len(row.given)
        if not self._layers[number].is_as_before():
            if self._again is None:
                raise LayerCannotMove(number, "a layer has hooks, or gets its parameters from elsewhere")
            return None
        try:
            marked = pack(pytree.tree_map(partial(_mark, row.given, x), arguments), {}, "")
        except TypeError as error:
            if self._again is None:
                raise LayerCannotMove(number, str(error)) from None
            marked = None
        if self._again is not None and marked != usual.arguments:
            del row.given[count:]
            return None
        return replace(usual, arguments=marked, reentrant=around_checkpoint())

    def _read(self, row: _Row, number: int) -> Tensor:
        if self._again is None:
            raise LayerCannotMove(number)
        return self._output(row, number)

    def _output(self, row: _Row, number: int) -> Tensor:
        """Returns the real output of layer ``number``. Computes the deferred layers up to it, unless the output is
        cached."""
        if number not in row.outputs:
            if row is self._row:
                self._row, self._is_done = None, self._again is None
            start = max((one for one in row.outputs if one < number), default=-1)
            is_first = number > max(row.outputs, default=-1)
            calls = {one: call for one, call in row.calls.items() if start < one <= number}
            given = [row.outputs.get(start, row.given[0]), *row.given[1 : row.counts[number]]]
            compute = self._compute if is_first or self._again is None else self._again
            self.__exit__()
            try:
                with _restored(row):
                    row.outputs[number] = compute(calls, given)
            finally:
                self.__enter__()
        return row.outputs[number]


def _modes(x: Tensor) -> tuple[bool, bool, torch.dtype]:
    kind = x.device.type
    return is_learning(), torch.is_autocast_enabled(kind), torch.get_autocast_dtype(kind)


@contextmanager
def _restored(row: _Row) -> Iterator[None]:
    """Restores the autograd and autocast state under which the model called the deferred layers in ``row``."""
    x = row.given[0]
    learns, is_cast, dtype = row.modes
    cast = nullcontext() if row.modes[1:] == _modes(x)[1:] else torch.autocast(x.device.type, dtype, is_cast)
    with torch.set_grad_enabled(learns), cast:
        yield


def _mark(given: list[Tensor], x: Tensor, leaf: Any) -> Any:
    """Encodes one argument of a layer call so that it can be sent to another process. Dtypes, devices and complex
    numbers become bytes. A tensor is added to ``given`` and encoded as its index there. Raises TypeError for
    unsupported types."""
    match leaf:
        case None | bool() | int() | float() | str():
            return leaf
        case Tensor():
            if leaf is x:
                return b"tensor 0"
            if all(leaf is not one for one in given[1:]):
                given.append(leaf)
            return b"tensor %d" % next(place for place, one in enumerate(given) if place and one is leaf)
        case torch.dtype() | torch.device() | complex():
            return f"{type(leaf).__name__} {str(leaf).removeprefix('torch.')}".encode()
    raise TypeError(
        f"a layer gets a {type(leaf).__name__}, but only tensors, numbers and strings can be sent to other processes; "
        "if it is a Hugging Face model's cache, turn that off: model.config.use_cache = False",
    )
