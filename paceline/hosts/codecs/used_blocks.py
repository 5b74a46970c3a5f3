"""Leaves out the blocks of a gradient that are all zeros, such as the rows of an embedding that a batch has not used.

    a bit for each block of 64 values | the values of the used blocks, and those after the last whole block

The values may be encoded by a codec. The rule knows nothing of layers, so a table that is tied to the output stays
dense by itself.
"""

from __future__ import annotations

import numpy as np
import torch

from paceline.network.tensor_bytes import as_bytes

_BLOCK_SIZE = 64  # as in ``integers.py``, so that a block keeps its scale
_MIN_BLOCKS = 16
_MAX_USED_FRACTION = 0.75  # with more, the copies cost more than the bytes
_NUM_SAMPLED_BLOCKS = 32  # a look at these spares a dense gradient the full search


class UsedBlocks:
    """``is_used``: a boolean for each whole block of a flat CPU tensor with ``numel`` values."""

    def __init__(self, is_used: np.ndarray, numel: int) -> None:
        self._is_used = is_used
        self._indices = torch.from_numpy(np.flatnonzero(is_used))
        self._whole_numel = len(is_used) * _BLOCK_SIZE
        self._used_whole_numel = len(self._indices) * _BLOCK_SIZE
        self.numel = self._used_whole_numel + numel - self._whole_numel

    @staticmethod
    def find(values: torch.Tensor) -> UsedBlocks | None:
        """Returns None if leaving out the zeros saves too little. Compares bits, so that -0.0 travels."""
        num_blocks = len(values) // _BLOCK_SIZE
        if num_blocks < _MIN_BLOCKS:
            return None
        words = np.frombuffer(as_bytes(values[: num_blocks * _BLOCK_SIZE]), np.uint64).reshape(num_blocks, -1)
        if words[:: max(num_blocks // _NUM_SAMPLED_BLOCKS, 1)].any(1).mean() > _MAX_USED_FRACTION:
            return None
        is_used = np.bitwise_or.reduce(words, 1) != 0
        return UsedBlocks(is_used, len(values)) if is_used.mean() <= _MAX_USED_FRACTION else None

    @staticmethod
    def all(numel: int) -> UsedBlocks:
        return UsedBlocks(np.ones(numel // _BLOCK_SIZE, bool), numel)

    @staticmethod
    def unpack(payload: torch.Tensor, numel: int) -> tuple[UsedBlocks, torch.Tensor]:
        """Splits the result of ``pack`` into the blocks and the bytes of their values. The caller checks their size."""
        header = payload[: header_size_bytes(numel)]
        is_used = np.unpackbits(header.numpy(), count=numel // _BLOCK_SIZE) if len(header) else np.zeros(0)
        return UsedBlocks(is_used, numel), payload[len(header) :]

    def pack(self, data: torch.Tensor) -> torch.Tensor:
        """Returns new uint8 memory with the blocks' bits and ``data``, the bytes of their values."""
        header = torch.zeros(header_size_bytes(self._whole_numel), dtype=torch.uint8, device="cpu")
        bits = torch.from_numpy(np.packbits(self._is_used))
        header[: len(bits)] = bits
        return torch.cat([header, data.view(torch.uint8)])

    def gather(self, values: torch.Tensor) -> torch.Tensor:
        blocks = values[: self._whole_numel].view(-1, _BLOCK_SIZE).index_select(0, self._indices)
        return torch.cat([blocks.view(-1), values[self._whole_numel :]])

    def scatter(self, used: torch.Tensor, values: torch.Tensor) -> None:
        """Reverses ``gather``. The other blocks of ``values`` stay as they are."""
        blocks = used[: self._used_whole_numel].view(-1, _BLOCK_SIZE)
        values[: self._whole_numel].view(-1, _BLOCK_SIZE).index_copy_(0, self._indices, blocks)
        values[self._whole_numel :] = used[self._used_whole_numel :]


def header_size_bytes(numel: int) -> int:
    """Rounds up to 16 bytes, so that values of any dtype can follow."""
    return -(-(numel // _BLOCK_SIZE) // 128) * 16


def count_used_values(values: torch.Tensor) -> int:
    """Returns about how many of the values travel."""
    chunks = values.split(1 << 18)
    return sum(len(chunk) if (blocks := UsedBlocks.find(chunk)) is None else blocks.numel for chunk in chunks)
