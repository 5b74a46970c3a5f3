"""Sends tensors between two pipeline stages: values in shared memory, and their description over a socket."""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from paceline.core.memory.channel import Closed
from paceline.system.system_calls import memfd_create

_LONGEST = 1 << 18  # the most bytes of an encoded ``TensorHeader``
_ALIGNED = 64


class TensorHeader(msgspec.Struct, frozen=True, array_like=True):
    """Describes the tensors that one pipeline stage sends to another in a forward or backward pass."""

    call: int  # ID of the model's forward pass
    part: int  # number of the micro-batch, from 0
    parts: int  # number of micro-batches in the batch
    trains: bool = True  # forward pass: True if a backward pass follows
    seed: int = 0  # forward pass: random seed; 0: none
    # module attributes that have changed: (index of the module, attribute) -> new value
    modes: dict[tuple[int, str], bool | int | float | str | None] = {}
    dropped: tuple[int, ...] = ()  # IDs of earlier forward passes that will have no backward pass
    fresh: bytes = b""  # backward pass: a byte for each parameter, 1 if the script has reset the gradient
    got: bytes = b""  # backward pass: a byte for each parameter, 1 if the parameter has a gradient
    failure: str = ""  # traceback of the stage that has failed
    order: str = ""  # name of a command that the receiver runs instead of a forward or backward pass
    told: bytes = b""  # the encoded argument of the command named in ``order``
    after: int = -1  # the step that the receiver must finish before it runs the command
    wanted: bytes = b""  # forward pass: a byte for each input tensor, 1 if the tensor needs a gradient
    autocast: str = ""  # forward pass: dtype of ``torch.autocast``, or ""
    # Forward pass: a byte for each layer of all stages, 0 if the model skips the layer. Empty if all layers are used.
    used: bytes = b""
    # for each tensor: dtype, shape, offset in the shared memory
    tensors: tuple[tuple[str, tuple[int, ...], int], ...] = ()


class _Lane:
    """Shared memory for tensors that are sent in one direction. Grows as needed. Each batch overwrites the last one."""

    def __init__(self) -> None:
        self._file = memfd_create("paceline-layout")
        self._memory: mmap.mmap | None = None
        self.used = 0

    def write(self, tensor: Tensor) -> int:
        """Copies the tensor to the shared memory and returns its offset there."""
        start = self.used
        self.used += -(-tensor.nbytes // _ALIGNED) * _ALIGNED
        if os.fstat(self._file).st_size < self.used:
            os.ftruncate(self._file, 2 * self.used)
        self._view(tensor.dtype, tensor.shape, start).copy_(tensor)
        return start

    def read(self, dtype: torch.dtype, shape: Sequence[int], start: int) -> Tensor:
        return self._view(dtype, shape, start).clone()

    def _view(self, dtype: torch.dtype, shape: Sequence[int], start: int) -> Tensor:
        count = torch.Size(shape).numel()
        if not count:
            return torch.empty(shape, dtype=dtype)
        if self._memory is None or len(self._memory) < start + count * dtype.itemsize:
            self._memory = mmap.mmap(self._file, os.fstat(self._file).st_size)
        return torch.frombuffer(self._memory, dtype=dtype, offset=start, count=count).view(*shape)

    def __del__(self) -> None:
        os.close(self._file)


class TensorChannel:
    """One end of the connection between two neighbouring pipeline stages. Both ends close when either process ends."""

    def __init__(self, sock: socket.socket, out: _Lane, into: _Lane) -> None:
        self._socket, self._out, self._into = sock, out, into

    @staticmethod
    def pair() -> tuple[TensorChannel, TensorChannel]:
        one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        out, into = _Lane(), _Lane()
        return TensorChannel(one, out, into), TensorChannel(other, into, out)

    def send(self, note: TensorHeader, tensors: Sequence[Tensor] = ()) -> None:
        """Sends tensors without waiting until the other process reads them. Raises Closed."""
        if note.part == 0:
            self._out.used = 0  # overwrites the previous batch, which the other process has read
        told = tuple((str(t.dtype).removeprefix("torch."), tuple(t.shape), self._out.write(t)) for t in tensors)
        try:
            self._socket.send(msgspec.msgpack.encode(msgspec.structs.replace(note, tensors=told)))
        except OSError:
            raise Closed from None

    def receive(self) -> tuple[TensorHeader, list[Tensor]]:
        """Waits for the next tensors and their description. Raises Closed if the other process has ended."""
        try:
            data = self._socket.recv(_LONGEST)
        except OSError:
            data = b""
        if not data:
            raise Closed
        note = msgspec.msgpack.decode(data, type=TensorHeader)
        return note, [self._into.read(getattr(torch, name), shape, start) for name, shape, start in note.tensors]

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()
