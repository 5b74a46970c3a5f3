"""Describes a remote worker's optimizer. ``rebuild_optimizer.py`` makes it again on the coordinator's host."""

from __future__ import annotations

from typing import Any

import msgspec
from torch import optim

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import trained_by
from paceline.errors import ConfigError
from paceline.network.tensor_inbox import describe_document
from paceline.protocol.hosts.rpc_methods import Parameter, SharedOptimizer


def check_rebuildable(optimizer: optim.Optimizer) -> None:
    """Raises ConfigError if the coordinator cannot rebuild this optimizer from its class and ``param_groups``."""
    optimizers.check(optimizer)
    kind = type(optimizer)
    own = optimizers.own_attributes(optimizer)
    if own:
        raise ConfigError(
            f"{kind.__name__} has an attribute {own[0]!r}, which cannot be sent to the coordinator",
            why="the coordinator updates the parameters, and gets only the optimizer's class and param_groups",
            fix=f"keep it in param_groups: super().__init__(params, dict(lr=lr, {own[0]}={own[0]}))",
        )
    if kind.__module__ == "__main__":
        raise ConfigError(
            f"the optimizer class {kind.__qualname__} is defined in the script",
            why="the coordinator updates the parameters, and cannot import classes from a script",
            fix="move the class to a module beside the script",
        )


def describe_optimizer(optimizer: optim.Optimizer, spec: OptimizerSpec, with_rows: set[int]) -> SharedOptimizer:
    """Returns the description from which the proxy rebuilds the optimizer. ``with_rows``: the ``id()`` of each
    parameter with sparse gradients."""
    return SharedOptimizer(
        optimizer=optimizers.class_path(type(optimizer)),
        settings=optimizers.encode(optimizers.settings(optimizer)),
        parameters=[
            Parameter(e.name, e.shape, e.stride, e.dtype, g, id(p) in with_rows)
            for e, (g, p) in zip(spec.table.entries, trained_by(optimizer), strict=True)
        ],
        state=describe_document(state_by_number(optimizer)),
        spec=msgspec.msgpack.encode(spec),
    )


def state_by_number(optimizer: optim.Optimizer) -> dict[str, dict[str, Any]]:
    state = optimizer.state
    return {str(number): dict(state[p]) for number, (_, p) in enumerate(trained_by(optimizer)) if state.get(p)}
