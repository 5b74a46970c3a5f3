"""Keeps the gradients that workers have sent to an embedding server, in files that outlive the server's process."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.servers.embedding_messages import EmbeddingRequest, StoreGradients

_REQUEST_DECODER = msgspec.msgpack.Decoder(EmbeddingRequest)


class StoredGradients:
    """Stores the last gradient message of each optimizer, worker and slot in a file.

    A file left half written by a killed server is never used: the worker got no answer, so its gradient counts only if
    it is sent again.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cached_gradient_messages = dict[tuple[int, int, int], StoreGradients]()
        self._restarts_by_worker = dict[int, int]()  # worker -> highest restart count seen in its messages

    def put(self, command: StoreGradients, request: bytearray) -> None:
        """Stores a worker's gradients. ``request``: the encoded message that contained ``command``. Raises
        HostError."""
        # A late message from a worker process that was since replaced.
        if command.num_restarts < self._restarts_by_worker.get(command.rank, 0):
            raise HostError(f"another process has taken the place of worker {command.rank}")
        self._restarts_by_worker[command.rank] = command.num_restarts
        key = command.optimizer_index, command.rank, command.slot
        try:
            with open(os.open(self._gradient_path(*key), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
                file.write(len(request).to_bytes(8, "little"))
                file.write(request)
        except OSError as error:
            what = f"{self._directory} has no room for a gradient: {error.strerror}"
            raise HostError(what, fix="free some space there, or set TMPDIR to a larger disk") from None
        self._cached_gradient_messages[key] = command

    def get(self, optimizer: int, worker: int, slot: int) -> StoreGradients:
        """Returns the gradients that the worker has stored in this slot. Raises ConfigError if there are none."""
        key = optimizer, worker, slot
        if key not in self._cached_gradient_messages:
            try:
                with self._gradient_path(*key).open("rb") as file:
                    command = _REQUEST_DECODER.decode(file.read(int.from_bytes(file.read(8), "little"))).command
            except (OSError, msgspec.DecodeError):
                command = None
            if not isinstance(command, StoreGradients):
                raise ConfigError(f"a step counts the gradient of worker {worker}, which has sent none for the rows")
            self._cached_gradient_messages[key] = command
        return self._cached_gradient_messages[key]

    def _gradient_path(self, optimizer: int, worker: int, slot: int) -> Path:
        return self._directory / f"gradient-{optimizer}-{worker}-{slot}"
