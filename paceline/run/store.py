"""A parameter-server API: named tensors that all workers share and access with ``push``, ``pull`` and ``wait``.

Pushed values are applied in order of arrival, whatever ``--pace`` is. The parameter servers apply them, or the workers
if the run has no servers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

import torch
from torch import nn, optim

from paceline.core.params.sparse_gradients import check
from paceline.core.worker.runtime import SharedTensors
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, UsageError

MakeOptimizer = Callable[[Iterable[nn.Parameter]], optim.Optimizer]


class Store:
    """Tensors shared by all workers, created by ``run.store``.

    Without an optimizer, a pushed value is added to the tensor. With one (``lambda p: torch.optim.Adam(p, lr=0.01)``),
    the pushed value is the gradient of an optimizer step. ``push`` returns the handles 1, 2, 3 and so on.
    """

    def __init__(
        self, worker: Worker | None, named: Mapping[str, torch.Tensor], optimizer: MakeOptimizer | None
    ) -> None:
        if not named:
            raise UsageError("run.store needs at least one tensor", fix="run.store(weights=torch.zeros(10))")
        for name, tensor in named.items():
            if not isinstance(tensor, torch.Tensor) or not (tensor.is_floating_point() or tensor.is_complex()):
                kind = tensor.dtype if isinstance(tensor, torch.Tensor) else type(tensor).__name__
                raise ConfigError(
                    f"{name} is {kind}; a store holds tensors of floating-point or complex numbers",
                    fix=f"run.store({name}=torch.as_tensor({name}, dtype=torch.float32))",
                )
        self._own = {name: nn.Parameter(tensor.detach().clone()) for name, tensor in named.items()}
        # Adding a value equals a step of SGD with learning rate 1 and the negated value as gradient.
        self._sign = -1 if optimizer is None else 1
        self._optimizer = (optimizer or partial(optim.SGD, lr=1.0))(self._own.values())
        self._dist_optimizer: SharedTensors | None = None
        if worker is not None:
            names = {id(parameter): name for name, parameter in self._own.items()}
            self._dist_optimizer = worker.collectives.add_store(self._optimizer, names)
        self._pushed = 0

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._own)

    def push(self, **values: torch.Tensor) -> int:
        """Adds each value to the tensor of that name, or takes an optimizer step. Returns a handle for ``wait``.

        The values of one call are applied together. With parameter servers, ``push`` first waits for the previous push,
        and returns as soon as the values are copied. Raises ConfigError, and changes nothing, for an unknown name, a
        wrong shape or dtype, a row number out of range, and NaN or infinite values.
        """
        if not values:
            raise UsageError(
                f"push needs a value for one of: {', '.join(self._own)}",
                fix=f"store.push({next(iter(self._own))}=value)",
            )
        for name, value in values.items():
            self._check(name, value)
        for name, parameter in self._own.items():
            parameter.grad = (self._sign * values[name].detach()).to(parameter) if name in values else None
        if self._dist_optimizer is None:
            self._optimizer.step()
        else:
            self._dist_optimizer.push()
        self._pushed += 1
        return self._pushed

    def pull(self, name: str) -> torch.Tensor:
        """Blocks until all earlier pushes of all workers are applied, then returns a copy of the tensor."""
        parameter = self._parameter(name)
        if self._dist_optimizer is not None:
            self._dist_optimizer.pull(self.names.index(name))
        return parameter.detach().clone()

    def wait(self, handle: int | None = None) -> None:
        """Blocks until this worker's pushes up to ``handle`` are applied; if ``handle`` is None, until all of them
        are."""
        if handle is not None and not 1 <= handle <= self._pushed:
            raise UsageError(
                f"wait got handle {handle}; {self._pushed} pushes were made, so it must be 1 to {self._pushed}"
            )
        if self._dist_optimizer is not None and (handle is None or handle == self._pushed):
            self._dist_optimizer.await_applied()

    def _check(self, name: str, value: torch.Tensor) -> None:
        parameter, what = self._parameter(name), f"push of {name}"
        if not isinstance(value, torch.Tensor):
            raise ConfigError(f"{what} is a {type(value).__name__}; it must be a tensor")
        if value.is_complex() and not parameter.is_complex():
            raise ConfigError(f"{what} has dtype {value.dtype}; it must be real, as {parameter.dtype}")
        check(value, parameter.shape, what)
        if not torch.isfinite(value.coalesce().values() if value.is_sparse else value).all():
            raise ConfigError(f"{what} has NaN or infinite values, which would stay in the store for all workers")

    def _parameter(self, name: str) -> nn.Parameter:
        if name not in self._own:
            raise ConfigError(f"the store has no tensor {name!r}; it has: {', '.join(self._own)}")
        return self._own[name]
