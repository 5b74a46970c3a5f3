"""Applies an optimizer step to copies of embedding rows, with optimizer_kernels.py or with torch's own optimizer.

A row's result is bitwise independent of the other rows in the step, and so of the number of servers.
"""

from __future__ import annotations

import inspect
import math
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor, optim

from paceline.errors import ConfigError
from paceline.extensions.embeddings import optimizer_kernels
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_records import HEADER_BYTES, VALUES, StateColumn, TableHead
from paceline.extensions.embeddings.table_spec import Array

# The supported optimizers. Each updates every value or row independently, and initializes its state with a constant.
OPTIMIZERS: tuple[type[optim.Optimizer], ...] = (
    optim.SGD,
    optim.Adagrad,
    optim.SparseAdam,
    optim.Adam,
    optim.AdamW,
    optim.RMSprop,
    optim.Adadelta,
    optim.Adamax,
    optim.NAdam,
    optim.RAdam,
    RowAdagrad,
)
# torch's SIMD loops may round differently from the scalar loops that handle a remainder. So torch gets chunks small
# enough for one thread (_PIECE values), padded to a multiple of _VECTOR values.
_PIECE, _VECTOR = 32_768, 128
_PLAIN = {"foreach": False, "fused": None, "capturable": False, "differentiable": False}


class RowOptimizer(NamedTuple):
    """``kind``: one of ``OPTIMIZERS``. ``group``: the hyper-parameters of a parameter group, without "params"."""

    kind: type[optim.Optimizer]
    group: dict[str, Any]


def check_optimizer(kind: type) -> None:
    """Raises ConfigError if this optimizer class cannot step the rows of an Embedding."""
    if kind not in OPTIMIZERS:
        names = ", ".join(one.__name__ for one in OPTIMIZERS)
        raise ConfigError(
            f"{kind.__name__} cannot step a paceline.Embedding, which works with {names}",
            fix="give the Embedding's parameters to an optimizer of their own",
        )


class RowUpdate:
    """Updates embedding rows like one optimizer class, with the hyper-parameters last passed to ``prepare``."""

    def __init__(self, kind: type[optim.Optimizer]) -> None:
        check_optimizer(kind)
        self.kind = kind
        parameters = inspect.signature(kind.__init__).parameters.values()
        self._defaults = {one.name: one.default for one in parameters if one.default is not one.empty}
        self._group: dict[str, Any] = {}
        # torch's optimizer; created on first use, since that imports torch's compiler, which is slow.
        self._torch: Any = None
        self._probed: dict[Any, dict[str, Tensor]] = {}

    def prepare(self, group: dict[str, Any], head: TableHead) -> TableHead:
        """Sets the hyper-parameters. Returns the table's metadata with the optimizer state columns that the step
        needs.
        """
        self._group = self._defaults | {name: _plain(value) for name, value in group.items()} | _PLAIN
        layout, start = head.layout, float(self._group.get("initial_accumulator_value", 0.0))
        wanted = {name: StateColumn(name, width, start) for name, width in self._state_widths(layout.width).items()}
        present, name = {column.name: column for column in layout.state}, self.kind.__name__
        fits = {key: one.width for key, one in wanted.items()} == {key: one.width for key, one in present.items()}
        if fits or layout.optimizer == name:  # unused state is kept, e.g. while momentum is 0 for some steps
            return replace(head, layout=replace(layout, state=tuple((present | wanted).values()), optimizer=name))
        return replace(head, layout=replace(layout, state=tuple(wanted.values()), optimizer=name), scalars={})

    def apply(self, head: TableHead, records: Array, gradient: Tensor) -> dict[str, float]:
        """Updates the stored rows ``records`` in place. Returns the optimizer's new scalar state, such as its step."""
        layout, group, formula = head.layout, self._group, self._formula()
        if formula is None:
            return self._apply_torch(head, records, gradient)
        step = head.scalars.get("step", 0.0) + 1
        rate, (beta1, beta2) = group["lr"] * (-1 if group.get("maximize") else 1), group.get("betas", (0.0, 0.0))
        if formula == optimizer_kernels.ADAGRAD:
            rate /= 1 + (step - 1) * group["lr_decay"]
        elif formula == optimizer_kernels.SPARSE_ADAM:
            rate = group["lr"] * math.sqrt(1 - beta2**step) / (1 - beta1**step)
            gradient = -gradient if group["maximize"] else gradient
        numbers = rate, group.get("eps", 0.0), 1 - beta1, 1 - beta2
        names = [VALUES, *self._state_widths(layout.width)]
        if gradient.itemsize >= 4 and names == [*layout.widths][: len(names)]:
            optimizer_kernels.apply(formula, records[:, HEADER_BYTES:].view(layout.dtype), gradient.numpy(), numbers)
        else:  # 16-bit rows are stepped in float32
            columns, wide = layout.columns(records), torch.promote_types(gradient.dtype, torch.float32)
            rows = torch.cat([columns[name] for name in names], 1).to(wide)
            optimizer_kernels.apply(formula, rows.numpy(), gradient.to(wide).numpy(), numbers)
            for name, part in zip(names, rows.split([layout.widths[name] for name in names], 1), strict=True):
                columns[name].copy_(part)
        return head.scalars if self.kind in (optim.SGD, RowAdagrad) else {"step": step}

    def _formula(self) -> int | None:
        if self.kind in (optim.SGD, optim.Adagrad) and (self._group["weight_decay"] or self._group.get("momentum")):
            return None
        formulas: dict[type, int] = {
            optim.SGD: optimizer_kernels.SGD,
            optim.Adagrad: optimizer_kernels.ADAGRAD,
            optim.SparseAdam: optimizer_kernels.SPARSE_ADAM,
            RowAdagrad: optimizer_kernels.ROW_ADAGRAD,
        }
        return formulas.get(self.kind)

    def _state_widths(self, width: int) -> dict[str, int]:
        formula = self._formula()
        if formula is None:
            return {name: width for name, value in self._probe().items() if value.dim()}
        if formula == optimizer_kernels.SPARSE_ADAM:
            return {"exp_avg": width, "exp_avg_sq": width}
        return (
            {}
            if formula == optimizer_kernels.SGD
            else {"sum": 1 if formula == optimizer_kernels.ROW_ADAGRAD else width}
        )

    def _probe(self) -> dict[str, Tensor]:
        """Returns the state that torch's optimizer has after a step with these options."""
        key = tuple(bool(self._group.get(name)) for name in ("momentum", "amsgrad", "centered"))
        if key not in self._probed:
            weight = torch.zeros(1)
            self._torch = self.kind([weight], lr=1.0)  # type: ignore[call-arg]
            self._probed[key] = self._step_torch(weight, torch.zeros(1), self._torch.state[weight], self._group)
        return self._probed[key]

    def _apply_torch(self, head: TableHead, records: Array, gradient: Tensor) -> dict[str, float]:
        probed, columns, size, group = self._probe(), head.layout.columns(records), gradient.numel(), self._group
        if self.kind is optim.SGD and "step" not in head.scalars:  # torch's first momentum is the gradient itself
            group = group | {"dampening": 0.0}
        flat = {name: _padded(columns[name]) for name in columns if name == VALUES or name in probed}
        gradient, scalars = _padded(gradient), [name for name, value in probed.items() if not value.dim()]
        before = {name: head.scalars.get(name, 1.0 if name == "mu_product" else 0.0) for name in scalars}
        for start in range(0, len(gradient), _PIECE):
            state = {name: values[start : start + _PIECE] for name, values in flat.items()}
            state |= {name: torch.tensor(value, dtype=probed[name].dtype) for name, value in before.items()}
            self._step_torch(state.pop(VALUES), gradient[start : start + _PIECE], state, group)
        for name, values in flat.items():
            columns[name].copy_(values[:size].view(columns[name].shape))
        if self.kind is optim.SGD:
            return {"step": head.scalars.get("step", 0.0) + 1} if group["momentum"] else head.scalars
        return {name: float(state[name]) for name in scalars}

    def _step_torch(
        self, weight: Tensor, gradient: Tensor, state: dict[str, Tensor], group: dict[str, Any]
    ) -> dict[str, Tensor]:
        weight.grad = gradient
        self._torch.param_groups = [self._torch.defaults | group | {"params": [weight]}]
        self._torch.state[weight] = state
        with torch.no_grad():
            # Bypasses global step hooks, which are for the script's optimizers.
            inspect.unwrap(self.kind.step)(self._torch)
        del self._torch.state[weight]
        return state


def _plain(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return tuple(map(_plain, value))
    return value.item() if isinstance(value, Tensor) else value


def _padded(values: Tensor) -> Tensor:
    flat = values.new_empty((values.numel() // _VECTOR + 1) * _VECTOR)
    flat[: values.numel()].view(values.shape).copy_(values)
    flat[values.numel() :] = 1
    return flat
