"""Sends the sparse gradient rows of an embedding table to all hosts. Each host averages all rows itself.

The batches of two hosts have few rows in common, so the average has nearly as many rows as all gradients together. If
each host averaged one shard, most rows would be sent twice.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from paceline.core.params import sparse_gradients
from paceline.core.params.average import ACCUMULATION_DTYPES, SlotGradient
from paceline.core.params.flat_layout import ParameterEntry, vector_dtype
from paceline.core.params.sparse_gradients import EncodedSparseGradient, SparseGradient
from paceline.network.tensor_bytes import as_bytes
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessageError


class SparseAllGather:
    """Averages the gradient of sparse parameter ``param_index`` over all hosts. ``reducer_ranks``: one worker of each
    host."""

    def __init__(
        self, param: int, entry: ParameterEntry, rank: int, reducer_ranks: Sequence[int], averages: SlotGradient
    ) -> None:
        self.param_index = param
        self._param_entry = entry
        self._average_slot = averages
        self._rank = rank
        self._reducer_ranks = tuple(reducer_ranks)
        self._average_indices = averages.sparse_indices[param]
        values = averages.gradient[entry.vector_name]
        self._average_values = values[entry.offset : entry.offset + entry.numel].view(-1, entry.sparse_row_length)
        self._index_dtype = torch.int32 if entry.num_sparse_rows < 2**31 else torch.int64
        empty = EncodedSparseGradient(
            torch.zeros(0, dtype=self._index_dtype, device="cpu"), self._average_values[:0], is_coalesced=True
        )
        self._gradient_by_host_and_parity = {
            (member, parity): empty for member in self._reducer_ranks for parity in (0, 1)
        }
        # sender's rank -> (announced row count, number of bytes received so far)
        self._receive_progress_by_sender = dict.fromkeys(self._reducer_ranks, (0, 0))
        # Two buffers per host, since its rows for the next step may arrive while this step is still being averaged.
        max_bytes = self._values_offset_bytes(entry.num_sparse_rows) + self._average_values.nbytes
        self._buffer_by_host_and_parity = {
            (member, parity): torch.zeros(max_bytes, dtype=torch.uint8, device="cpu")
            for member in self._reducer_ranks
            for parity in (0, 1)
        }

    def pack_local_gradient(self, local_gradient: EncodedSparseGradient, step: int) -> tuple[int, memoryview]:
        """Copies this host's sparse gradient to a send buffer. Returns the row count (negated if a row occurs twice)
        and the bytes to send."""
        count = (
            len(local_gradient.encoded_indices) if local_gradient.is_coalesced else -len(local_gradient.encoded_indices)
        )
        buffer = self._buffer_by_host_and_parity[self._rank, step % 2]
        row_indices, values = self._index_and_value_views(buffer, count)
        row_indices.copy_(local_gradient.encoded_indices)
        values[: len(local_gradient.values)].copy_(local_gradient.values)
        self._gradient_by_host_and_parity[self._rank, step % 2] = EncodedSparseGradient(
            row_indices, values[: len(local_gradient.values)], local_gradient.is_coalesced
        )
        return count, as_bytes(buffer[: self._packed_size_bytes(count, len(local_gradient.values))])

    def get_buffer(
        self, sender: int, fragment: reduce_scatter.SparseRowsFragment, size_bytes: int
    ) -> memoryview | None:
        """Returns the memory for a chunk of another host's sparse gradient, or None if the chunk is invalid."""
        buffer = self._buffer_by_host_and_parity.get((sender, fragment.step % 2))
        stop = fragment.offset_bytes + size_bytes
        if buffer is None or abs(fragment.signed_num_rows) > self._param_entry.num_sparse_rows:
            return None
        if (
            not 0
            <= fragment.offset_bytes
            < stop
            <= self._packed_size_bytes(fragment.signed_num_rows, abs(fragment.signed_num_rows))
        ):
            return None
        return as_bytes(buffer[fragment.offset_bytes : stop])

    def validate_and_record_fragment(
        self, sender: int, fragment: reduce_scatter.SparseRowsFragment, size_bytes: int
    ) -> None:
        """Handles received rows of another host. Raises InvalidMessageError if rows are missing or outside the
        table."""
        count = fragment.signed_num_rows
        entry = self._param_entry
        if abs(count) > entry.num_sparse_rows:
            raise InvalidMessageError(f"received {abs(count)} rows of a table with {entry.num_sparse_rows}")
        is_next = fragment.offset_bytes == 0 or self._receive_progress_by_sender[sender] == (
            count,
            fragment.offset_bytes,
        )
        stop = fragment.offset_bytes + size_bytes
        self._receive_progress_by_sender[sender] = count, stop
        if is_next and not fragment.is_last:
            return
        row_indices, values = self._index_and_value_views(
            self._buffer_by_host_and_parity[sender, fragment.step % 2], count
        )
        incomplete_error = InvalidMessageError(f"{abs(count)} rows arrived incomplete or out of order")
        if not is_next or stop < row_indices.nbytes:
            raise incomplete_error
        if (
            invalid_row := sparse_gradients.find_invalid_index(
                row_indices, self._param_entry.num_sparse_rows, is_coalesced=count >= 0
            )
        ) is not None:
            raise InvalidMessageError(f"received row {invalid_row} of a table with {self._param_entry.num_sparse_rows}")
        size = sparse_gradients.count_value_rows(row_indices)
        if stop != self._packed_size_bytes(count, size):
            raise incomplete_error
        self._gradient_by_host_and_parity[sender, fragment.step % 2] = EncodedSparseGradient(
            row_indices, values[:size], count >= 0
        )

    def compute_average(self, coefs: Sequence[float], step: int) -> None:
        gradients = [self._gradient_by_host_and_parity[member, step % 2] for member in self._reducer_ranks]
        total = sum(gradient.encoded_indices.shape[0] for gradient in gradients)
        offset = 0
        stop = 0
        has_16_bits = self._average_values.dtype in ACCUMULATION_DTYPES  # such rows are summed in 32 bits
        if has_16_bits or any(each.is_coalesced for each in gradients) or total > self._param_entry.num_sparse_rows:
            sources = [gradient.decoded for gradient in gradients]
            write_sparse_gradient(
                average_sparse_gradients(sources, coefs, self._param_entry),
                self._average_slot,
                self.param_index,
                self._param_entry,
            )
            return
        for gradient, coef in zip(gradients, coefs, strict=True):
            count = gradient.encoded_indices.shape[0]
            size = gradient.values.shape[0]
            self._average_indices[offset + 1 : offset + count + 1] = gradient.encoded_indices
            torch.mul(gradient.values, coef, out=self._average_values[stop : stop + size])
            offset += count
            stop += size
        self._average_indices[0] = -total

    def copy_average_to_slot(self, slot: SlotGradient) -> None:
        write_sparse_gradient(
            read_sparse_gradient(self._average_slot, self.param_index, self._param_entry),
            slot,
            self.param_index,
            self._param_entry,
        )

    def _index_and_value_views(self, buffer: torch.Tensor, count: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns views of a receive buffer: the row indices, and the rows' values."""
        if not count:
            return torch.zeros(0, dtype=self._index_dtype, device="cpu"), self._average_values[:0]
        values_offset = self._values_offset_bytes(count)
        values = (
            buffer[values_offset : self._packed_size_bytes(count, abs(count))]
            .view(self._average_values.dtype)
            .view(-1, self._param_entry.sparse_row_length)
        )
        return buffer[: abs(count) * self._index_dtype.itemsize].view(self._index_dtype), values

    def _values_offset_bytes(self, count: int) -> int:
        """Returns the offset in bytes of the rows' values in a buffer that begins with ``count`` row indices."""
        return -(-abs(count) * self._index_dtype.itemsize // 16) * 16

    def _packed_size_bytes(self, count: int, num_value_rows: int) -> int:
        return (
            self._values_offset_bytes(count)
            + num_value_rows * self._param_entry.sparse_row_length * self._average_values.itemsize
        )


def view_encoded_sparse_gradient(
    gradient_slot: SlotGradient, param: int, entry: ParameterEntry
) -> EncodedSparseGradient:
    return EncodedSparseGradient.from_buffers(
        gradient_slot.sparse_indices[param],
        gradient_slot.gradient[entry.vector_name][entry.offset :][: entry.numel],
        entry.sparse_row_length,
    )


def read_sparse_gradient(gradient_slot: SlotGradient, param: int, entry: ParameterEntry) -> SparseGradient:
    return view_encoded_sparse_gradient(gradient_slot, param, entry).decoded


def write_sparse_gradient(
    gradient: SparseGradient, gradient_slot: SlotGradient, param: int, entry: ParameterEntry
) -> None:
    sparse_gradients.write_rows_to_buffers(
        gradient_slot.sparse_indices[param],
        gradient_slot.gradient[entry.vector_name][entry.offset :][: entry.numel],
        gradient,
    )


def average_sparse_gradients(
    sources: Sequence[SparseGradient], coefs: Sequence[float], entry: ParameterEntry
) -> SparseGradient:
    dtype = vector_dtype(entry.vector_name)
    averaged = sparse_gradients.weighted_sum(sources, coefs, ACCUMULATION_DTYPES.get(dtype, dtype))
    return (
        averaged
        if len(averaged.indices) <= entry.num_sparse_rows
        else sparse_gradients.coalesce_rows(averaged.indices, averaged.expanded_values)
    )
