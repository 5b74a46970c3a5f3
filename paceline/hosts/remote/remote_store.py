"""The worker's end of a ``run.store``: tensors in the coordinator's memory that workers update with gradients."""

from __future__ import annotations

import torch
from torch import nn, optim

from paceline.core.params import optimizers
from paceline.hosts.links.worker_link import ProxyChannel
from paceline.protocol.hosts.rpc_methods import Calls


class RemoteStore:
    """One ``run.store`` of a remote worker. ``optimizer`` has the store's tensors. ``number`` identifies the store."""

    def __init__(self, optimizer: optim.Optimizer, number: int, line: ProxyChannel, proxy: Calls) -> None:
        self._number, self._line, self._proxy = number, line, proxy
        self._parameters: list[nn.Parameter] = [p for g in optimizer.param_groups for p in g["params"]]
        self._settings = optimizers.Settings(optimizer)

    def push(self) -> None:
        """Sends the gradients of the store's tensors. Returns when the coordinator has received them."""
        pushed = {}
        for place, parameter in enumerate(self._parameters):
            gradient = parameter.grad
            if gradient is None:
                continue
            pushed[place] = gradient.sparse_dim() if gradient.is_sparse else 0
            if gradient.is_sparse:
                self._line.put(f"indices/{place}", gradient._indices())
                gradient = gradient._values()
            self._line.put(f"pushed/{place}", gradient)
        changed = self._settings.changed()
        settings = b"" if changed is None else optimizers.encode(changed)
        self._proxy.push_store(self._number, pushed, settings)

    def pull(self, place: int) -> None:
        parameter = self._parameters[place]
        self._proxy.pull_store(self._number, place)
        value = self._line.inbox.take(f"pulled/{place}", parameter.dtype, parameter.shape)
        with torch.no_grad():
            parameter.copy_(value)

    def await_applied(self) -> None:
        self._proxy.await_store(self._number)
