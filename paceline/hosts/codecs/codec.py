"""The interface of codecs, which compress gradients.

    gradient + last step's encoding error --encode--> bytes --network--> decode --> average
                        ^------- this step's encoding error (``ErrorFeedback``)

With this error feedback, no part of a gradient is lost, only delayed. The encoded size depends only on the number of
values, so received lengths are checked. Blocks of zeros may be left out first (``used_blocks.py``).
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import torch

from paceline.hosts.codecs.used_blocks import UsedBlocks


class Codec(ABC):
    """Compresses ``values`` (flat, contiguous float32 on the CPU) into ``data`` (contiguous uint8
    [encoded_size_bytes(numel)])."""

    @abstractmethod
    def encoded_size_bytes(self, numel: int) -> int: ...

    @abstractmethod
    def encode(self, values: torch.Tensor, data: torch.Tensor) -> None: ...

    @abstractmethod
    def decode(self, data: torch.Tensor, values: torch.Tensor) -> None:
        """Decodes ``data`` to ``values``. The result is bitwise equal on all hosts. Damaged data causes no error."""

    def decode_as(self, data: torch.Tensor, values: torch.Tensor) -> None:
        """Like ``decode``, but ``values`` may have 16 bits."""
        decoded = values if values.dtype == torch.float32 else torch.empty_like(values, dtype=torch.float32)
        self.decode(data, decoded)
        if decoded is not values:
            values.copy_(decoded)

    def decode_used(self, blocks: UsedBlocks, data: torch.Tensor, values: torch.Tensor) -> None:
        """Like ``decode_as``, for ``data`` that begins with the encoded ``blocks``. The other values become zeros."""
        data = data[: self.encoded_size_bytes(blocks.numel)]
        if blocks.numel == len(values):
            self.decode_as(data, values)
            return
        used = torch.empty(blocks.numel, dtype=values.dtype, device="cpu")
        self.decode_as(data, used)
        blocks.scatter(used, values.zero_())

    def encode_with_residual(
        self,
        values: torch.Tensor,
        residual: torch.Tensor,
        new_residual: torch.Tensor,
        decoded: torch.Tensor,
        data: torch.Tensor,
    ) -> None:
        """Adds the last encoding error ``residual`` to ``values``, and encodes the sum to ``data``. Writes the new
        encoding error to ``new_residual``, and the decoded ``data`` to ``decoded``, which may be the same tensor as
        ``values``."""
        torch.add(values, residual, out=new_residual)
        self.encode(new_residual, data)
        self.decode(data, decoded)
        new_residual.sub_(decoded)


class Bf16Codec(Codec):
    """Rounds float32 values to bfloat16: half the bytes, and 8 bits of precision."""

    def encoded_size_bytes(self, numel: int) -> int:
        return 2 * numel

    def encode(self, values: torch.Tensor, data: torch.Tensor) -> None:
        data.view(torch.bfloat16).copy_(values)

    def decode(self, data: torch.Tensor, values: torch.Tensor) -> None:
        values.copy_(data.view(torch.bfloat16))


class ErrorFeedback:
    """Compresses gradients of ``numel`` float32 values to ``encoded_gradient``, and adds the encoding error to the next
    gradient.

    A gradient may be encoded several times before its step is applied, or the step may be dropped. So the error is
    carried over only after a call of ``commit_residual``. A block that is left out keeps its error until it is next
    used; sending that error would make every row that was ever used travel again.
    """

    def __init__(self, codec: Codec, numel: int) -> None:
        self._codec = codec
        self.encoded_gradient = torch.zeros(codec.encoded_size_bytes(numel), dtype=torch.uint8, device="cpu")
        self.residual = torch.zeros(numel, dtype=torch.float32, device="cpu")
        self._next_residual = torch.zeros_like(self.residual)
        self.encoded_step = 0  # the step whose gradient is in ``encoded_gradient``
        self._encoded_blocks: UsedBlocks | None = None  # None if all values were encoded

    def encode(self, values: torch.Tensor, step: int, decoded: torch.Tensor) -> None:
        """Encodes the gradient of step ``step``. Writes to ``decoded`` the values that receivers will decode."""
        self.encoded_step = step
        self._encoded_blocks = None
        self._codec.encode_with_residual(values, self.residual, self._next_residual, decoded, self.encoded_gradient)

    def encode_used(self, values: torch.Tensor, step: int, decoded: torch.Tensor) -> torch.Tensor | None:
        """Like ``encode``, but leaves out the blocks of zeros, also in ``decoded``, and returns the packed bytes. If
        there are few such blocks, calls ``encode`` and returns None."""
        if (blocks := UsedBlocks.find(values)) is None:
            self.encode(values, step, decoded)
            return None
        self.encoded_step = step
        self._encoded_blocks = blocks
        used = blocks.gather(values)
        data = self.encoded_gradient[: self._codec.encoded_size_bytes(len(used))]
        self._codec.encode_with_residual(
            used, blocks.gather(self.residual), self._next_residual[: len(used)], used, data
        )
        blocks.scatter(used, decoded)
        return blocks.pack(data)

    def commit_residual(self, step: int, scale: float = 1.0) -> None:
        """Called when step ``step`` was applied. ``encode`` adds ``scale`` times its error to the next gradient."""
        if self.encoded_step != step:
            return
        self.encoded_step = 0
        if (blocks := self._encoded_blocks) is not None:
            blocks.scatter(self._next_residual[: blocks.numel].mul_(scale), self.residual)
            return
        self.residual, self._next_residual = self._next_residual, self.residual
        if scale != 1.0:
            self.residual.mul_(scale)
