"""Keeps the gradients that workers have sent to a row server, in files that outlive the server's process."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.servers.embedding_messages import RowRequest, StoreGradients

_REQUESTS = msgspec.msgpack.Decoder(RowRequest)


class StoredGradients:
    """Stores the last gradient message of each optimizer, worker and slot in a file.

    A file left half written by a killed server is never used: the worker got no answer, so its gradient counts only if
    it is sent again.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._orders = dict[tuple[int, int, int], StoreGradients]()
        self._deaths = dict[int, int]()  # worker -> highest restart count seen in its messages

    def put(self, order: StoreGradients, request: bytearray) -> None:
        """Stores a worker's gradients. ``request``: the encoded message that contained ``order``. Raises HostError."""
        # A late message from a worker process that was since replaced.
        if order.deaths < self._deaths.get(order.worker, 0):
            raise HostError(f"another process has taken the place of worker {order.worker}")
        self._deaths[order.worker] = order.deaths
        place = order.optimizer, order.worker, order.slot
        try:
            with open(os.open(self._path(*place), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
                file.write(len(request).to_bytes(8, "little"))
                file.write(request)
        except OSError as error:
            what = f"{self._directory} has no room for a gradient: {error.strerror}"
            raise HostError(what, fix="free some space there, or set TMPDIR to a larger disk") from None
        self._orders[place] = order

    def get(self, optimizer: int, worker: int, slot: int) -> StoreGradients:
        """Returns the gradients that the worker has stored in this slot. Raises ConfigError if there are none."""
        place = optimizer, worker, slot
        if place not in self._orders:
            try:
                with self._path(*place).open("rb") as file:
                    order = _REQUESTS.decode(file.read(int.from_bytes(file.read(8), "little"))).order
            except (OSError, msgspec.DecodeError):
                order = None
            if not isinstance(order, StoreGradients):
                raise ConfigError(f"a step counts the gradient of worker {worker}, which has sent none for the rows")
            self._orders[place] = order
        return self._orders[place]

    def _path(self, optimizer: int, worker: int, slot: int) -> Path:
        return self._directory / f"gradient-{optimizer}-{worker}-{slot}"
