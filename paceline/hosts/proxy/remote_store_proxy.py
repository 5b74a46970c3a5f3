"""The coordinator's end of a remote worker's ``run.store``: applies received gradients, and sends new values."""

from __future__ import annotations

from functools import partial

import torch

from paceline.core.params import optimizers, sparse_gradients
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import ConfigError
from paceline.hosts.links.rebuild_optimizer import make, parameters_of
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.hosts.proxy.remote_parameters_proxy import fetch_initial_values
from paceline.network.tensor_inbox import send
from paceline.protocol.hosts.rpc_methods import SharedOptimizer


class ProxyStore:
    """Applies a remote worker's pushes and pulls to a ``run.store``, a set of tensors that all workers update.

    The constructor is a collective. Invalid tensors raise ConfigError.
    """

    def __init__(self, runtime: LocalRuntime, asked: SharedOptimizer, line: ProxyConnection) -> None:
        optimizer, names, _ = make(asked)
        self._names, self._line = [told.name for told in asked.parameters], line
        fetch = partial(fetch_initial_values, line, parameters_of(optimizer), optimizer)
        self._local = runtime.add_store(optimizer, names, fetch)
        self.sent_bytes = 0

    def push(self, pushed: dict[int, int], settings: bytes) -> None:
        """Applies the received gradients to the store, or none if any gradient is invalid or not finite."""
        for parameter in self._local.parameters:
            parameter.grad = None
        for place, sparse_dim in pushed.items():
            self._local.parameters[place].grad = self._take(place, sparse_dim)
        if settings:
            self._local.load_settings(optimizers.decode(settings))
        self._local.push()

    def pull(self, place: int) -> None:
        self._local.refresh()
        self.sent_bytes += send(self._line.link, f"pulled/{place}", self._local.parameters[self._checked(place)])

    def await_applied(self) -> None:
        self._local.await_applied()

    def _take(self, place: int, sparse_dim: int) -> torch.Tensor:
        parameter, inbox = self._local.parameters[self._checked(place)], self._line.inbox
        what = f"push of {self._names[place]}"
        values = inbox.take(f"pushed/{place}", parameter.dtype)
        if not torch.isfinite(values).all():
            raise ConfigError(f"{what} has NaN or infinite values, which would stay in the store for all workers")
        if not 0 <= sparse_dim <= parameter.dim():
            raise ConfigError(f"{what} has indices of {sparse_dim} dimensions, the tensor has {parameter.dim()}")
        try:
            if not sparse_dim:
                return values.view(parameter.shape)
            indices = inbox.take(f"indices/{place}", torch.int64).view(sparse_dim, -1)
            values = values.view(indices.shape[1], *parameter.shape[sparse_dim:])
            made = torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=False)
        except RuntimeError as error:
            raise ConfigError(f"{what} does not fit {list(parameter.shape)}: {error}") from None
        sparse_gradients.check(made, parameter.shape, what)
        return made

    def _checked(self, place: int) -> int:
        if not 0 <= place < len(self._names):
            raise ConfigError(f"received tensor number {place} for a store with {len(self._names)} tensors")
        return place
