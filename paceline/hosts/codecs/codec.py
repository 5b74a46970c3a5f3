"""The interface of codecs, which compress gradients.

    gradient + last step's encoding error --encode--> bytes --network--> decode --> average
                        ^------- this step's encoding error (``ErrorFeedback``)

With this error feedback, no part of a gradient is lost, only delayed. The encoded size depends only on the number of
values, so buffers are allocated once, and received lengths are checked.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import torch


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
    carried over only after a call of ``commit_residual``.
    """

    def __init__(self, codec: Codec, numel: int) -> None:
        self._codec = codec
        self.encoded_gradient = torch.zeros(codec.encoded_size_bytes(numel), dtype=torch.uint8, device="cpu")
        self.residual = torch.zeros(numel, dtype=torch.float32, device="cpu")
        self._next_residual = torch.zeros_like(self.residual)
        self.encoded_step = 0  # the step whose gradient is in ``encoded_gradient``

    def encode(self, values: torch.Tensor, step: int, decoded: torch.Tensor) -> None:
        """Encodes the gradient of step ``step``. Writes to ``decoded`` the values that receivers will decode."""
        self.encoded_step = step
        self._codec.encode_with_residual(values, self.residual, self._next_residual, decoded, self.encoded_gradient)

    def commit_residual(self, step: int, scale: float = 1.0) -> None:
        """Called when step ``step`` was applied. ``encode`` adds ``scale`` times its error to the next gradient."""
        if self.encoded_step == step:
            self.residual, self._next_residual = self._next_residual, self.residual
            self.encoded_step = 0
            if scale != 1.0:
                self.residual.mul_(scale)
