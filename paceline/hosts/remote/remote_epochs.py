"""Remembers what a remote worker's proxy has decided about the script's loops over data loaders."""

from __future__ import annotations

from functools import cache
from typing import Any, Protocol

from torch.utils.data import DataLoader, IterableDataset

from paceline.config import Job
from paceline.core.data.load_balancing import Cuts, SizesOf
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.remote_messages import Status
from paceline.protocol.hosts.rpc_methods import Calls
from paceline.protocol.sharding import ShardAssignment


class StatusSource(Protocol):
    """The part of ``RemoteRuntime`` that ``LastDecided`` uses."""

    job: Job
    status: Status
    proxy: Calls

    @property
    def finished(self) -> bool: ...


class LastDecided:
    """The coordinator's decisions about the script's loops, such as the epoch number, from the proxy's last answer.

    Implements ``LoopState`` (``core/epochs/script_loops.py``).
    """

    def __init__(self, runtime: StatusSource) -> None:
        self._runtime = runtime
        self._epochs: list[int] = []
        self._verdicts: dict[int, bool] = {}
        self._draw_ahead: set[int] = set()

    def add_loader(self, index: int, loader: Any) -> None:
        is_plain = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
        if not is_plain or loader.num_workers > 0:  # these loaders may read batches that the script never gets
            self._draw_ahead.add(index)

    def follow_status(self, status: remote_messages.Status) -> None:
        if status.epochs:
            self._epochs = status.epochs
        for loader, counted in status.verdicts.items():
            self._verdicts[loader] = counted or self._verdicts.get(loader, False)

    @property
    def over(self) -> bool:
        return self._runtime.finished

    @property
    def saves(self) -> bool:
        return self._runtime.status.saves

    @property
    def takes(self) -> bool:
        return self._runtime.status.takes

    @property
    def may_drop(self) -> bool:
        return self._runtime.job.pace.quorum > 0

    def epoch(self, loader: int) -> int:
        return self._epochs[loader] if loader < len(self._epochs) else 0

    def deal(self, loader: int) -> ShardAssignment | None:
        shardings = self._runtime.status.shardings
        return shardings[loader] if loader < len(shardings) else None

    def verdict(self, loader: int) -> bool | None:
        return self._verdicts.pop(loader, None)

    def leases(self, loader: int) -> _Leases:
        return _Leases(self._runtime.proxy, loader, draws_ahead=loader in self._draw_ahead)


class RemoteSizes:
    """Asks the coordinator how each global batch is divided among the workers (``--balance``). Each question is a round
    trip. Implements ``BatchSizes`` (``core/data/data_shard.py``)."""

    def __init__(self, proxy: Calls) -> None:
        self._proxy = proxy
        self.cuts = cache(self._cuts)  # cached, since batch sizes that were used earlier in an epoch never change

    def window_sizes(self, loader: int, epoch: int, sharding: int) -> SizesOf | None:
        if not self._proxy.divide(loader, epoch, sharding, 0):
            return None
        return lambda window: tuple(self._proxy.divide(loader, epoch, sharding, window))

    def _cuts(self, loader: int, epoch: int, sharding: int) -> Cuts:
        return tuple((first, tuple(sizes)) for first, sizes in self._proxy.divided(loader, epoch, sharding))


class _Leases:
    """Asks the coordinator which batch this worker reads next. Each call is a round trip, since only the coordinator
    knows which batches other workers have taken. Implements ``LeaseCalls`` (``core/data/loader_iterator.py``)."""

    def __init__(self, proxy: Calls, loader: int, *, draws_ahead: bool) -> None:
        self._proxy, self._loader, self._draws_ahead = proxy, loader, draws_ahead

    def draw(self, total: int | None, at_least: int = 0) -> int | None:
        return self._proxy.acquire_lease(self._loader, total, at_least, not self._draws_ahead)

    def draw_ahead(self) -> None:
        self._draws_ahead = True

    def has_more(self) -> None:
        """Returns None, for unknown: to ask the coordinator would make each ``len(loader)`` a round trip."""

    def drop(self) -> None:
        self._proxy.drop_lease(self._loader)

    def begin_lease(self) -> bool:
        return not self._draws_ahead or self._proxy.begin_lease(self._loader)
