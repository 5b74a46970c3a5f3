"""The launcher's side of row servers: keeps them alive, notices a lost machine, and moves rows between the servers and
checkpoints. Needs no torch.

A checkpoint has a file ``rows-T-S.safetensors`` for table T of server S, with the ``head`` and the ``records`` of a
snapshot, and ``rows.json`` with the tables' names. Any number of servers can continue from it.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from queue import SimpleQueue

import msgspec
import numpy as np

from paceline.core.checkpoint.checkpoints import ROWS, Checkpoints, LoadedCheckpoint
from paceline.core.checkpoint.embedding_manifest import RowHolder, SavedRows
from paceline.core.checkpoint.safetensors import StreamedFile, Tensor, header_of
from paceline.errors import ConfigError, HostError, PacelineError, ServerLost
from paceline.extensions.embeddings.servers import embedding_messages, server_sockets
from paceline.extensions.embeddings.servers.embedding_client import PIECE_BYTES, RowClient
from paceline.extensions.embeddings.servers.embedding_messages import KeeperAddresses, ServedTables
from paceline.protocol import messages

_START_S = 180.0  # time limit for row servers to start; a slow machine needs a minute to import torch
_END_S = 10.0  # time limit for a host to stop its row servers and delete their files


class RowHosts(RowHolder):
    """The launcher's connections to the hosts of row servers. ``resume``: the checkpoint that the run continues from.
    ``report`` is called from any thread, with messages for the user and with failures that end the run.
    """

    def __init__(self, resume: Path | None, report: Callable[[messages.UserNotice | messages.Failed], None]) -> None:
        self._resume, self._report = resume, report
        self._served: ServedTables | None = None
        # Queue of tables to restore: (table number, name, optimizer index). None stops the thread.
        self._new = SimpleQueue[tuple[int, str, int] | None]()
        self._keepers = dict[threading.Thread, socket.socket]()
        self._is_closed, self._has_lost = False, threading.Event()

    def serve(self, told: bytes) -> None:
        try:
            served = msgspec.msgpack.decode(told, type=ServedTables)
        except msgspec.DecodeError as error:
            self._report(messages.Failed.of(ConfigError(f"received invalid addresses of row servers: {error}")))
            return
        before = self._served
        if before is None or len(served.tables) > len(before.tables):
            self._served = served
        if before is None:
            for keeper in served.keepers:
                threading.Thread(target=self._watch, args=(keeper, served.key), daemon=True).start()
            threading.Thread(target=self._fill_all, daemon=True).start()
        for table in range(0 if before is None else len(before.tables), len(served.tables)):
            self._new.put((table, *served.tables[table]))

    @contextmanager
    def files(self, checkpoint: int, saved: SavedRows) -> Iterator[dict[str, StreamedFile]]:
        client, files = self._client(), {}
        try:
            for table in range(len(saved.tables)):
                for server in range(len(client)):
                    head, records = client.snapshot(server, table, checkpoint)
                    shapes = {"head": (len(head.head),), "records": (head.rows, head.record_bytes)}
                    start = header_of({name: ("uint8", shape) for name, shape in shapes.items()}) + head.head
                    pieces = chain([memoryview(start)], (some.data.cast("B") for some in records))
                    size_bytes = len(start) + head.rows * head.record_bytes
                    files[f"{ROWS}-{table}-{server}.safetensors"] = StreamedFile(size_bytes, pieces)
            yield files
        finally:
            client.close()

    def close(self) -> None:
        self._is_closed = True
        self._new.put(None)
        keepers = dict(self._keepers)
        for sock in keepers.values():
            # Bypasses SSLSocket.shutdown, since another thread still reads from the TLS connection.
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_WR)
        for thread in keepers:
            thread.join(_END_S)

    def _client(self) -> RowClient:
        assert self._served is not None
        return RowClient(embedding_messages.server_addresses(self._served.keepers), self._served.key, self._has_lost)

    def _watch(self, keeper: KeeperAddresses, key: bytes) -> None:
        """Holds a connection to the supervisor of a host's row servers. They stop when this connection closes."""
        try:
            with server_sockets.connect(keeper.keeper, key, _START_S) as sock:
                self._keepers[threading.current_thread()] = sock
                if self._is_closed:
                    return
                while True:
                    self._report(
                        messages.UserNotice(server_sockets.receive_message(sock).decode(errors="replace"), "died")
                    )
        except OSError as error:
            if not self._is_closed:
                was_up = threading.current_thread() in self._keepers
                self._report(messages.Failed.of(_lost(keeper, error, was_up=was_up)))
            self._has_lost.set()

    # --- a resumed run ---

    def _fill_all(self) -> None:
        client = self._client()
        try:
            while (new := self._new.get()) is not None:
                state = embedding_messages.FILLED if self._restore(client, *new) else embedding_messages.EMPTY
                client.ask_all(embedding_messages.TableStatus(new[0], state), embedding_messages.TableStatus)
        except PacelineError as error:
            self._report(messages.Failed.of(error))
        finally:
            client.close()

    @cached_property
    def _checkpoint(self) -> LoadedCheckpoint | None:
        """The checkpoint with the rows that are not restored yet. A mapped file would keep its disk space."""
        if self._resume is None:
            return None
        loaded = Checkpoints(self._resume.parent.parent).load(self._resume)
        return replace(loaded, tensors={stem: one for stem, one in loaded.tensors.items() if stem.startswith(ROWS)})

    def _restore(self, client: RowClient, table: int, name: str, optimizer: int) -> bool:
        """Sends a table's rows from the checkpoint to the servers. Returns False if there is no checkpoint, or if it
        was saved before the table's optimizer was wrapped.
        """
        loaded = self._checkpoint
        if loaded is None or optimizer >= len(loaded.documents["state"]["exchanges"]):
            return False
        saved = SavedRows.of(loaded.documents)
        if saved.tables[table : table + 1] != [name]:
            raise ConfigError(
                f"the checkpoint does not fit the model: it has no rows of {name}",
                fix="resume with the unchanged script and model, or start a new run: paceline run",
            )
        for server in range(saved.servers):
            head, records = _snapshot_in(loaded.tensors.pop(f"{ROWS}-{table}-{server}", {}), name)
            count = max(PIECE_BYTES // records.shape[1], 1)
            client.restore(table, head, (records[start : start + count] for start in range(0, len(records), count)))
        return True


def _snapshot_in(file: Mapping[str, Tensor], name: str) -> tuple[bytes, np.ndarray]:
    head, records = file.get("head"), file.get("records")
    if head is None or records is None or records.dtype != "uint8" or len(records.shape) != 2 or records.shape[1] < 8:
        raise ConfigError(f"the checkpoint lacks a part of the rows of {name}")
    return bytes(head.data), np.frombuffer(memoryview(records.data), np.uint8).reshape(records.shape)


def _lost(keeper: KeeperAddresses, error: OSError, *, was_up: bool) -> PacelineError:
    where = "this machine" if keeper.keeper.tcp is None else keeper.keeper.tcp[0]
    if not was_up:
        return HostError(
            f"cannot connect to the row servers on {where}: {error.strerror or error}",
            fix="open all ports between the machines of the run",
        )
    return ServerLost(
        f"the row servers on {where} are lost, with their rows since the last checkpoint",
        why=f"their machine does not answer, or their parent process was killed: {error.strerror or error}",
    )
