"""Sends tensors between two pipeline stages: values in shared memory, and their description over a socket."""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from paceline.core.memory.channel import ChannelClosedError
from paceline.system.system_calls import memfd_create

_MAX_HEADER_BYTES = 1 << 18
_ALIGNMENT_BYTES = 64


class TensorHeader(msgspec.Struct, frozen=True, array_like=True):
    """Describes the tensors that one pipeline stage sends to another in a forward or backward pass."""

    forward_id: int  # ID of the model's forward pass
    microbatch: int  # number of the micro-batch, from 0
    num_microbatches: int
    needs_backward: bool = True  # forward pass: True if a backward pass follows
    seed: int = 0  # forward pass: random seed; 0: none
    # module attributes that have changed: (index of the module, attribute) -> new value
    changed_attributes: dict[tuple[int, str], bool | int | float | str | None] = {}
    dropped_forward_ids: tuple[int, ...] = ()  # IDs of earlier forward passes that will have no backward pass
    grad_reset_mask: bytes = b""  # backward pass: a byte for each parameter, 1 if the script has reset the gradient
    has_grad_mask: bytes = b""  # backward pass: a byte for each parameter, 1 if the parameter has a gradient
    failure: str = ""  # traceback of the stage that has failed
    command: str = ""  # name of a command that the receiver runs instead of a forward or backward pass
    # The encoded argument of ``command``. In a pipeline's forward pass: by layer, the arguments that differ from the
    # first batch's. In its backward pass: a byte for each stage, the percentage of the time in which it was idle.
    argument: bytes = b""
    prerequisite_step: int = -1  # the step that the receiver must finish before it runs the command
    requires_grad_mask: bytes = b""  # forward pass: a byte for each input tensor, 1 if the tensor needs a gradient
    autocast_dtype: str = ""  # forward pass: dtype of ``torch.autocast``, or ""
    # Forward pass: a byte for each layer of all stages, 0 if the model skips the layer. Empty if all layers are used.
    used_layers_mask: bytes = b""
    # for each tensor: dtype, shape, offset in the shared memory
    tensor_specs: tuple[tuple[str, tuple[int, ...], int], ...] = ()


class _SharedTensorBuffer:
    """Shared memory for tensors that are sent in one direction. Grows as needed. Each batch overwrites the last one."""

    def __init__(self) -> None:
        self._memfd = memfd_create("paceline-layout")
        self._memory: mmap.mmap | None = None
        self.used_bytes = 0

    def write(self, tensor: Tensor) -> int:
        """Copies the tensor to the shared memory and returns its offset there."""
        offset = self.used_bytes
        self.used_bytes += -(-tensor.nbytes // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES
        if os.fstat(self._memfd).st_size < self.used_bytes:
            os.ftruncate(self._memfd, 2 * self.used_bytes)
        self._view(tensor.dtype, tensor.shape, offset).copy_(tensor)
        return offset

    def read(self, dtype: torch.dtype, shape: Sequence[int], offset: int) -> Tensor:
        return self._view(dtype, shape, offset).clone()

    def _view(self, dtype: torch.dtype, shape: Sequence[int], offset: int) -> Tensor:
        numel = torch.Size(shape).numel()
        if not numel:
            return torch.empty(shape, dtype=dtype, device="cpu")
        if self._memory is None or len(self._memory) < offset + numel * dtype.itemsize:
            self._memory = mmap.mmap(self._memfd, os.fstat(self._memfd).st_size)
        return torch.frombuffer(self._memory, dtype=dtype, offset=offset, count=numel).view(*shape)

    def __del__(self) -> None:
        os.close(self._memfd)


class TensorChannel:
    """One end of the connection between two neighbouring pipeline stages. Both ends close when either process ends."""

    def __init__(self, sock: socket.socket, send_buffer: _SharedTensorBuffer, recv_buffer: _SharedTensorBuffer) -> None:
        self._socket = sock
        self._send_buffer = send_buffer
        self._recv_buffer = recv_buffer

    @staticmethod
    def create_pair() -> tuple[TensorChannel, TensorChannel]:
        first_socket, second_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        send_buffer = _SharedTensorBuffer()
        recv_buffer = _SharedTensorBuffer()
        return TensorChannel(first_socket, send_buffer, recv_buffer), TensorChannel(
            second_socket, recv_buffer, send_buffer
        )

    def send(self, header: TensorHeader, tensors: Sequence[Tensor] = ()) -> None:
        """Sends tensors without waiting until the other process reads them. Raises ChannelClosedError."""
        if header.microbatch == 0:
            self._send_buffer.used_bytes = 0  # overwrites the previous batch, which the other process has read
        tensor_specs = tuple(
            (str(t.dtype).removeprefix("torch."), tuple(t.shape), self._send_buffer.write(t)) for t in tensors
        )
        try:
            self._socket.send(msgspec.msgpack.encode(msgspec.structs.replace(header, tensor_specs=tensor_specs)))
        except OSError:
            raise ChannelClosedError from None

    def receive(self) -> tuple[TensorHeader, list[Tensor]]:
        """Waits for the next tensors and their description. Raises ChannelClosedError if the other process has
        ended."""
        try:
            data = self._socket.recv(_MAX_HEADER_BYTES)
        except OSError:
            data = b""
        if not data:
            raise ChannelClosedError
        header = msgspec.msgpack.decode(data, type=TensorHeader)
        return header, [
            self._recv_buffer.read(getattr(torch, name), shape, offset) for name, shape, offset in header.tensor_specs
        ]

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()
