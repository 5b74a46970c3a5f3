"""Reads and writes a tensor that another process stores, and keeps this process's copy of it current."""

from __future__ import annotations

import os
import threading
import weakref
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from msgspec import msgpack
from msgspec.structs import replace
from torch import Tensor
from torch.utils import _pytree as pytree

from paceline.core.memory import disk_tensors
from paceline.core.memory.spill_files import iter_tensor_bytes
from paceline.core.params.packing import TensorsByKey, pack, unpack
from paceline.errors import ConfigError
from paceline.network import tensor_commands
from paceline.network.tensor_commands import ParameterOptimizerState, TensorRef
from paceline.system.process_memory import return_freed_memory_to_os


class CommandClient(Protocol):
    """A connection to another process. ``request`` sends a command, and returns the answer with its tensors."""

    def request(self, command: str, argument: Any, tensors: Sequence[Tensor] = ()) -> tuple[bytes, list[Tensor]]: ...


@dataclass(frozen=True)
class RemoteTensorAccessor:
    """Reads and writes a tensor that is stored in another process, and also its optimizer state."""

    client: CommandClient
    tensor_ref: TensorRef
    label: str = ""  # the tensor's name in this process's model, if the other process has another name for it
    copies: weakref.WeakSet[LocalCopy] = field(default_factory=weakref.WeakSet, init=False, compare=False)  # 0 or 1

    @property
    def name(self) -> str:
        return self.label or self.tensor_ref.name

    def fetch(self) -> Tensor:
        _, (values,) = self.client.request(tensor_commands.READ, self.tensor_ref)
        return _move_out_of_heap(values)

    def put(self, values: Tensor) -> None:
        self.client.request(tensor_commands.WRITE, self.tensor_ref, [values.detach()])

    @property
    def is_private(self) -> bool:
        return False

    @property
    def has_views(self) -> bool:
        """True if a view of the tensor follows it, and writes to it. Otherwise a view is a copy."""
        return not (self.is_private or self.tensor_ref.is_gradient)

    @property
    def version(self) -> int | None:
        """Stays the same while the other process cannot have changed the tensor; None if that is never known."""
        return None

    def local_copy(self) -> LocalCopy:
        """Returns the current values. All views of the tensor share their memory."""
        for copy in self.copies:
            copy.refresh()
            return copy
        with torch.inference_mode(False):  # an inference tensor does not count the writes to it
            return self.set_local_copy(self.fetch())

    def set_local_copy(self, values: Tensor, checksum: int | None = None) -> LocalCopy:
        """``values`` must equal the other process's. Earlier views become independent of the tensor."""
        self.copies.clear()
        copy = LocalCopy(self, values, checksum)
        if self.has_views:
            self.copies.add(copy)
        return copy

    def release(self) -> None:
        """Gives the tensor back to this process, since the script changes its shape or dtype. Raises ConfigError."""
        raise ConfigError(
            f"the shape and dtype of {self.name} cannot change",
            why="another process holds this tensor",
            fix="convert the model where it is built",
        )

    def saved(self) -> Tensor:
        """Returns the tensor's values for a checkpoint."""
        return self.fetch()

    def restore(self, saved: Tensor) -> None:
        self.put(saved)

    def state(self) -> dict[str, Any]:
        response, tensors = self.client.request(tensor_commands.READ_STATE, self.tensor_ref.name)
        state = msgpack.decode(response, type=ParameterOptimizerState)
        unpacked = unpack(state.packed_state, dict(zip(state.tensor_names, tensors, strict=True)))
        return dict(pytree.tree_map_only(Tensor, _move_out_of_heap, unpacked))

    def put_state(self, state: dict[str, Any]) -> None:
        tensors: TensorsByKey = {}
        argument = ParameterOptimizerState(self.tensor_ref.name, pack(state, tensors, ""), list(tensors))
        self.client.request(tensor_commands.WRITE_STATE, argument, list(tensors.values()))


class LocalCopy:
    """The values of a remote tensor in this process. Becomes independent when that tensor is freed or replaced."""

    def __init__(self, home: RemoteTensorAccessor, values: Tensor, checksum: int | None) -> None:
        self.values = values
        self._home = weakref.ref(home)
        self._version = home.version
        self._checksum = checksum
        self._thread = os.getpid(), threading.get_ident()

    @property
    def home(self) -> RemoteTensorAccessor | None:
        home = self._home()
        return home if home is not None and (self in home.copies or not home.has_views) else None

    def refresh(self) -> None:
        """Fetches the values if they have changed. Does nothing in a fork or another thread, which have no link."""
        home = self.home
        if home is None or self._thread != (os.getpid(), threading.get_ident()):
            return
        if self._version is not None and self._version == home.version:
            return
        if self._checksum is None:
            self._checksum = tensor_crc(self.values)
        _, changed = home.client.request(tensor_commands.READ, replace(home.tensor_ref, known_crc=self._checksum))
        for values in changed:
            self.values.data.copy_(values)
            self._checksum = None
        self._version = home.version

    def write_back(self) -> None:
        if (home := self.home) is not None:
            previous, self._checksum = self._checksum, tensor_crc(self.values)
            if self._checksum != previous:
                home.put(self.values)


def tensor_crc(tensor: Tensor) -> int:
    crc = zlib.crc32(f"{tensor.dtype} {tensor.shape}".encode())
    for chunk in iter_tensor_bytes(tensor):
        crc = zlib.crc32(chunk, crc)
    return crc


def _move_out_of_heap(received: Tensor) -> Tensor:
    """Returns the tensor, or a copy in a file if it is large."""
    moved = disk_tensors.move_to_file_if_large(received)
    if moved is not received:
        # glibc often does not reuse the buffers of earlier tensors, so the heap would grow throughout a checkpoint.
        return_freed_memory_to_os()
    return moved
