"""The interface of codecs, which compress gradients.

    gradient + last step's encoding error --encode--> bytes --network--> decode --> average
                        ^------- this step's encoding error (``Feedback``)

With this error feedback, no part of a gradient is lost, only delayed. The encoded size depends only on the number of
values, so buffers are allocated once, and received lengths are checked.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import torch


class Codec(ABC):
    """Compresses flat, contiguous float32 ``values`` on the CPU to ``data``: contiguous uint8 [size_bytes(count)]."""

    @abstractmethod
    def size_bytes(self, count: int) -> int: ...

    @abstractmethod
    def encode(self, values: torch.Tensor, data: torch.Tensor) -> None: ...

    @abstractmethod
    def decode(self, data: torch.Tensor, values: torch.Tensor) -> None:
        """Decodes ``data`` to ``values``. The result is bitwise equal on all hosts. Damaged data causes no error."""

    def encode_rest(
        self, values: torch.Tensor, left: torch.Tensor, rest: torch.Tensor, decoded: torch.Tensor, data: torch.Tensor
    ) -> None:
        """Adds the last encoding error ``left`` to ``values``, and encodes the sum to ``data``. Writes the new encoding
        error to ``rest``, and the decoded ``data`` to ``decoded``, which may be the same tensor as ``values``."""
        torch.add(values, left, out=rest)
        self.encode(rest, data)
        self.decode(data, decoded)
        rest.sub_(decoded)


class Bf16(Codec):
    """Rounds float32 values to bfloat16: half the bytes, and 8 bits of precision."""

    def size_bytes(self, count: int) -> int:
        return 2 * count

    def encode(self, values: torch.Tensor, data: torch.Tensor) -> None:
        data.view(torch.bfloat16).copy_(values)

    def decode(self, data: torch.Tensor, values: torch.Tensor) -> None:
        values.copy_(data.view(torch.bfloat16))


class Feedback:
    """Compresses gradients of ``count`` float32 values to ``data``, and adds the encoding error to the next gradient.

    A gradient may be encoded several times before its step is applied, or the step may be dropped. So the error is
    carried over only after a call of ``applied``.
    """

    def __init__(self, codec: Codec, count: int) -> None:
        self._codec = codec
        self.data = torch.zeros(codec.size_bytes(count), dtype=torch.uint8)
        self.left, self._next = torch.zeros(count), torch.zeros(count)
        self.number = 0  # the step whose gradient is in ``data``

    def encode(self, values: torch.Tensor, number: int, decoded: torch.Tensor) -> None:
        """Encodes the gradient of step ``number``. Writes to ``decoded`` the values that receivers will decode."""
        self.number = number
        self._codec.encode_rest(values, self.left, self._next, decoded, self.data)

    def applied(self, number: int) -> None:
        """Called when step ``number`` was applied. ``encode`` then adds its encoding error to the next gradient."""
        if self.number == number:
            self.left, self._next = self._next, self.left
            self.number = 0
