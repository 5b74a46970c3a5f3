"""Sends requests to all row servers, and sends them again if a server was killed. Needs no torch."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
import numpy as np

from paceline.errors import HostError
from paceline.extensions.embeddings.servers import embedding_messages, server_sockets
from paceline.extensions.embeddings.servers.embedding_messages import RowAddress, RowOrder, RowRequest
from paceline.extensions.embeddings.table_spec import owners
from paceline.protocol.applied_steps import RecentSteps

T = TypeVar("T")
Records = np.ndarray[Any, np.dtype[np.uint8]]  # [rows, bytes of a record]; a record begins with its id

PIECE_BYTES = 4 << 20  # maximum size of the records in one message
_START_S = 180.0  # time limit for a server to start; a slow machine needs a minute to import torch
_LOST_S = 60.0  # minimum time to retry a request; the launcher notices a lost machine sooner, and ends the run
_TRIES = 6
_AGAIN_S = 0.2
_ANSWERS: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(embedding_messages.RowAnswer)


class RowClient:
    """Connections to all row servers. Not thread-safe; a forked process opens its own connections.

    Methods raise the server's error, or HostError. The caller sets ``lost`` when servers are permanently gone, which
    stops all retries.
    """

    def __init__(self, addresses: Sequence[RowAddress], key: bytes, lost: threading.Event | None = None) -> None:
        self._addresses, self._key, self._lost, self._pid = addresses, key, lost, os.getpid()
        self._sockets = dict[int, socket.socket]()
        self._unread = set[int]()  # servers whose last answer must be read before the next request
        self.recent: Mapping[int, RecentSteps] = {}  # each optimizer's latest steps; sent with every request

    def __len__(self) -> int:
        return len(self._addresses)

    def ask_each(self, orders: Mapping[int, RowOrder], kind: type[T]) -> dict[int, T]:
        """Sends each server its request, and returns the answers by server. Each answer must be of type ``kind``."""
        requests = {server: self._encoded(order) for server, order in orders.items()}
        sent = {server for server, request in requests.items() if self._try_to_send(server, request)}
        return {server: self._answer(server, request, kind, server in sent) for server, request in requests.items()}

    def ask_all(self, order: RowOrder, kind: type[T]) -> list[T]:
        return [*self.ask_each(dict.fromkeys(range(len(self)), order), kind).values()]

    def announce_steps(self) -> None:
        """Tells the servers to apply the latest optimizer steps now. Does not wait; the next request lists them
        again.
        """
        request = self._encoded(None)
        for server in range(len(self)):
            self._try_to_send(server, request)

    def snapshot(
        self, server: int, table: int, checkpoint: int | None = None
    ) -> tuple[embedding_messages.SnapshotHead, Iterator[Records]]:
        """Returns a snapshot of one server's rows of a table: a new one, or the one taken for ``checkpoint``. Only one
        snapshot per server and table can be read at a time.
        """
        head = self.ask_each(
            {server: embedding_messages.BeginSnapshot(table, checkpoint)}, embedding_messages.SnapshotHead
        )[server]

        def pieces() -> Iterator[Records]:
            order, left_bytes = {server: embedding_messages.TakeRecords(table)}, head.rows * head.record_bytes
            while records := self.ask_each(order, embedding_messages.TakenRecords)[server].records:
                left_bytes -= len(records)
                if left_bytes < 0 or len(records) % head.record_bytes:
                    break
                yield np.frombuffer(records, np.uint8).reshape(-1, head.record_bytes)
            if left_bytes:
                raise HostError(f"row server {server} has sent another number of rows than it has announced")

        return head, pieces()

    def restore(self, table: int, head: bytes, pieces: Iterable[Records]) -> None:
        """Divides the records of a snapshot among the servers."""
        self.ask_all(embedding_messages.RestoreRecords(table, head, 8, b""), embedding_messages.Acknowledged)
        head = head[: 8 + int.from_bytes(head[:4], "little")]  # cuts off the occurrence counters, which were just sent
        for records in pieces:
            whose = owners(records[:, :8].copy().view(np.int64)[:, 0], len(self))
            parts = {server: records[whose == server] for server in range(len(self))}
            orders = {
                server: embedding_messages.RestoreRecords(table, head, records.shape[1], part.data)
                for server, part in parts.items()
                if len(part)
            }
            self.ask_each(orders, embedding_messages.Acknowledged)

    def close(self) -> None:
        for server in [*self._sockets]:
            self._hang_up(server)

    def _encoded(self, order: RowOrder | None) -> bytes:
        return msgspec.msgpack.encode(RowRequest(dict(self.recent), order))

    def _try_to_send(self, server: int, request: bytes) -> bool:
        try:
            self._send(server, request)
        except OSError:
            self._hang_up(server)
        return server in self._unread

    def _send(self, server: int, request: bytes) -> None:
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self.close()
        if server in self._unread:
            self._receive(server)
        if server not in self._sockets:
            self._sockets[server] = server_sockets.connect(self._addresses[server], self._key, _START_S)
        try:
            server_sockets.send_message(self._sockets[server], request)
        except BaseException:  # even after Ctrl-C, a half-sent message makes the connection unusable
            self._hang_up(server)
            raise
        self._unread.add(server)

    def _receive(self, server: int) -> bytearray:
        try:
            return server_sockets.receive_message(self._sockets[server])
        except BaseException:
            self._hang_up(server)
            raise
        finally:
            self._unread.discard(server)

    def _answer(self, server: int, request: bytes, kind: type[T], is_sent: bool) -> T:
        began_s, tries = time.monotonic(), 0
        while True:
            try:
                if not is_sent:
                    self._send(server, request)
                return _checked(server, self._receive(server), kind)
            except OSError as error:
                is_sent, tries = False, tries + 1
                if self._lost is not None and self._lost.is_set():
                    raise HostError("no checkpoint is saved, since row servers are lost") from None
                if tries > _TRIES and time.monotonic() > began_s + _LOST_S:
                    raise HostError(
                        f"row server {server} does not answer: {error.strerror or error}",
                        why="a firewall is in the way, or the server is killed whenever it gets this request",
                        fix="open all ports between the machines; see whether memory is short there: dmesg | tail",
                    ) from None
                time.sleep(_AGAIN_S * (tries > 3))

    def _hang_up(self, server: int) -> None:
        self._unread.discard(server)
        if (sock := self._sockets.pop(server, None)) is not None:
            with suppress(OSError):
                sock.close()


def _checked(server: int, data: bytearray, kind: type[T]) -> T:
    try:
        answer = _ANSWERS.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise HostError(f"row server {server} has sent an invalid answer: {error}") from None
    if isinstance(answer, embedding_messages.RequestFailed):
        raise answer.failure.as_error()
    if not isinstance(answer, kind):
        raise HostError(f"row server {server} has sent {type(answer).__name__} in place of {kind.__name__}")
    return answer
