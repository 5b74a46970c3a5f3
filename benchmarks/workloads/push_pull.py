"""Pushes and pulls one vector over paceline's link and over a bare socket, and times both."""

from __future__ import annotations

import multiprocessing
import queue
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

import msgspec

from benchmarks.harness.network_namespace import enter
from paceline.network import tls
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkSettings, PeerConnected, PeerMessage
from paceline.network.listener import Listener
from paceline.protocol.hosts.link_session import PeerIdentity

KEY = JobKey(bytes(range(32)))  # of nothing but this benchmark
PIECE_BYTES = 2**20
Turn = Callable[[memoryview], None]  # push and pull so many bytes, once


class Piece(msgspec.Struct, frozen=True, tag_field="t", tag=1, array_like=True):
    """Bytes [start, start + those that come with it) of ``size_bytes``."""

    start: int
    size_bytes: int


@dataclass(frozen=True)
class Row:
    """One size, one way; rates in MB/s, there and back counted."""

    size_mb: float
    secure: bool
    link_mb_s: float
    bare_mb_s: float
    ratio: float
    ratio_low: float
    ratio_high: float


def measured(size_mb: float, secure: bool, link: Turn, bare: Turn, rounds: int) -> Row:
    vector = memoryview(bytearray(int(size_mb * 1e6)))
    turns = max(1, round(40 / size_mb)) if size_mb < 20 else 1  # of small ones several are one measurement
    took: list[tuple[float, float]] = []
    for number in range(rounds + 1):
        pair = [0.0, 0.0]
        for place in (0, 1) if number % 2 else (1, 0):
            began_s = time.perf_counter()
            for _ in range(turns):
                (link, bare)[place](vector)
            pair[place] = (time.perf_counter() - began_s) / turns
        took.append((pair[0], pair[1]))
    took = took[1:]  # the first one touches memory for the first time
    ratios = [bare_s / link_s for link_s, bare_s in took]
    return Row(
        size_mb,
        secure,
        2 * size_mb / median(link_s for link_s, _ in took),
        2 * size_mb / median(bare_s for _, bare_s in took),
        median(ratios),
        min(ratios),
        max(ratios),
    )


@contextmanager
def rivals(
    secure: bool, max_bytes: int, piece_bytes: int, *, host: str = "127.0.0.1", namespace: str = ""
) -> Iterator[tuple[Turn, Turn]]:
    """What pushes and pulls over a link, and what does it over a bare socket; the other process answers both, at
    ``host``, which is the address of a network namespace if that is given."""
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    arguments = (there, secure, max_bytes, piece_bytes, host, namespace)
    answering = context.Process(target=_answer, args=arguments, daemon=True)
    answering.start()
    link_port, bare_port = here.recv()
    end, events = _end(1, secure, memoryview(bytearray(max_bytes)))
    link = connect(end, (host, link_port))
    assert isinstance(events.get(), PeerConnected)
    bare = socket.create_connection((host, bare_port))
    bare.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if secure:
        bare = tls.TlsCredentials.issue(KEY).client_context.wrap_socket(bare, server_hostname=tls.SERVER_NAME)

    def by_link(vector: memoryview) -> None:
        _send(link, vector, piece_bytes)
        _collect(events, len(vector))

    def by_socket(vector: memoryview) -> None:
        bare.sendall(len(vector).to_bytes(8, "little"))
        bare.sendall(vector)
        _fill(bare, vector)

    yield by_link, by_socket
    bare.close()
    link.close()
    answering.join(10)


def _answer(there: Connection, secure: bool, max_bytes: int, piece_bytes: int, host: str, namespace: str) -> None:
    """The other process: two threads would share a core with the main one, so it answers one rival at a time."""
    import threading

    if namespace:
        enter(namespace)
    vector = memoryview(bytearray(max_bytes))
    end, events = _end(0, secure, vector)
    listener = Listener(end, host)
    endpoint = socket.create_server((host, 0))
    there.send((listener.port, endpoint.getsockname()[1]))

    def by_socket() -> None:
        bare, _ = endpoint.accept()
        bare.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secure:
            bare = tls.TlsCredentials.issue(KEY).server_context.wrap_socket(bare, server_side=True)
        head = memoryview(bytearray(8))
        with bare:
            while _fill(bare, head):
                part = vector[: int.from_bytes(head, "little")]
                _fill(bare, part)
                bare.sendall(part)

    threading.Thread(target=by_socket, daemon=True).start()
    joined = events.get()
    while (size_bytes := _collect(events, None)) is not None:
        _send(joined.link, vector[:size_bytes], piece_bytes)
    listener.close()


def _end(host: int, secure: bool, vector: memoryview) -> tuple[LinkSettings, queue.SimpleQueue[Any]]:
    events: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def place(link: Link, piece: Any, size_bytes: int) -> memoryview:
        return vector[piece.start : piece.start + size_bytes]

    credentials = tls.TlsCredentials.issue(KEY) if secure else None
    end = LinkSettings(
        identity=PeerIdentity(host, "bench"),
        job_name="bench",
        message_types=Piece,
        on_event=events.put,
        get_buffer=place,
        credentials=credentials,
        insecure=not secure,
    )
    return end, events


def _send(link: Link, vector: memoryview, piece_bytes: int) -> None:
    for start in range(0, len(vector), piece_bytes):
        link.send(Piece(start, len(vector)), vector[start : start + piece_bytes])


def _collect(events: queue.SimpleQueue[Any], size_bytes: int | None) -> int | None:
    """Waits for a whole vector and returns its size; None if the link ends."""
    taken = 0
    while size_bytes is None or taken < size_bytes:
        event = events.get()
        if not isinstance(event, PeerMessage):
            return None
        size_bytes = event.message.size_bytes
        taken += len(event.payload or b"")
    return size_bytes


def _fill(sock: socket.socket, view: memoryview) -> bool:
    done = 0
    while done < len(view):
        count = sock.recv_into(view[done:])
        if not count:
            return False
        done += count
    return True
