"""Sends tensors between two processes on different hosts. Has the interface of ``TensorChannel``
(``network/tensor_channel.py``), which connects processes on one host."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import msgspec
import torch
from torch import Tensor

from paceline.core.memory.channel import Closed
from paceline.core.params.flat_layout import DTYPES
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, LinkSettings, PeerConnected, Received
from paceline.network.listener import Listener
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_inbox import MAX_BYTES, PIECE_BYTES, tensor_link_settings
from paceline.protocol.hosts.link_session import InvalidMessage, Peer

_ALIGNED = 16
Address = tuple[str, int]


class LineMessage(msgspec.Struct, frozen=True, tag="said"):
    """A message with tensors. If their total size is at most PIECE_BYTES, they are in its payload, each aligned to 16
    bytes. Otherwise they follow in ``LinePiece`` messages."""

    note: TensorHeader


class LinePiece(msgspec.Struct, frozen=True, tag="piece"):
    """A part of a large tensor, from byte ``start`` on. ``tensor``: the tensor's index in the last ``LineMessage``."""

    tensor: int
    start: int


class RemoteLine:
    """Exchanges tensors with a process on another host. The connection's reading thread calls ``place`` to get a buffer
    for a payload, and ``sink`` with each event."""

    def __init__(self) -> None:
        self._link: Link | None = None
        self._joined = threading.Event()
        self._ready = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)  # readable while received messages are waiting
        self._received: deque[tuple[TensorHeader, list[Tensor]] | None] = deque()
        self._coming: tuple[TensorHeader, list[Tensor]] | None = None
        self._missing_bytes = 0

    def join(self, link: Link) -> None:
        self._link = link
        self._joined.set()

    def send(self, note: TensorHeader, tensors: Sequence[Tensor] = ()) -> None:
        """Sends a message with tensors. Blocks while too much data is unacknowledged. Do not change the tensors before
        the peer has answered. Raises Closed if the link has ended."""
        self._joined.wait()  # waits until ``join`` has set ``self._link``
        assert self._link is not None
        tensors = [tensor.detach().contiguous() for tensor in tensors]
        told = tuple((str(t.dtype).removeprefix("torch."), tuple(t.shape), 0) for t in tensors)
        said = LineMessage(msgspec.structs.replace(note, tensors=told))
        try:
            if 0 < _offsets(tensors)[-1] <= PIECE_BYTES:
                self._link.send(said, _joined(tensors))
                return
            self._link.send(said)
            for number, tensor in enumerate(tensors):
                data = as_bytes(tensor)
                for start in range(0, len(data), PIECE_BYTES):
                    self._link.send(LinePiece(number, start), data[start : start + PIECE_BYTES])
        except LinkEnded:
            raise Closed from None

    def receive(self) -> tuple[TensorHeader, list[Tensor]]:
        """Waits for the next message and its tensors. Raises Closed if the other process has ended."""
        while True:
            try:
                os.eventfd_read(self._ready)
                break
            except InterruptedError:  # Python repeats most system calls after a signal, but not this one
                continue
        received = self._received.popleft()
        if received is None:
            self._deliver(None)
            raise Closed
        return received

    def fileno(self) -> int:
        return self._ready

    @property
    def has_more(self) -> bool:
        return False  # callers can rely on select(): ``fileno`` is readable whenever a message is waiting

    @property
    def peer_left(self) -> bool:
        """True if the other process has closed the connection itself."""
        return self._link is not None and self._link.peer_left

    def close(self) -> None:
        if self._link is not None:
            self._link.close()

    def sink(self, event: Event) -> None:
        match event:
            case LinkClosed():
                self._deliver(None)
            case Received(message=LineMessage(note=note), payload=payload):
                tensors = [_create(*described) for described in note.tensors]
                self._coming = note, tensors
                self._missing_bytes = sum(tensor.nbytes for tensor in tensors) if payload is None else 0
                if payload is not None:
                    _copy(payload, tensors)
            case Received(payload=memoryview() as payload):
                self._missing_bytes -= len(payload)
        if self._coming is not None and not self._missing_bytes:
            self._deliver(self._coming)
            self._coming = None

    def place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        if isinstance(message, LineMessage):
            return memoryview(bytearray(size_bytes)) if size_bytes <= PIECE_BYTES else None
        if not isinstance(message, LinePiece) or self._coming is None or message.tensor >= len(self._coming[1]):
            return None
        data = as_bytes(self._coming[1][message.tensor])
        stop = message.start + size_bytes
        return data[message.start : stop] if 0 <= message.start < stop <= len(data) else None

    def _deliver(self, received: tuple[TensorHeader, list[Tensor]] | None) -> None:
        self._received.append(received)
        os.eventfd_write(self._ready, 1)


@dataclass(frozen=True)
class Connector:
    """Opens connections between the processes of a ``job``. ``rank``: the worker that this process belongs to."""

    rank: int
    job: str
    key: JobKey | None  # None: no encryption

    def reach(self, address: Address, role: str, timeout_s: float = 60.0) -> RemoteLine:
        """Connects to a listening process, and tells it the ``role`` of this process. Raises HostError."""
        line = RemoteLine()
        line.join(connect(self._end(role, line.sink, line.place), address, timeout_s))
        return line

    def listen(
        self, address: Address, role: str, accept: Callable[[Peer], RemoteLine], *, shared: bool = False
    ) -> Listener:
        """Accepts connections. ``accept``: returns the RemoteLine for a new peer, or raises InvalidMessage to refuse
        the peer. ``shared``: the port was reserved with ``hold``. Raises HostError."""
        lines: dict[Link, RemoteLine] = {}

        def sink(event: Event) -> None:
            if isinstance(event, PeerConnected):
                line = lines[event.link] = accept(event.link.peer)
                line.join(event.link)
            if event.link in lines:  # skip the links of peers that ``accept`` has refused
                lines[event.link].sink(event)

        def place(link: Link, message: Any, size_bytes: int) -> memoryview | None:
            return lines[link].place(link, message, size_bytes)

        return Listener(self._end(role, sink, place), *address, shared=shared)

    def _end(self, role: str, sink: Callable[[Event], None], place: Callable[[Link, Any, int], Any]) -> LinkSettings:
        return tensor_link_settings(Peer(self.rank, role), self.job, LineMessage | LinePiece, sink, place, self.key)


def _create(dtype: str, shape: tuple[int, ...], _: int) -> Tensor:
    """Allocates a tensor for values that the peer sends. Raises InvalidMessage for an invalid dtype or shape."""
    size = torch.Size(shape).numel() if min(shape, default=0) >= 0 else -1
    if dtype not in DTYPES or not 0 <= size * DTYPES[dtype].itemsize <= MAX_BYTES:
        raise InvalidMessage(f"received a tensor of {dtype} and shape {list(shape)}")
    try:
        return torch.empty(shape, dtype=DTYPES[dtype])
    except RuntimeError as error:  # torch raises RuntimeError if there is too little memory
        raise InvalidMessage(f"no memory for a tensor of {dtype} and shape {list(shape)}: {error}") from None


def _offsets(tensors: Sequence[Tensor]) -> list[int]:
    """Returns each tensor's offset in a payload. The last number is the payload's size."""
    return [0, *accumulate(-(-tensor.nbytes // _ALIGNED) * _ALIGNED for tensor in tensors)]


def _joined(tensors: Sequence[Tensor]) -> memoryview:
    """Returns the values of all tensors as one payload. A single tensor is not copied if it needs no padding."""
    if len(tensors) == 1 and tensors[0].nbytes % _ALIGNED == 0:
        return as_bytes(tensors[0])
    offsets = _offsets(tensors)
    payload = memoryview(bytearray(offsets[-1]))
    for tensor, start in zip(tensors, offsets, strict=False):
        payload[start : start + tensor.nbytes] = as_bytes(tensor)
    return payload


def _copy(payload: memoryview, tensors: Sequence[Tensor]) -> None:
    """Copies the values in a received payload to ``tensors``. Raises InvalidMessage if the sizes differ."""
    offsets = _offsets(tensors)
    if len(payload) != offsets[-1]:
        raise InvalidMessage(f"received {len(payload)} bytes for tensors of {offsets[-1]}")
    for tensor, start in zip(tensors, offsets, strict=False):
        as_bytes(tensor)[:] = payload[start : start + tensor.nbytes]
