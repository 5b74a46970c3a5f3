"""``--data served``: worker 0 reads the data, and sends the other workers their batches over Unix sockets.

Worker 0 has a thread for each other worker. The thread reads the batches that the other worker would read itself.

A request is [kind, epoch, True with ``--assign lease``]. The kinds are "length" (of the loader), "dealt" (number of
batches in the worker's shard), "begin" (an epoch) and "next" (batch).

The reply is (batch, number of its samples), a number, None at the end of the epoch, or [error type, message].
"""

from __future__ import annotations

import os
import shutil
import socket
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import torch

from paceline.core.data.batch_sharder import BatchSharder, Count
from paceline.core.data.data_shard import DataShard
from paceline.core.data.loader import deal
from paceline.core.data.loader_iterator import LeaseCalls, LoaderCalls, WorkerLoader
from paceline.core.memory.batch_bytes import decode, encode
from paceline.core.memory.run_state import Aborted
from paceline.errors import ConfigError
from paceline.system.socket_frames import receive_frame, send_frame

_PEER = struct.Struct("3i")
_PATIENCE_S = 60.0  # how long worker 0 waits for the other workers to connect


class _Elsewhere:
    """A stub that gives a loader another worker's epoch number, while worker 0 reads batches for that worker."""

    now = 0

    def epoch(self, loader: int) -> int:
        return self.now

    def deal(self, loader: int) -> None: ...

    def fetching(self) -> None: ...

    def reads(self, loader: int, mark: int) -> None: ...


class Reader:
    """Reads batches in worker 0 for the other workers, in a thread for each, until they close their connections."""

    def __init__(
        self, loader: Any, index: int, count: Count | None, part_of: Callable[[int], DataShard], *, seed: int
    ) -> None:
        self._seed = seed
        self.turn = threading.Lock()  # only one thread may read at a time, as data sets need not be thread-safe
        self.orders: dict[int, Any] = {}
        self._directory = Path(tempfile.mkdtemp(prefix="paceline-"))
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.settimeout(_PATIENCE_S)
        self.path = str(self._directory / "batches")
        self._listener.bind(self.path)
        self._listener.listen(256)
        self._read: Callable[[int, Any], BatchSharder] = lambda rank, passes: deal(
            loader, index, part_of(rank), passes, count, self.orders
        )
        self._threads: list[threading.Thread] = []

    def accept(self, leases: dict[int, LeaseCalls | None]) -> None:
        """Waits until the other workers have connected, and starts a thread for each.

        ``leases`` maps each of their ranks to its handle for claiming batches with ``--assign lease``, else to None.
        """
        for _ in leases:
            connection, _ = self._listener.accept()
            _, user, _ = _PEER.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
            rank = int.from_bytes(connection.recv(4, socket.MSG_WAITALL), "little")
            assert user == os.getuid(), "another user asks for batches"
            assert rank in leases, "batches are asked for by no worker"
            args = (connection, rank, leases[rank])
            thread = threading.Thread(target=self._serve, args=args, name=f"batches for {rank}", daemon=True)
            self._threads.append(thread)
            thread.start()
        self._listener.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def in_turn(self, loader: Any) -> Any:
        """Makes worker 0's own loader read under the same lock as the threads that read for other workers."""
        sharder = loader._paceline
        # Disable access to the whole, unsharded loader: only worker 0 has it, and all workers must behave alike.
        sharder.whole = None
        batches = sharder.batches

        def one_by_one(leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[tuple[Any, int]]:
            given = batches(leases, skip)
            while True:
                with self.turn:
                    item = next(given, None)
                if item is None:
                    return
                yield item

        sharder.batches = one_by_one
        return loader

    def join(self) -> None:
        """Blocks until the other workers have closed their connections."""
        for thread in self._threads:
            thread.join()

    def _serve(self, connection: socket.socket, rank: int, leases: Any) -> None:
        passes = _Elsewhere()
        loader: Any = None
        batches: Iterator[tuple[Any, int]] = iter(())
        with connection:
            while (question := _receive(connection)) is not None:
                kind, epoch, leased = msgspec.msgpack.decode(question, type=tuple[str, int, bool])
                try:
                    with self.turn:
                        if loader is None:
                            loader = self._read(rank, passes)
                            # Use a separate generator: worker 0's script uses the global RNG at the same time.
                            loader.seeds = torch.Generator().manual_seed(self._seed + rank)
                        passes.now = epoch
                        if kind == "length":
                            answer: Any = len(loader)
                        elif kind == "dealt":
                            answer = loader.dealt()
                        elif kind == "begin":
                            batches = loader.batches(leases if leased else None)
                            answer = True
                        else:
                            answer = next(batches, None)
                    data = encode(answer)
                except Exception as error:  # noqa: BLE001  raised again in the other worker's script
                    data = encode([type(error).__name__, str(error)])
                if not _send(connection, data):
                    return


class ServedBatches(WorkerLoader):
    """Iterates over this worker's batches of a loader, which worker 0 reads and sends."""

    def __init__(self, source: Any, index: int, passes: LoaderCalls, path: str, rank: int) -> None:
        super().__init__(index, passes)
        self._source = source
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.connect(path)
        self._connection.sendall(rank.to_bytes(4, "little"))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._source, name)

    def usual_length(self) -> int:
        return int(self._ask("length"))

    def dealt(self) -> int:
        return int(self._ask("dealt"))

    def close(self) -> None:
        self._connection.close()

    def batches(self, leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[tuple[Any, int]]:
        self._ask("begin", leased=leases is not None)
        self._passes.fetching()
        while (item := self._ask("next")) is not None:
            if skip:
                skip -= 1
            else:
                yield item

    def _ask(self, kind: str, *, leased: bool = False) -> Any:
        question = msgspec.msgpack.encode((kind, self._passes.epoch(self._index), leased))
        answer = _receive(self._connection) if _send(self._connection, question) else None
        if answer is None:
            raise Aborted("worker 0, which reads the data for this worker, has ended")
        match decode(answer):
            case ["TypeError", str(text)]:
                raise TypeError(text)
            case [str(kind), str(text)]:
                raise ConfigError(
                    f"worker 0 could not read a batch for this worker: {kind}: {text}",
                    why="with --data served worker 0 reads the data of all workers",
                )
            case other:
                return other


def _send(connection: socket.socket, data: bytes) -> bool:
    try:
        send_frame(connection, data)
    except ConnectionError:
        return False
    return True


def _receive(connection: socket.socket) -> bytearray | None:
    """Returns a message, or None if the connection was closed."""
    try:
        return receive_frame(connection)
    except ConnectionError:
        return None
