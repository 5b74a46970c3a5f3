"""int8, int4, int2: encodes each value as an integer of 8, 4 or 2 bits, with one scale for each block of values.

    scales of all blocks, float32 | integers of the first block | of the second ...

int8 and int4 quantize uniformly up to the block's largest magnitude. int2 stores the sign, and whether the magnitude is
small or large: 0.65 or 3.2 times the block's mean magnitude. Quantization levels made for a normal distribution hurt
the loss three times as much as these (docs/design/gradient-exchange.md).
"""

from __future__ import annotations

import ctypes
from abc import abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

import torch

from paceline.hosts.codecs.codec import Codec

BLOCK = 64
SMALL, LARGE = 0.65, 3.2  # the two magnitudes of int2, as multiples of the block's mean magnitude
_LEAST = torch.finfo(torch.float32).tiny  # replaces a scale of 0, since 0 / 0 is NaN


def _load() -> ctypes.CDLL | None:
    """Loads integers.c, if that was compiled when paceline was installed (hatch_build.py)."""
    try:
        library = ctypes.CDLL(str(Path(__file__).with_name("libcompiled.so")))
    except OSError:
        return None
    library.paceline_encode.argtypes = [ctypes.c_int64, ctypes.c_int64, *[ctypes.c_void_p] * 5]
    library.paceline_decode.argtypes = [ctypes.c_int64, ctypes.c_int64, *[ctypes.c_void_p] * 2]
    return library


native = _load()


class Integers(Codec):
    """Quantizes each value to ``bits`` bits. For speed, neighbouring values go to neighbouring bytes: with 4 bits, a
    byte holds one value from the first half of a block, and one from the second half.
    """

    bits: ClassVar[int]

    @abstractmethod
    def scale(self, blocks: torch.Tensor) -> torch.Tensor:
        """Returns a float32 scale for each row of ``blocks``."""

    @abstractmethod
    def to_numbers(self, scaled: torch.Tensor) -> torch.Tensor:
        """Converts values, divided by their scales, to integers of ``bits`` bits."""

    @abstractmethod
    def to_scaled(self, numbers: torch.Tensor) -> torch.Tensor:
        """The reverse of ``to_numbers``."""

    def size_bytes(self, count: int) -> int:
        whole, left = divmod(count, BLOCK)
        return whole * (4 + self._row_bytes(BLOCK)) + (4 + self._row_bytes(left) if left else 0)

    def _row_bytes(self, size: int) -> int:
        return -(-size * self.bits // 8)

    def encode(self, values: torch.Tensor, data: torch.Tensor) -> None:
        for blocks, scales, rows in self._cut(values, data):
            scales.copy_(self.scale(blocks))
            numbers = self.to_numbers(blocks * scales.clamp_min(_LEAST).reciprocal()[:, None]).to(torch.uint8)
            width = rows.shape[1]
            rows.copy_(numbers[:, :width])
            for place in range(1, 8 // self.bits):
                others = numbers[:, place * width : (place + 1) * width]
                rows[:, : others.shape[1]] |= others << place * self.bits

    def decode(self, data: torch.Tensor, values: torch.Tensor) -> None:
        if native is not None:
            native.paceline_decode(self.bits, len(values), data.data_ptr(), values.data_ptr())
            return
        for blocks, scales, rows in self._cut(values, data):
            width = rows.shape[1]
            for place in range(8 // self.bits):
                some = blocks[:, place * width : (place + 1) * width]
                numbers = (rows[:, : some.shape[1]] >> place * self.bits) & 2**self.bits - 1
                torch.mul(self.to_scaled(numbers), scales[:, None], out=some)

    def encode_rest(
        self, values: torch.Tensor, left: torch.Tensor, rest: torch.Tensor, decoded: torch.Tensor, data: torch.Tensor
    ) -> None:
        if native is None:
            super().encode_rest(values, left, rest, decoded, data)
        else:
            tensors = values, left, rest, decoded, data
            native.paceline_encode(self.bits, len(values), *(tensor.data_ptr() for tensor in tensors))

    def _cut(
        self, values: torch.Tensor, data: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        """Yields (blocks [n, size], scales, encoded rows) for all whole blocks, then for a shorter last block."""
        whole = len(values) // BLOCK * BLOCK
        stop = self.size_bytes(whole)
        for some, its, size in (
            (values[:whole], data[:stop], BLOCK),
            (values[whole:], data[stop:], len(values) - whole),
        ):
            if len(some):
                count = len(some) // size
                yield some.view(count, size), its[: 4 * count].view(torch.float32), its[4 * count :].view(count, -1)


class _Steps(Integers):
    @property
    def _most(self) -> int:
        return (1 << self.bits - 1) - 1

    def scale(self, blocks: torch.Tensor) -> torch.Tensor:
        return blocks.abs().amax(1) / self._most

    def to_numbers(self, scaled: torch.Tensor) -> torch.Tensor:
        return scaled.round_().add_(self._most + 1)

    def to_scaled(self, numbers: torch.Tensor) -> torch.Tensor:
        return numbers.to(torch.float32).sub_(self._most + 1)


class Int8(_Steps):
    bits = 8


class Int4(_Steps):
    bits = 4


class Int2(Integers):
    """Two bits per value: the lower bit is 1 if the value is positive, the upper bit if its magnitude is large."""

    bits = 2

    def scale(self, blocks: torch.Tensor) -> torch.Tensor:
        return blocks.abs().mean(1)

    def to_numbers(self, scaled: torch.Tensor) -> torch.Tensor:
        return (scaled > 0).to(torch.uint8) + 2 * (scaled.abs() > (SMALL + LARGE) / 2)

    def to_scaled(self, numbers: torch.Tensor) -> torch.Tensor:
        magnitudes = torch.where(numbers > 1, LARGE, SMALL)
        return torch.where(numbers & 1 == 1, magnitudes, -magnitudes)
