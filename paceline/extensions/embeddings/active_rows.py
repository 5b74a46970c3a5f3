"""Lets torch's optimizers update an ``Embedding``, although its parameter holds only the rows used in one step.

A global pre-step hook hides the rows' gradient from the optimizer's ``step()``. A post-step hook then updates the
stored rows with that optimizer's class and hyperparameters. So a row changes only in steps that used it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, optim
from torch.utils.hooks import unserializable_hook

from paceline.core.params import sparse_kernels
from paceline.core.params.flat_layout import ACTIVE_ROWS_ATTRIBUTE
from paceline.core.patches import patch_list
from paceline.errors import ConfigError
from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.guarded_weight import DATA_ATTRIBUTE, GRAD_ATTRIBUTE
from paceline.extensions.embeddings.local_rows import LocalRows, step_tables
from paceline.extensions.embeddings.lookups import Lookup, read_lookup
from paceline.extensions.embeddings.row_gradient import TableGradient
from paceline.extensions.embeddings.row_source import RowSource
from paceline.extensions.embeddings.row_state_dicts import optimizer_state_dict
from paceline.extensions.embeddings.row_updates import RowOptimizerSpec, check_optimizer_supported
from paceline.extensions.embeddings.table_spec import Array

# Optimizers whose state_dict hooks are registered.
_hooked_optimizers: weakref.WeakSet[optim.Optimizer] = weakref.WeakSet()
# The rows' gradients, while they are hidden from ``optimizer.step()``.
_hidden_gradients: weakref.WeakKeyDictionary[ActiveRows, Tensor] = weakref.WeakKeyDictionary()
_step_hook_handles: list[Any] = []


class ActiveRows:
    """The rows of an embedding that were looked up since the last step.

    The parameter ``weight`` has their values, and ``weight.grad`` their gradient. ``row_source`` is the whole table.
    ``lookup_callback`` is called with the ids of each lookup, as the script passed them.
    """

    def __init__(self, weight: Tensor, row_source: RowSource) -> None:
        self.weight = weight
        self.row_source = row_source
        self.lookup_callback: Callable[[Tensor], None] | None = None
        self.ids = np.empty(0, np.int64)
        self._lookup_ids = self.ids
        self._lookup_counts: Array | None = None  # how often each of ``_lookup_ids`` occurred since the last step
        self._grad_version = -1  # torch's version counter of ``weight.grad`` after the last backward pass
        setattr(weight, ACTIVE_ROWS_ATTRIBUTE, weakref.ref(self))
        weight.register_hook(_reject_direct_gradient)
        if not _step_hook_handles:
            sparse_kernels.internal_optimizer_hooks.update(
                [_hide_row_gradients_before_step, _update_stored_rows_after_step]
            )
            _step_hook_handles.extend(
                [
                    patch_list.EMBEDDING_STEPS.register(
                        "register_optimizer_step_pre_hook", _hide_row_gradients_before_step
                    ),
                    patch_list.EMBEDDING_STEPS.register(
                        "register_optimizer_step_post_hook", _update_stored_rows_after_step
                    ),
                ]
            )

    def look_up(self, ids: Tensor) -> Lookup:
        """``ids``: int64 on the CPU, of any shape."""
        look_up: Callable[[Tensor], Lookup] | None = getattr(self.row_source, "look_up", None)
        return read_lookup(ids, self.row_source.read) if look_up is None else look_up(ids)

    def accumulate_gradient(
        self, ids: Array, values: Tensor, gradient: Tensor, lookup_ids: Array, counts: Array | None
    ) -> None:
        """Adds the rows of one lookup and their gradient. Several lookups may contain the same ids. ``lookup_ids``:
        ``ids`` plus the looked-up ids that have no row yet. ``counts``: how often each of these occurred."""
        with torch._C.DisableTorchFunctionSubclass():
            weight = self.weight
            old_gradient = GRAD_ATTRIBUTE.__get__(self.weight)
            # Accumulates unless ``zero_grad`` was called. The version counter distinguishes an in-place ``zero_grad``
            # from a gradient that happens to be zero.
            if old_gradient is not None and (old_gradient._version == self._grad_version or old_gradient.any()):
                has_same_ids = lookup_ids is ids and self._lookup_ids is self.ids
                new_counts = np.zeros_like(lookup_ids) if counts is None else counts
                all_counts = np.concatenate([self._counts_or_zeros(), new_counts])
                merged = _merge_ids(self.ids, ids)
                lookup_ids, lookup_inverse = merged if has_same_ids else _merge_ids(self._lookup_ids, lookup_ids)
                np.add.at(counts := np.zeros_like(lookup_ids), lookup_inverse, all_counts)
                ids = merged[0]
                inverse = torch.from_numpy(merged[1]).to(values.device)
                shape = len(ids), values.shape[1]
                gradient = values.new_zeros(shape).index_add_(0, inverse, torch.cat([old_gradient, gradient]))
                values = values.new_empty(shape).index_copy_(0, inverse, torch.cat([weight.data, values]))
            if old_gradient is not None:
                GRAD_ATTRIBUTE.__set__(weight, None)
            DATA_ATTRIBUTE.__set__(weight, values)
            GRAD_ATTRIBUTE.__set__(weight, gradient)
        self._grad_version = gradient._version
        self.ids = ids
        self._lookup_ids = lookup_ids
        self._lookup_counts = counts

    def row_gradient(self) -> TableGradient | None:
        """Returns the gradient on the CPU, with the ids' occurrence counts. May share memory with ``weight.grad``."""
        if (gradient := self.weight.grad) is None:
            return None
        ids = self.ids
        counts = self._counts_or_zeros()
        if self._lookup_ids is not ids:
            ids, inverse = _merge_ids(ids, self._lookup_ids)
            lookup_counts, counts = counts, np.zeros_like(ids)
            counts[inverse[len(self.ids) :]] = lookup_counts
        return TableGradient(ids, counts, gradient if gradient.is_cpu else gradient.cpu())

    def after_step(self) -> None:
        """Resets the ids' occurrence counts after a step. The gradient stays until ``zero_grad``, as in torch."""
        self._grad_version = -1  # forget the version counter: it would not show a ``grad.data.zero_()``
        self._lookup_ids = self.ids
        self._lookup_counts = None

    def _counts_or_zeros(self) -> Array:
        return np.zeros_like(self._lookup_ids) if self._lookup_counts is None else self._lookup_counts


def _merge_ids(first: Array, second: Array) -> tuple[Array, Array]:
    """Returns the union of both id arrays, starting with ``first``, and each input id's index in that union."""
    ids = np.concatenate([first, second])
    firsts, inverse = lookup_kernels.unique_keys(np.zeros(len(ids), np.uint8), ids)
    return ids[firsts], inverse


@unserializable_hook  # type: ignore[untyped-decorator]
def _reject_direct_gradient(gradient: Tensor) -> None:
    """Raises ConfigError if the loss uses ``weight`` directly. Gradients from lookups do not trigger this hook."""
    if gradient.any() or not gradient.numel():
        raise ConfigError(
            "the loss uses the weight of a paceline.Embedding directly",
            why="that parameter has only the rows of the last backward pass, not the whole table",
            fix="compute with looked-up rows, table(ids); for an L2 penalty, use the optimizer's weight_decay",
        )


def iter_active_rows(optimizer: optim.Optimizer) -> Iterator[tuple[dict[str, Any], Tensor, ActiveRows]]:
    for group in optimizer.param_groups:
        for weight in group["params"]:
            if (reference := getattr(weight, ACTIVE_ROWS_ATTRIBUTE, None)) is not None and (
                active_rows := reference()
            ) is not None:
                yield group, weight, active_rows


def trainable_active_rows(optimizer: optim.Optimizer) -> list[ActiveRows]:
    """Returns the active rows of the optimizer's embeddings, except exported embeddings, which are read-only."""
    return [
        active_rows
        for _, _, active_rows in iter_active_rows(optimizer)
        if not getattr(active_rows.row_source, "is_read_only", False)
    ]


def register_state_dict_hooks(optimizer: optim.Optimizer) -> None:
    """Makes ``optimizer.state_dict()`` include the state of all rows. Also called at the optimizer's first step."""
    if optimizer not in _hooked_optimizers:
        _hooked_optimizers.add(optimizer)
        optimizer.register_state_dict_post_hook(_add_row_state_to_state_dict)
        optimizer.register_load_state_dict_post_hook(_drop_row_state_after_load)


def _hide_row_gradients_before_step(optimizer: optim.Optimizer, args: Any, kwargs: Any) -> Any:
    all_active_rows = [active_rows for _, _, active_rows in iter_active_rows(optimizer)]
    if all_active_rows:
        register_state_dict_hooks(optimizer)
    if not any(isinstance(active_rows.row_source, LocalRows) for active_rows in all_active_rows):
        return None
    check_optimizer_supported(type(optimizer))
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if closure is None:
        _hide_row_gradients(optimizer)
        return None

    def wrapped_closure() -> Any:  # the gradients exist only after the script's closure has run
        loss = closure()
        _hide_row_gradients(optimizer)
        return loss

    return (optimizer, wrapped_closure), {}


def _hide_row_gradients(optimizer: optim.Optimizer) -> None:
    stepped = []
    for _, weight, active_rows in iter_active_rows(optimizer):
        _hidden_gradients.pop(active_rows, None)  # a failed step may have left an entry
        if isinstance(active_rows.row_source, LocalRows) and weight.grad is not None:
            active_rows.row_source.adopt_optimizer_state(optimizer, weight)
            stepped.append((active_rows, weight.grad))
    for active_rows, gradient in stepped:
        _hidden_gradients[active_rows] = gradient
        active_rows.weight.grad = None


def _update_stored_rows_after_step(optimizer: optim.Optimizer, args: Any, kwargs: Any) -> None:
    stepped = [
        (group, active_rows)
        for group, _, active_rows in iter_active_rows(optimizer)
        if active_rows in _hidden_gradients
    ]
    for _, active_rows in stepped:
        active_rows.weight.grad = _hidden_gradients.pop(active_rows)
    for group in {id(group): group for group, _ in stepped}.values():
        members = [active_rows for own_group, active_rows in stepped if own_group is group]
        gradients = dict[LocalRows, TableGradient]()
        for active_rows in members:
            gradient = active_rows.row_gradient()
            assert gradient is not None
            assert isinstance(active_rows.row_source, LocalRows)
            gradients[active_rows.row_source] = gradient
        options = {name: value for name, value in group.items() if name != "params"}
        step_tables(gradients, RowOptimizerSpec(type(optimizer), options))
        for active_rows in members:
            active_rows.after_step()


def _drop_row_state_after_load(optimizer: optim.Optimizer) -> None:
    """Drops the rows' optimizer state if the state dict passed to ``load_state_dict`` had none for them."""
    for _, weight, active_rows in iter_active_rows(optimizer):
        rows = active_rows.row_source
        if isinstance(rows, LocalRows) and rows.holds_state_of_optimizer(optimizer) and not optimizer.state.get(weight):
            rows.drop_optimizer_state()


def _add_row_state_to_state_dict(optimizer: optim.Optimizer, state_dict: dict[str, Any]) -> None:
    """Adds the state of all rows to what ``optimizer.state_dict()`` returns."""
    param_ids = [param_id for group in state_dict["param_groups"] for param_id in group["params"]]
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    id_by_weight = dict(zip(weights, param_ids, strict=True))
    for _, weight, active_rows in iter_active_rows(optimizer):
        rows = active_rows.row_source
        if isinstance(rows, LocalRows) and (
            optimizer.state.get(weight) or not rows.holds_state_of_optimizer(optimizer)
        ):
            # The rows' state is outdated or another optimizer's; any loaded state is already in ``state_dict``.
            continue
        if state := optimizer_state_dict(rows, type(optimizer)):
            state_dict["state"][id_by_weight[weight]] = state
