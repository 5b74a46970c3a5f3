"""Answers a remote worker's calls about epochs and data loaders."""

from __future__ import annotations

from typing import Any

import torch

from paceline.core.data.loader_iterator import LeaseCalls
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import ConfigError
from paceline.hosts.links.rebuild_optimizer import make_all
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.network.tensor_inbox import send
from paceline.protocol.hosts.rpc_methods import Call, Calls


class ProxyBuffers:
    """Buffers of a remote worker's models, such as those of BatchNorm, which are averaged over all workers."""

    def __init__(self, line: ProxyConnection) -> None:
        self._line = line
        self._buffers: list[list[torch.Tensor]] = []
        self._averaged = 0  # how many epochs had ended when the models' averaged buffers were last sent

    def wrap(self, runtime: LocalRuntime, table: FlatLayout) -> None:
        tensors = make_all(table.entries)
        self._buffers.append(tensors)
        self.receive_buffers()
        runtime.average_buffers([(e.name, tensor) for e, tensor in zip(table.entries, tensors, strict=True)])

    def receive_buffers(self) -> None:
        for index, tensors in enumerate(self._buffers):
            for place, tensor in enumerate(tensors):
                self._line.inbox.take_into(f"buffers/{index}/{place}", tensor)

    def send_if_due(self, passes: int, *, anyway: bool) -> bool:
        """Sends the models' averaged buffers if an epoch has ended since they were last sent, or if ``anyway`` is set.

        Returns True if they were sent. ``passes``: the number of finished epochs.
        """
        if not self._buffers or not (anyway or passes > self._averaged):
            return False
        self._averaged = passes
        for index, tensors in enumerate(self._buffers):
            for place, tensor in enumerate(tensors):
                send(self._line.link, f"averaged/{index}/{place}", tensor)
        return True


# calls that need real batches; invalid while a resumed script skips epochs that are done
_WITH_BATCHES = (Calls.fetched, Calls.on_batch, Calls.wait_for_more_batches, Calls.needs_dummy_batch)


class ProxyPasses:
    """Answers a remote worker's calls about data loaders, after checking them. Raises ConfigError for an unknown
    loader, or an epoch that has not begun."""

    def __init__(self, runtime: LocalRuntime, buffers: ProxyBuffers) -> None:
        self._runtime, self._passes, self.buffers = runtime, runtime.passes, buffers
        self._begun: set[int] = set()  # data loaders that the script has begun to iterate
        # loaders that have begun a real epoch, not only one that is skipped after a resume
        self._read: set[int] = set()

    def answer_of_loop(self, call: Call) -> Any:
        """Validates a call about the script's loop over a data loader, and returns the answer to it."""
        loader: Any = getattr(call, "loader", None)
        if call.is_to(Calls.begin_loop, Calls.report_data_fingerprint):
            self._known(loader)
        elif loader is not None:
            self._with_pass(loader, self._read if call.is_to(*_WITH_BATCHES) else self._begun)
        if call.is_to(Calls.end_loop, Calls.on_loop_break):
            self.buffers.receive_buffers()
        answer = call.answered_by(self._passes)
        if call.is_to(Calls.begin_loop):
            self._begun.add(loader)
            if answer[0]:
                self._read.add(loader)
        return answer

    def wrap_loader(self, mark: int, size: int) -> int:
        return self._runtime.register_loader(mark, size)

    def divide(self, loader: int, epoch: int, sharding: int, window: int) -> list[int]:
        sizes = self._runtime.sizes
        sizes_of = None if sizes is None else sizes.window_sizes(self._with_pass(loader, self._begun), epoch, sharding)
        return [] if sizes_of is None else list(sizes_of(window))

    def divided(self, loader: int, epoch: int, sharding: int) -> list[tuple[int, list[int]]]:
        sizes = self._runtime.sizes
        known = () if sizes is None else sizes.cuts(self._known(loader), epoch, sharding)
        return [(first, list(some)) for first, some in known]

    def acquire_lease(self, loader: int, total: int | None, at_least: int, begins: bool) -> int | None:
        leases = self._lease(loader)
        while True:
            ordinal = leases.draw(total, at_least)
            if ordinal is None or not begins or leases.begin_lease():
                return ordinal

    def drop_lease(self, loader: int) -> None:
        self._lease(loader).drop()

    def begin_lease(self, loader: int) -> bool:
        return self._lease(loader).begin_lease()

    def current_epoch(self, loader: int) -> int:
        return self._runtime.stored_variables.current_epoch(self._known(loader))

    def missed_batches(self) -> int | None:
        return self._runtime.stored_variables.missed_batches()

    def await_peer(self, loader: int) -> int | None:
        return self._runtime.stored_variables.await_peer(self._known(loader))

    def forbid_replay(self) -> None:
        self._runtime.stored_variables.forbid_replay()

    def mute(self, is_muted: bool) -> None:
        self._runtime.stored_variables.mute(is_muted)

    def _known(self, loader: Any) -> int:
        if not 0 <= loader < self._passes.count:
            raise ConfigError(f"received a request for loader {loader}; {self._passes.count} have been wrapped")
        return int(loader)

    def _with_pass(self, loader: int, among: set[int]) -> int:
        if loader not in among:
            raise ConfigError(f"received a request for loader {loader} before its epoch has begun")
        return loader

    def _lease(self, loader: int) -> LeaseCalls:
        leases = self._passes.leases(loader)
        if leases is None:
            raise ConfigError(f"received a request for a lease, but loader {loader} has none")
        return leases
