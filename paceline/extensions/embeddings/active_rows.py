"""Lets torch's optimizers step the rows of an ``Embedding``, whose parameter has only the rows of one step.

A global pre-step hook hides the rows' gradient from the optimizer's ``step()``. A post-step hook then updates the
stored rows with that optimizer's class and hyper-parameters. So a row changes only in steps that used it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, optim
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import unserializable_hook

from paceline.core.params import kernels
from paceline.core.params.flat_layout import WINDOW
from paceline.errors import ConfigError
from paceline.extensions.embeddings.local_rows import LocalRows
from paceline.extensions.embeddings.row_source import RowSource
from paceline.extensions.embeddings.row_state_dicts import optimizer_state
from paceline.extensions.embeddings.row_store import RowGradient, RowOptimizer, check_optimizer

_seen: weakref.WeakSet[optim.Optimizer] = weakref.WeakSet()  # optimizers whose state_dict hooks are registered
# The rows' gradients, while they are hidden from ``optimizer.step()``.
_hidden: weakref.WeakKeyDictionary[ActiveRows, Tensor] = weakref.WeakKeyDictionary()
_hooks: list[Any] = []


class ActiveRows:
    """The rows of an embedding that were looked up since the last step.

    The parameter ``weight`` has their values, and ``weight.grad`` their gradient. ``rows`` is the whole table.
    ``on_lookup`` is called with the ids of each lookup, as the script passed them. ``on_save`` is called when the
    script exports the rows, or asks for the module's ``state_dict()``.
    """

    def __init__(self, weight: Tensor, rows: RowSource) -> None:
        self.weight, self.rows = weight, rows
        self.on_lookup: Callable[[Tensor], None] | None = None
        self.on_save: Callable[[], None] = lambda: None
        self.ids = self._used = self._counts = torch.empty(0, dtype=torch.int64)
        self._version = -1  # torch's version counter of ``weight.grad`` after the last backward pass
        setattr(weight, WINDOW, weakref.ref(self))
        weight.register_hook(_refuse_gradient)
        if not _hooks:
            kernels.own_hooks.update([_before, _after])
            _hooks.extend([register_optimizer_step_pre_hook(_before), register_optimizer_step_post_hook(_after)])

    def add(self, ids: Tensor, values: Tensor, used: Tensor, counts: Tensor) -> None:
        """Adds the rows of one lookup and their gradient, ``values.grad``. Several lookups may have the same ids."""
        gradient, values.grad, before = values.grad, None, self.weight.grad
        assert gradient is not None
        values = values.detach()
        # Accumulates unless ``zero_grad`` was called. The version counter tells a gradient that was zeroed in place
        # from one that happens to be zero.
        if before is not None and (before._version == self._version or before.any()):
            has_same_ids = used is ids and self._used is self.ids
            ids, places = torch.unique(torch.cat([self.ids, ids]), return_inverse=True)
            used, at = (ids, places) if has_same_ids else torch.cat([self._used, used]).unique(return_inverse=True)
            counts = torch.zeros_like(used).index_add_(0, at, torch.cat([self._counts, counts]))
            places, shape = places.to(values.device), (len(ids), values.shape[1])
            gradient = values.new_zeros(shape).index_add_(0, places, torch.cat([before, gradient]))
            values = values.new_empty(shape).index_copy_(0, places, torch.cat([self.weight.data, values]))
        self.set(ids, values, gradient)
        self._used, self._counts = used, counts

    def set(self, ids: Tensor, values: Tensor, gradient: Tensor) -> None:
        self.ids, self.weight.grad = ids, None
        self.weight.data = values
        self.weight.grad, self._version = gradient, gradient._version
        self._used, self._counts = ids, torch.zeros_like(ids)

    def gradient(self) -> RowGradient | None:
        """Returns the gradient on the CPU, with the ids' occurrence counts. May share memory with ``weight.grad``."""
        if self.weight.grad is None:
            return None
        return RowGradient(self.ids, self.weight.grad.detach().cpu(), self._used, self._counts)

    def stepped(self) -> None:
        """Resets the ids' occurrence counts after a step. The gradient stays until ``zero_grad``, as in torch."""
        self._version = -1  # forget the version counter: it would not show a ``grad.data.zero_()``
        self._used, self._counts = self.ids, torch.zeros_like(self.ids)


@unserializable_hook  # type: ignore[untyped-decorator]
def _refuse_gradient(gradient: Tensor) -> None:
    """Raises ConfigError if the loss depends on ``weight`` itself. The gradient of a lookup does not pass this hook."""
    if gradient.any() or not gradient.numel():
        raise ConfigError(
            "the loss uses the weight of a paceline.Embedding directly",
            why="that parameter has only the rows of the last backward pass, not the whole table",
            fix="compute with looked-up rows, table(ids); for an L2 penalty, use the optimizer's weight_decay",
        )


def windows(optimizer: optim.Optimizer) -> Iterator[tuple[dict[str, Any], Tensor, ActiveRows]]:
    for group in optimizer.param_groups:
        for weight in group["params"]:
            if (window := getattr(weight, WINDOW, None)) is not None and (found := window()) is not None:
                yield group, weight, found


def trainable_windows(optimizer: optim.Optimizer) -> list[ActiveRows]:
    """Returns the ``ActiveRows`` (the looked-up rows) of each embedding of the optimizer, except read-only exported
    ones.
    """
    return [window for _, _, window in windows(optimizer) if not getattr(window.rows, "is_read_only", False)]


def save_rows_with(optimizer: optim.Optimizer) -> None:
    """Makes ``optimizer.state_dict()`` include the state of all rows. The optimizer's first step also does that."""
    if optimizer not in _seen:
        _seen.add(optimizer)
        optimizer.register_state_dict_post_hook(_add_state)
        optimizer.register_load_state_dict_post_hook(_drop_replaced_state)


def _before(optimizer: optim.Optimizer, args: Any, kwargs: Any) -> Any:
    found = [window for _, _, window in windows(optimizer)]
    if found:
        save_rows_with(optimizer)
    if not any(isinstance(window.rows, LocalRows) for window in found):
        return None
    check_optimizer(type(optimizer))
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if closure is None:
        _hide_gradients(optimizer)
        return None

    def compute() -> Any:  # the gradients exist only after the script's closure has run
        loss = closure()
        _hide_gradients(optimizer)
        return loss

    return (optimizer, compute), {}


def _hide_gradients(optimizer: optim.Optimizer) -> None:
    stepped = []
    for _, weight, window in windows(optimizer):
        _hidden.pop(window, None)  # a failed step may have left an entry
        if isinstance(window.rows, LocalRows) and weight.grad is not None:
            window.rows.adopt_state(optimizer, weight)
            stepped.append((window, weight.grad))
    for window, gradient in stepped:
        _hidden[window], window.weight.grad = gradient, None


def _after(optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
    stepped = [(group, window) for group, _, window in windows(optimizer) if window in _hidden]
    for _, window in stepped:
        window.weight.grad = _hidden.pop(window)
    for group, window in stepped:
        gradient, options = window.gradient(), {name: value for name, value in group.items() if name != "params"}
        assert gradient is not None
        assert isinstance(window.rows, LocalRows)
        window.rows.step(gradient, RowOptimizer(type(optimizer), options))
        window.stepped()


def _drop_replaced_state(optimizer: optim.Optimizer) -> None:
    """Drops the optimizer state stored with the rows after ``load_state_dict`` has loaded no state for them."""
    for _, weight, window in windows(optimizer):
        rows = window.rows
        if isinstance(rows, LocalRows) and rows.has_state_of(optimizer) and not optimizer.state.get(weight):
            rows.drop_state()


def _add_state(optimizer: optim.Optimizer, saved: dict[str, Any]) -> None:
    """Adds the state of all rows to what ``optimizer.state_dict()`` returns."""
    numbers = [number for group in saved["param_groups"] for number in group["params"]]
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    places = dict(zip(weights, numbers, strict=True))
    for _, weight, window in windows(optimizer):
        rows = window.rows
        if isinstance(rows, LocalRows) and (optimizer.state.get(weight) or not rows.has_state_of(optimizer)):
            continue  # the rows hold no current state of this optimizer; loaded state is already in ``saved``
        if state := optimizer_state(rows, type(optimizer)):
            saved["state"][places[weight]] = state
