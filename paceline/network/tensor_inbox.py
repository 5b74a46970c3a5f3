"""Sends tensors over a link under a name, and keeps received tensors until they are read by name.

Large tensors are sent in pieces, without a copy. Small tensors are copied together into one message.
"""

from __future__ import annotations

import math
import queue
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

import msgspec
import torch
from torch import nn

from paceline.core.params.flat_layout import DTYPES, dtype_name
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.errors import ConfigError
from paceline.network.job_key import JobKey
from paceline.network.link import Event, Link, LinkSettings, PlacePayload, Received
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tls import Credentials
from paceline.protocol.hosts.link_session import InvalidMessage, LinkLimits, Peer
from paceline.protocol.hosts.mirror_messages import StepApplied
from paceline.protocol.hosts.remote_messages import CoalescedTensors, EnclosedTensor, RpcRequest, TensorPiece
from paceline.protocol.messages import Number

T = TypeVar("T")

# With these timeouts, a killed peer is noticed within 6 s, and a host without network within 35 s. A peer may be silent
# for 30 s because no Python thread can send a heartbeat while C code holds the GIL, as when parsing a large file.
PATIENCE = LinkLimits(heartbeat_s=0.5, silence_s=30.0, give_up_s=5.0)
PIECE_BYTES = 2 * 2**20
# Tensors of up to this many bytes are batched into one message, which is faster than a message for each.
LETTER_BYTES = 128 * 1024
# Limit in bytes for received tensors that this process has not read yet. Guards against a peer that announces a wrong
# size.
MAX_BYTES = 2**38

SentState = list[tuple[nn.Parameter, dict[str, Any]]]  # each parameter with its optimizer state
# Describes a nested dict that was sent: (the dict without its tensors, {name of a tensor: (dtype, shape)}).
_Packed = tuple[Any, dict[str, tuple[str, tuple[Number, ...]]]]


def tensor_link_settings(
    me: Peer, job: str, messages: Any, sink: Callable[[Event], None], place: PlacePayload, key: JobKey | None
) -> LinkSettings:
    """Returns the settings for links that carry tensors, see ``LinkSettings``. ``key``: None for no encryption."""
    return LinkSettings(
        me=me,
        job=job,
        messages=messages,
        sink=sink,
        place=place,
        credentials=None if key is None else Credentials.issue(key),
        insecure=key is None,
        patience=PATIENCE,
    )


class Bundle(Generic[T]):
    """Batches small tensors or messages into one message, which is faster. ``send_items`` sends a batch of items."""

    def __init__(self, send_items: Callable[[list[T]], Any]) -> None:
        self._send_items = send_items
        self._items: list[T] = []
        self._bytes = 0

    def has_room(self, size_bytes: int) -> bool:
        """Returns False if an item of this size is so large that the caller must send it alone. Sends the collected
        items if the new item would not fit into the same message."""
        if self._bytes + size_bytes > LETTER_BYTES:
            self.send()
        return size_bytes <= LETTER_BYTES

    def enclose(self, item: T, size_bytes: int) -> None:
        self._items.append(item)
        self._bytes += size_bytes

    def take(self) -> list[T]:
        """Removes and returns the collected items, for the caller to send in another message."""
        items, self._items, self._bytes = self._items, [], 0
        return items

    def send(self) -> None:
        if self._items:
            self._send_items(self.take())


class CoalescingSender(Bundle[EnclosedTensor]):
    """Sends tensors over ``link``. Joins small tensors into one message."""

    def __init__(self, link: Link, *, writes: bool = False) -> None:
        super().__init__(lambda enclosed: link.send(CoalescedTensors(enclosed)))
        self._link, self._writes = link, writes

    def add(self, what: str, tensor: torch.Tensor, first: int, end: int) -> int:
        """Sends values ``[first, end)`` of a flattened tensor. Returns their size in bytes. Do not change the tensor
        before the peer has answered, since large tensors are not copied. Raises LinkEnded."""
        item = tensor.element_size()
        size = (end - first) * item
        if not self.has_room(size):
            return send_range(self._link, what, tensor, first, end, writes=self._writes)
        if size:
            data = as_bytes(tensor)
            self.enclose(EnclosedTensor(what, first * item, len(data), bytes(data[first * item : end * item])), size)
        return size


def send(link: Link, what: str, tensor: torch.Tensor) -> int:
    """Sends a tensor and returns its size in bytes. Do not change it before the peer has answered. Raises LinkEnded."""
    return send_range(link, what, tensor, 0, tensor.numel())


def send_range(link: Link, what: str, tensor: torch.Tensor, first: int, end: int, *, writes: bool = False) -> int:
    """Sends values ``[first, end)`` of a flattened tensor. Returns their size in bytes. Raises LinkEnded."""
    data = as_bytes(tensor)
    first, end = first * tensor.element_size(), end * tensor.element_size()
    for start in range(first, end, PIECE_BYTES):
        link.send(TensorPiece(what, start, len(data)), data[start : min(start + PIECE_BYTES, end)], writes=writes)
    return end - first


class TensorInbox:
    """Stores received messages and tensors until they are read. The connection's reading thread calls ``get_buffer`` to
    get a buffer for a payload, and ``sink`` with each event."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self._max_bytes = max_bytes
        self.events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._places: dict[str, memoryview] = {}
        self._on_piece: dict[str, Callable[[], None] | None] = {}
        self._rooms: dict[str, memoryview] = {}
        self.on_took: Callable[[StepApplied], None] = lambda took: None
        self._boxes: dict[str, bytearray] = {}
        self._boxes_bytes = 0
        self.received_bytes = 0

    def expect(self, what: str, tensor: torch.Tensor, on_piece: Callable[[], None] | None = None) -> None:
        """Receives tensors named ``what`` directly into ``tensor``. Do not use ``tensor`` while the peer may be
        sending. The link's thread calls ``on_piece`` before it overwrites a part of the tensor."""
        if tensor.numel():
            self._places[what], self._on_piece[what] = as_bytes(tensor), on_piece

    def register_buffer(self, what: str, tensor: torch.Tensor) -> None:
        """Makes received tensors named ``what`` arrive directly in ``tensor``. Smaller tensors fill its beginning."""
        self._rooms[what] = as_bytes(tensor)

    def sink(self, event: Event) -> None:
        """Queues a link's event. A Took message (a worker has applied a step) goes to ``on_took`` at once instead."""
        if isinstance(event, Received) and isinstance(event.message, StepApplied):
            self.on_took(event.message)
        else:
            self.put(event)

    def put(self, event: Event) -> None:
        """Stores the small tensors inside a received message, then queues the event. Raises InvalidMessage."""
        if isinstance(event, Received):
            self.unpack(event.message)
            if isinstance(event.message, CoalescedTensors):
                return
        self.events.put(event)

    def unpack(self, message: Any) -> None:
        """Stores the small tensors that a received message contains. Raises InvalidMessage for an unexpected tensor."""
        for one in message.enclosed if isinstance(message, CoalescedTensors | RpcRequest) else ():
            room = self.get_buffer(None, TensorPiece(one.what, one.start, one.total), len(one.data))
            if room is None:
                raise InvalidMessage(f"received {len(one.data)} unexpected bytes of {one.what}")
            room[:] = one.data

    def get_buffer(self, link: Link | None, message: Any, size_bytes: int) -> memoryview | None:
        """Returns the buffer into which a chunk of a tensor is received; None if the chunk is invalid or unexpected."""
        if not isinstance(message, TensorPiece):
            return None
        room = self._places.get(message.what)
        if room is None and 0 < message.total <= len(self._rooms.get(message.what, b"")):
            room = self._rooms[message.what][: message.total]
        if room is None:
            box = self._boxes.get(message.what)
            if box is None or (message.start == 0 and len(box) != message.total):
                box = self._make_box(message.what, message.total)
            if box is None:
                return None
            room = memoryview(box)
        stop = message.start + size_bytes
        if message.start < 0 or stop > len(room) or len(room) != message.total:
            return None
        self.received_bytes += size_bytes
        if (on_piece := self._on_piece.get(message.what)) is not None:
            on_piece()
        return room[message.start : stop]

    def _make_box(self, what: str, size_bytes: int) -> bytearray | None:
        """Allocates memory for a received tensor. Returns None if all unread tensors would then exceed the limit."""
        others_bytes = self._boxes_bytes - len(self._boxes.get(what, b""))
        if not 0 < size_bytes <= self._max_bytes - others_bytes:
            return None
        try:
            box = self._boxes[what] = bytearray(size_bytes)
        except MemoryError:
            return None
        self._boxes_bytes = others_bytes + size_bytes
        return box

    def take(self, what: str, dtype: torch.dtype, shape: Sequence[int] = (-1,)) -> torch.Tensor:
        """Removes and returns the received tensor ``what``, or an empty tensor if it has not arrived. Raises
        ConfigError if its size does not fit ``shape``."""
        data = self._boxes.pop(what, bytearray())
        self._boxes_bytes -= len(data)
        try:
            flat = torch.frombuffer(data, dtype=dtype) if data else torch.zeros(0, dtype=dtype)
            return flat.view(tuple(shape))
        except (ValueError, RuntimeError):  # replace torch's error text, which does not name the tensor
            raise ConfigError(
                f"received {len(data)} bytes for {what}; expected {dtype} of shape {list(shape)}"
            ) from None

    def take_into(self, what: str, tensor: torch.Tensor) -> None:
        """Copies the received tensor ``what``, if it has arrived, to ``tensor``. Raises ConfigError if sizes differ."""
        if what in self._boxes:
            with torch.no_grad():
                tensor.copy_(self.take(what, tensor.dtype, tensor.shape))

    def take_packed(self, prefix: str, told: Any) -> tuple[Any, Tensors]:
        """Returns a received nested dict and its tensors. ``told``: the description that ``send_packed`` returned to
        the sender. Raises ConfigError."""
        document, described = _validated(prefix, told)
        return document, {
            key: self.take(f"{prefix}/{place}", DTYPES[dtype], shape)
            for place, (key, (dtype, shape)) in enumerate(described.items())
        }

    def take_states(self, prefix: str, told: Any, parameters: Sequence[nn.Parameter]) -> SentState:
        """Returns a received optimizer state. ``told``: the sender's description of it. Raises ConfigError if the state
        does not match the description or ``parameters``."""
        return _by_parameter(prefix, *self.take_packed(prefix, told), parameters) if told else []


# --- nested dicts with tensors, such as an optimizer's state ---


def send_document(link: Link, prefix: str, value: Any) -> Any:
    """Sends the tensors of a nested dict. Returns the dict without tensors, and the tensors' dtypes and shapes. The
    caller must send this description in a message. Raises ConfigError for a value that cannot be sent."""
    tensors: Tensors = {}
    return send_packed(link, prefix, pack(value, tensors, prefix), tensors) if value else None


def send_packed(link: Link, prefix: str, document: Any, tensors: Tensors) -> Any:
    """Sends ``tensors``, which were taken out of the nested dict ``document``. Returns a description of both."""
    for place, tensor in enumerate(tensors.values()):
        send(link, f"{prefix}/{place}", tensor.cpu())
    return _described(document, tensors)


def describe_document(value: Any) -> Any:
    """Returns a nested dict without its tensors, and the tensors' dtypes and shapes. Sends nothing."""
    tensors: Tensors = {}
    return _described(pack(value, tensors, ""), tensors) if value else None


def without_values(prefix: str, told: Any, parameters: Sequence[nn.Parameter]) -> SentState:
    """Rebuilds an optimizer's state from its description ``told``, with tensors on the meta device."""
    if not told:
        return []
    document, described = _validated(prefix, told)
    # Check the size explicitly: meta tensors allocate no memory, so an absurd size would not fail by itself.
    counts = [math.prod(max(size, 1) for size in shape) for _, shape in described.values()]
    if sum(n * DTYPES[dtype].itemsize for n, (dtype, _) in zip(counts, described.values(), strict=True)) > MAX_BYTES:
        raise ConfigError(f"received a {prefix} of more than {MAX_BYTES >> 30} GB")
    tensors = {key: torch.zeros(shape, dtype=DTYPES[dtype], device="meta") for key, (dtype, shape) in described.items()}
    return _by_parameter(prefix, document, tensors, parameters)


def _described(document: Any, tensors: Tensors) -> Any:
    return document, {key: (dtype_name(tensor.dtype, key), tuple(tensor.shape)) for key, tensor in tensors.items()}


def _validated(prefix: str, told: Any) -> _Packed:
    try:
        document, described = msgspec.convert(told, _Packed)
    except msgspec.ValidationError as error:
        raise ConfigError(f"received an invalid {prefix}: {error}") from None
    for key, (dtype, _) in described.items():
        if dtype not in DTYPES:
            raise ConfigError(f"received {key} as {dtype}, which is not one of {', '.join(DTYPES)}")
    return document, described


def _by_parameter(prefix: str, document: Any, tensors: Tensors, parameters: Sequence[nn.Parameter]) -> SentState:
    try:
        state = unpack(document, tensors)
    except (LookupError, TypeError, ValueError, RuntimeError) as error:
        raise ConfigError(f"received an invalid {prefix}: {error!r}") from None
    places = {str(place): parameter for place, parameter in enumerate(parameters)}
    if not isinstance(state, dict) or not all(key in places and isinstance(state[key], dict) for key in state):
        raise ConfigError(f"received a {prefix} that does not fit {len(places)} parameters")
    return [(places[key], values) for key, values in state.items()]
