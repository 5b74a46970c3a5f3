"""Updates tables with sparse gradients faster than torch's own optimizers."""

from __future__ import annotations

import math

import torch
from torch import optim
from torch.optim.optimizer import _global_optimizer_post_hooks as _after_all
from torch.optim.optimizer import _global_optimizer_pre_hooks as _before_all

from paceline.core.params import compiled
from paceline.core.params.sparse_gradients import SparseGradient

own_hooks: set[object] = set()  # paceline's own global optimizer hooks, which need not run in every step
_DTYPES_OF_ROWS = (torch.float32, torch.float64)


def are_watched() -> bool:
    """True if the script has registered global optimizer hooks, which run only if torch's ``step`` is called."""
    return not own_hooks.issuperset([*_before_all.values(), *_after_all.values()])


def rate_of_rows(optimizer: optim.Optimizer) -> float | None:
    """Returns r if the optimizer's step is just ``table += r * gradient``, as for plain SGD; otherwise None."""
    if type(optimizer) is not optim.SGD or are_watched():
        return None
    (group,) = optimizer.param_groups
    if group["momentum"] or group["weight_decay"] or group["params"][0].dtype not in _DTYPES_OF_ROWS:
        return None
    rate: float = group["lr"] if group["maximize"] else -group["lr"]
    return rate


def step_rows(optimizer: optim.Optimizer, given: SparseGradient) -> bool:
    """Updates a table, the optimizer's only parameter, with a sparse gradient. Returns False if this is not supported.

    The result is torch's, except that square roots are always rounded correctly. torch takes twice the time.
    """
    kind = type(optimizer)
    if compiled.native is None or kind not in (optim.SparseAdam, optim.Adagrad) or not given.unique or are_watched():
        return False
    (group,) = optimizer.param_groups
    (table,) = group["params"]
    does_more = group.get("fused") or group.get("weight_decay")  # torch rejects sparse gradients with these options
    if table.dtype not in _DTYPES_OF_ROWS or does_more or (table not in optimizer.state and kind is optim.Adagrad):
        return False
    state = optimizer.state[table]
    if not state:  # create the state here: torch's own first step would depend on how the table is sharded
        state |= {"step": 0, "exp_avg": torch.zeros_like(table), "exp_avg_sq": torch.zeros_like(table)}
    state["step"] += 1
    steps, values = float(state["step"]), -given.values if group["maximize"] else given.values
    if kind is optim.Adagrad:
        how = group["lr"] / (1 + (steps - 1) * group["lr_decay"]), group["eps"], 0.0, 0.0
        compiled.step("adagrad", (table, state["sum"], state["sum"]), given.indices, values, *how)
    else:
        beta1, beta2 = group["betas"]
        rate = group["lr"] * math.sqrt(1 - beta2**steps) / (1 - beta1**steps)
        how = rate, group["eps"], 1 - beta1, 1 - beta2
        compiled.step("adam", (table, state["exp_avg"], state["exp_avg_sq"]), given.indices, values, *how)
    return True
