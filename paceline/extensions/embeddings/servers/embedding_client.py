"""Sends requests to all embedding servers, and sends them again if a server was killed. Needs no torch."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np

from paceline.errors import HostError
from paceline.extensions.embeddings.servers import embedding_messages, server_sockets
from paceline.extensions.embeddings.servers.embedding_messages import (
    EmbeddingCommand,
    EmbeddingRequest,
    EmbeddingResponse,
    EmbeddingServerAddress,
    RowCommand,
)
from paceline.extensions.embeddings.table_spec import ids_to_servers
from paceline.network.shared_port import firewall_advice
from paceline.protocol.applied_steps import RecentSteps

RecordArray = np.ndarray[Any, np.dtype[np.uint8]]  # [rows, bytes of a record]; a record begins with its id
RowCommandHandler = Callable[[RowCommand, Mapping[int, RecentSteps]], EmbeddingResponse]

SERVER_START_TIMEOUT_S = 180.0  # time limit for a server to start; a slow host needs a minute to import torch
_RETRY_TIMEOUT_S = 60.0  # minimum time to retry a request; the launcher notices a lost host sooner, and ends the run
_MIN_RETRIES = 6
_RETRY_INTERVAL_S = 0.2
_RESPONSE_DECODER: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(embedding_messages.EmbeddingResponse)


class EmbeddingClient:
    """Connections to all embedding servers. Not thread-safe; a forked process opens its own connections.

    Methods raise the server's error, or HostError. The caller sets ``servers_lost`` when servers are permanently gone,
    which stops all retries.
    """

    def __init__(
        self, addresses: Sequence[EmbeddingServerAddress], key: bytes, servers_lost: threading.Event | None = None
    ) -> None:
        self._addresses = addresses
        self._auth_key = key
        self._servers_lost_event = servers_lost
        self._owner_pid = os.getpid()
        self._socket_by_server = dict[int, socket.socket]()
        # Servers whose last answer must be read before the next request.
        self._servers_with_unread_response = set[int]()
        self.recent_steps: Mapping[int, RecentSteps] = {}  # each optimizer's latest steps; sent with every request
        # Local server -> function that handles its requests inside this process. Forked processes use sockets instead.
        self.local_handlers = dict[int, RowCommandHandler]()
        self.before_send: Callable[[EmbeddingCommand | None], None] = lambda command: None

    def __len__(self) -> int:
        return len(self._addresses)

    def send_request_per_server[T](
        self, commands: Mapping[int, EmbeddingCommand], response_type: type[T]
    ) -> dict[int, T]:
        """Sends each server its request, and returns the answers by server. Each answer must be of type
        ``response_type``."""
        responses: dict[int, Any] = dict.fromkeys(commands)
        local = self._local_commands(commands)
        requests = {server: self._encode_request(commands[server]) for server in commands if server not in local}
        sent = {server for server, request in requests.items() if self._try_to_send(server, request)}
        for server, command in local.items():  # handle the local requests while the remote servers work
            responses[server] = self.local_handlers[server](command, self.recent_steps)
        for server, request in requests.items():
            responses[server] = self._receive_with_retries(server, request, response_type, server in sent)
        return responses

    def broadcast_request[T](self, command: EmbeddingCommand, response_type: type[T]) -> list[T]:
        return [*self.send_request_per_server(dict.fromkeys(range(len(self)), command), response_type).values()]

    def send_without_waiting(self, commands: Mapping[int, EmbeddingCommand | None]) -> None:
        """Sends requests without waiting or retrying. A command of None makes a server apply the latest steps now."""
        local = self._local_commands(commands)
        for server in commands.keys() - local.keys():
            self._try_to_send(server, self._encode_request(commands[server]))
        for server, command in local.items():
            self.local_handlers[server](command, self.recent_steps)

    def _local_commands(self, commands: Mapping[int, EmbeddingCommand | None]) -> dict[int, RowCommand]:
        if self._owner_pid != os.getpid():
            self._owner_pid = os.getpid()
            self.local_handlers = {}
            self.close()
        return {
            server: command
            for server, command in commands.items()
            if server in self.local_handlers and isinstance(command, RowCommand)
        }

    def read_snapshot(
        self, server: int, table: int, checkpoint: int | None = None, since: bytes = b""
    ) -> tuple[embedding_messages.SnapshotInfo, Iterator[RecordArray]]:
        """Returns a snapshot of one server's rows of a table: a new one, or the one taken for ``checkpoint``. Only one
        snapshot per server and table can be read at a time. ``since``: see ``OpenSnapshot``. Until a chunk is read, the
        call can be repeated with another ``since``.
        """
        info = self.send_request_per_server(
            {server: embedding_messages.OpenSnapshot(table, checkpoint, since)}, embedding_messages.SnapshotInfo
        )[server]

        def iter_chunks() -> Iterator[RecordArray]:
            command = {server: embedding_messages.ReadSnapshotChunk(table)}
            remaining_bytes = info.num_rows * info.record_bytes
            while records := self.send_request_per_server(command, embedding_messages.SnapshotChunk)[server].records:
                remaining_bytes -= len(records)
                if remaining_bytes < 0 or len(records) % info.record_bytes:
                    break
                yield np.frombuffer(records, np.uint8).reshape(-1, info.record_bytes)
            if remaining_bytes:
                raise HostError(f"embedding server {server} has sent another number of rows than it has announced")

        return info, iter_chunks()

    def restore_snapshot(self, table: int, encoded_metadata: bytes, chunks: Iterable[RecordArray]) -> None:
        """Divides the records of a snapshot among the servers."""
        self.broadcast_request(
            embedding_messages.RestoreRecords(table, encoded_metadata, 8, b""), embedding_messages.Acknowledged
        )
        # Strip the occurrence counters, since they have just been sent.
        encoded_metadata = encoded_metadata[: 8 + int.from_bytes(encoded_metadata[:4], "little")]
        for records in chunks:
            server_indices = ids_to_servers(records[:, :8].copy().view(np.int64)[:, 0], len(self))
            records_by_server = {server: records[server_indices == server] for server in range(len(self))}
            commands = {
                server: embedding_messages.RestoreRecords(
                    table, encoded_metadata, records.shape[1], server_records.data
                )
                for server, server_records in records_by_server.items()
                if len(server_records)
            }
            self.send_request_per_server(commands, embedding_messages.Acknowledged)

    def close(self) -> None:
        for server in [*self._socket_by_server]:
            self._disconnect(server)

    def _encode_request(self, command: EmbeddingCommand | None) -> bytes:
        self.before_send(command)
        return msgspec.msgpack.encode(EmbeddingRequest(dict(self.recent_steps), command))

    def _try_to_send(self, server: int, request: bytes) -> bool:
        try:
            self._send(server, request)
        except OSError:
            self._disconnect(server)
        return server in self._servers_with_unread_response

    def _send(self, server: int, request: bytes) -> None:
        if server in self._servers_with_unread_response:
            self._receive(server)
        if server not in self._socket_by_server:
            self._socket_by_server[server] = server_sockets.connect(
                self._addresses[server], self._auth_key, SERVER_START_TIMEOUT_S
            )
        try:
            server_sockets.send_message(self._socket_by_server[server], request)
        except BaseException:  # includes Ctrl-C: a half-sent message makes the connection unusable
            self._disconnect(server)
            raise
        self._servers_with_unread_response.add(server)

    def _receive(self, server: int) -> bytearray:
        try:
            return server_sockets.receive_message(self._socket_by_server[server])
        except BaseException:
            self._disconnect(server)
            raise
        finally:
            self._servers_with_unread_response.discard(server)

    def _receive_with_retries[T](self, server: int, request: bytes, response_type: type[T], is_sent: bool) -> T:
        start_s = time.monotonic()
        num_retries = 0
        while True:
            try:
                if not is_sent:
                    self._send(server, request)
                return _decode_response(server, self._receive(server), response_type)
            except OSError as error:
                is_sent = False
                num_retries += 1
                if self._servers_lost_event is not None and self._servers_lost_event.is_set():
                    raise HostError("no checkpoint is saved, since embedding servers are lost") from None
                if num_retries > _MIN_RETRIES and time.monotonic() > start_s + _RETRY_TIMEOUT_S:
                    raise HostError(
                        f"embedding server {server} does not answer: {error.strerror or error}",
                        why="a firewall is in the way, or the server is killed whenever it gets this request",
                        fix=f"{firewall_advice()}; see whether memory is short there: dmesg | tail",
                    ) from None
                time.sleep(_RETRY_INTERVAL_S * (num_retries > 3))

    def _disconnect(self, server: int) -> None:
        self._servers_with_unread_response.discard(server)
        if (sock := self._socket_by_server.pop(server, None)) is not None:
            with suppress(OSError):
                sock.close()


def _decode_response[T](server: int, data: bytearray, response_type: type[T]) -> T:
    try:
        response = _RESPONSE_DECODER.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise HostError(f"embedding server {server} has sent an invalid answer: {error}") from None
    if isinstance(response, embedding_messages.RequestFailed):
        raise response.failure.as_error()
    if not isinstance(response, response_type):
        raise HostError(
            f"embedding server {server} has sent {type(response).__name__} in place of {response_type.__name__}"
        )
    return response
