"""The shared memory of one optimizer: parameters, optimizer state, and a *slot* for each worker's gradient.

With ``--pace sync``, all workers take the same numbered steps. In asynchronous training (quorum, bounded, async), each
step is an entry in a log. The parameters are then divided into fixed shards, each of which applies the entries in
order.

    words   the progress of each worker and server
    undo    the old values while a step changes parameters, to undo the step if the process dies (undo_buffer.py)
    log     the log of asynchronous steps (protocol/update_log.py)
    gain    with ``--scale-lr``: the sketches of the workers' last updates, and their moving sums (lr_scaler.py)
    state   the optimizer's state (core/params/optimizer_state.py)
    params  all parameters, as flat vectors
    stamps  for embedding tables with sparse gradients: the last step, and the script's last edit, that changed each row
    slots   for each worker: its gradient and, in asynchronous training, its copy of the parameters (worker_slot.py)
    batches with ``--batches-per-step``, a slot for the gradient of each batch of a step
    edits   for each worker: parameters that the script itself has changed since the last step

Tables with sparse gradients are not copied, since they are large. In asynchronous training, workers read such a table
while other workers' steps write to it (Hogwild, Recht et al. 2011).

A worker writes its gradient to its slot, then announces the gradient in ``pushed`` or in the log. Only then may other
processes read the slot. The worker reuses the slot only after the step has updated all parameters.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from paceline.core.memory.atomics import atomic_view
from paceline.core.memory.journal import UndoJournal
from paceline.core.memory.optimizer_layout import RENDEZVOUS_WORDS, OptimizerMemoryLayout, OptimizerSpec
from paceline.core.memory.worker_slot import GradientSlot, WorkerSlot, tensor_view, vector_views
from paceline.core.params.optimizer_state import SharedOptimizerState
from paceline.core.params.undo_buffer import HEADER_WORDS, UndoBuffer
from paceline.protocol import batch_claims, update_log
from paceline.protocol.sync_steps import NEVER_STEP
from paceline.system import futex, offloading, segment
from paceline.system.segment import PAGE_BYTES, MappedMemory, mapped_address

_WORD_BYTES = 8
_COUNT_BITS = 16


def size_bytes(spec: OptimizerSpec) -> int:
    return max(OptimizerMemoryLayout(spec).total_bytes, PAGE_BYTES)


def parameter_byte_range(spec: OptimizerSpec) -> tuple[int, int]:
    """Returns the byte range [start, stop) of the parameters in an optimizer's shared memory."""
    start = OptimizerMemoryLayout(spec).params_offset
    return start, start + spec.param_layout.vector_byte_offsets()[""]


def lazily_reserved_regions(spec: OptimizerSpec) -> tuple[tuple[int, int, int], ...]:
    """Returns the ranges of this shared memory that are not fully reserved when it is created
    (``segment.PerWorkerRegions``)."""
    layout = OptimizerMemoryLayout(spec)
    slots = (layout.slots_offset, layout.slot_bytes, spec.max_workers)
    edits = (layout.param_edits_offset, layout.total_bytes - layout.param_edits_offset, 0)
    undo = (layout.undo_offset, layout.undo_bytes_per_updater, spec.max_workers)
    if spec.process_group_backend:  # gradients stay on the devices, so no memory is reserved for them
        return (
            (layout.undo_offset, layout.params_offset - layout.undo_offset, 0),
            (layout.slots_offset, layout.total_bytes - layout.slots_offset, 0),
        )
    if spec.needs_unsharded_step:  # one process updates all parameters, so the others need no undo memory
        undo = (
            layout.undo_offset + layout.undo_bytes_per_updater,
            (spec.num_updating_processes - 1) * layout.undo_bytes_per_updater,
            0,
        )
        return (slots, edits, undo)
    return (slots, edits) if spec.num_async_shards or spec.max_servers else (slots, edits, undo)


class OptimizerMemory:
    """The shared memory of one optimizer, mapped into this process. The layout depends only on ``spec``."""

    def __init__(self, memory: MappedMemory, spec: OptimizerSpec) -> None:
        layout = OptimizerMemoryLayout(spec)
        assert len(memory) >= layout.total_bytes, "the segment is smaller than its spec"
        self._memory = memory
        self._layout = layout
        self._may_pin = not spec.process_group_backend  # with process groups, the worker's slot is not used
        self._unpin: Callable[[], object] = lambda: None
        raw = memoryview(memory)[: layout.update_log_offset].cast("Q")
        words = atomic_view(raw)
        offset = offloading.FORWARDING_WORDS

        def next_array(count: int = spec.max_workers) -> memoryview[int]:
            nonlocal offset
            offset += count
            return words[offset - count : offset]

        self.last_pushed_step = next_array()  # for each worker, the last step whose gradient it has fully written
        # The last step that each worker or server has applied.
        self.last_applied_step = next_array(spec.max_workers + spec.max_servers)
        # Number of the last gradient norm that each worker has requested (``sync_steps.NORM_IDS_PER_STEP``).
        self.last_norm_request = next_array()
        # For each worker: the last gradient norm request for which it has computed its shard's part of the norm.
        self.last_norm_response = next_array()
        self._checkpoint_load_count_offset = offset
        # Number of checkpoints loaded into this memory.
        self.num_checkpoint_loads: update_log.SharedInts = next_array(1)
        # For each worker, the first step or log entry that its current process takes part in.
        self.first_step = next_array()
        # How many times each worker had died when its current process mapped this memory.
        self.attached_incarnation = next_array()
        self.last_server_group = next_array(1)  # number of servers that applied the last step
        # How many buckets of each worker's next gradient are in shared memory already.
        self.ready_bucket_counts = next_array()
        # Used if a host's workers send one averaged gradient (protocol/hosts/host_aggregation_rules.py). For each
        # worker, ``ready_for_aggregation`` says whether its gradient is ready to be averaged, and
        # ``host_param_version`` which parameter version was sent to its host.
        self.ready_for_aggregation = next_array()
        self.host_param_version = next_array()
        # ID of the last request for the remote servers' values, followed by the last ID that each server has answered.
        self.remote_fetch_ids = next_array(1 + spec.max_servers)
        # State of each worker's last all-reduce on its device: ``AllReduceAttempt.encode_stage``.
        self.all_reduce_status = next_array()
        # Status of each worker's all-reduce during backward (protocol/overlap_rules.py).
        self.overlap_status = next_array()
        # For each worker: the step of the parameters on its device or in its host's replica, plus 1; 0 if it has none.
        self.replica_versions = next_array()
        # Three values: the number of failed all-reduces; 1 + the step of the parameters in shared memory; 1 + the step
        # whose parameters a worker waits for.
        self.device_sync_counters = next_array(3)
        # Used when the hosts form a new all-reduce group (protocol/hosts/regrouping_rules.py). For each worker: its
        # offer to join a group; the generation of its group; the last generation that it has connected to.
        self.group_offers = next_array()
        self.group_generations = next_array()
        self.joined_group_generations = next_array()
        # The last step after which a proxy decided whether to form a new all-reduce group.
        self.last_group_decision = next_array(1)
        self.group_codec = next_array(1)  # ``RunState.requested_codec`` when the last group was formed
        self.is_group_balanced = next_array(1)  # ``RunState.is_balance_requested`` at that time
        # At ``--pace overlap``: each worker's local steps towards the next step; the step with which each wants to end
        # its period early; and how many buckets of the next step this host has averaged with the other hosts.
        self._period_step_counts = next_array()
        self.flushing_step = next_array()
        # The last step whose average may go to the worker's host compressed. All then apply it as it is decoded there.
        self.compressed_steps = next_array()
        self._early_average_count = next_array(1)
        self._rendezvous_words = raw[offset : offset + spec.max_workers * RENDEZVOUS_WORDS]
        entries = atomic_view(memoryview(memory)[layout.update_log_offset : layout.optimizer_state_offset].cast("Q"))
        self.update_log = update_log.UpdateLog(entries[: layout.num_update_log_words], spec.max_workers)
        self._update_log_word_offset = layout.update_log_offset // _WORD_BYTES
        # For each shard of the parameters: the last log entry that was applied to it.
        self.last_applied_entry = entries[
            layout.num_update_log_words : layout.num_update_log_words + spec.num_async_shards
        ]
        clocks = layout.num_update_log_words + spec.num_async_shards
        # Number of steps that each worker has finished.
        self.worker_clocks = entries[clocks : clocks + spec.max_workers]
        self.params = vector_views(memory, layout.params_offset, spec.param_layout.vector_sizes)
        self.row_versions = {
            param: tensor_view(memory, torch.int64, start, spec.param_layout.entries[param].num_sparse_rows)
            for param, start in layout.row_version_offsets.items()
        }
        self.state = SharedOptimizerState(
            spec.param_layout,
            layout.state_layout,
            lambda dtype, offset, count: tensor_view(memory, dtype, layout.optimizer_state_offset + offset, count),
        )
        self.undo_buffers = [
            UndoBuffer(
                raw[
                    layout.undo_headers_word_offset + updater * HEADER_WORDS : layout.undo_headers_word_offset
                    + (updater + 1) * HEADER_WORDS
                ],
                tensor_view(
                    memory,
                    torch.uint8,
                    layout.undo_offset + updater * layout.undo_bytes_per_updater,
                    layout.undo_bytes_per_updater,
                ),
            )
            for updater in range(spec.num_updating_processes)
        ]
        self.worker_slots = [WorkerSlot(memory, worker, layout, spec) for worker in range(spec.max_workers)]
        self.batch_slots = [
            GradientSlot(memory, spec.max_workers + batch, layout, spec) for batch in range(spec.batches_per_step)
        ]
        self.batch_claims = batch_claims.BatchClaims(words[layout.batch_claims_word_offset :], spec.max_workers)

    # --- what workers have sent with their last gradients ---

    def data_position(self, worker: int, max_step: int = NEVER_STEP) -> tuple[int, int]:
        """Returns the worker's data position (epoch ID, batches read) at its last gradient, ignoring steps after
        ``max_step``."""
        return self.worker_slots[worker].data_position(min(self.last_pushed_step[worker], max_step))

    def worker_losses(self, workers: Sequence[int]) -> list[tuple[float, float, int]]:
        """Returns (sum of loss x samples, samples, local steps) for each of these workers."""
        return [
            (
                *self.worker_slots[w].loss_and_samples(self.last_pushed_step[w]),
                self.worker_slots[w].num_local_steps(self.last_pushed_step[w]),
            )
            for w in workers
        ]

    def requested_action(self, workers: Sequence[int]) -> int:
        """Returns the highest-priority action (continue, save a checkpoint, or stop) that these workers have requested
        with their gradients."""
        return max(self.worker_slots[w].action_after_step(self.last_pushed_step[w]) for w in workers)

    @staticmethod
    def create_private(spec: OptimizerSpec) -> OptimizerMemory:
        """Returns an optimizer's memory with the usual layout, but not shared with any process. Raises OSError."""
        return OptimizerMemory(segment.allocate_private(size_bytes(spec)), spec)

    @property
    def lr_scaling(self) -> Any:
        """A NumPy record that is a view of this memory."""
        return np.ndarray((), self._layout.lr_scaling_dtype, self._memory, self._layout.lr_scaling_offset)

    def last_row_edits(self, param: int, num_rows: int) -> torch.Tensor:
        """Returns three words for each row of a table, as a view: the ID of the script's last edit, a bit for each edit
        since the step before it, and the row's checksum after it (``table_edits.py``)."""
        return tensor_view(self._memory, torch.int64, self._layout.row_edit_offsets[param], 3 * num_rows).view(3, -1)

    def parameter_bytes(self) -> memoryview[int]:
        return memoryview(self._memory)[self._layout.params_offset :]

    def optimizer_state_byte_view(self) -> torch.Tensor:
        """Returns the optimizer's state as raw bytes, a view of the shared memory."""
        return tensor_view(
            self._memory, torch.uint8, self._layout.optimizer_state_offset, self._layout.state_layout.size_bytes
        )

    def write_rendezvous_bytes(self, worker: int, data: bytes) -> None:
        """Stores the worker's rendezvous data. Call this and ``read_rendezvous_bytes`` under the run's lock."""
        words = self._rendezvous_words[worker * RENDEZVOUS_WORDS :][:RENDEZVOUS_WORDS]
        words[0] = 0
        words[1:].cast("B")[: len(data)] = data
        words[0] = len(data)

    def read_rendezvous_bytes(self, worker: int) -> bytes:
        words = self._rendezvous_words[worker * RENDEZVOUS_WORDS :][:RENDEZVOUS_WORDS]
        return bytes(words[1:].cast("B")[: words[0]])

    def publish_ready_buckets(self, worker: int, step: int, count: int) -> None:
        """Announces that the first ``count`` buckets of the worker's gradient for step ``step`` are written."""
        self.write_word_and_wake(self.ready_bucket_counts, worker, step << _COUNT_BITS | count)

    def num_ready_buckets(self, worker: int, step: int) -> int:
        """Returns how many buckets of its gradient for step ``step`` the worker has announced as written."""
        return _count_in_step(self.ready_bucket_counts[worker], step)

    def publish_period_steps(self, worker: int, step: int, count: int) -> None:
        self._period_step_counts[worker] = step << _COUNT_BITS | count

    def num_period_steps(self, worker: int, step: int) -> int:
        return _count_in_step(self._period_step_counts[worker], step)

    def publish_early_averages(self, step: int, num_buckets: int) -> None:
        self.write_word_and_wake(self._early_average_count, 0, step << _COUNT_BITS | num_buckets)

    def wait_for_early_averages(self, step: int, num_buckets: int, timeout_s: float) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while _count_in_step(word := self._early_average_count[0], step) < num_buckets:
            if (remaining_s := deadline_s - time.monotonic()) <= 0:
                return False
            self.wait_for_word_change(self._early_average_count, 0, word, remaining_s)
        return True

    def wait_for_word_change(self, words: memoryview[int], index: int, old_value: int, timeout_s: float) -> None:
        """Sleeps until ``words[index]`` differs from ``old_value``, or until the timeout. May return early."""
        futex.wait(mapped_address(words) + index * _WORD_BYTES, old_value & 0xFFFFFFFF, timeout_s)

    def write_word_and_wake(self, words: memoryview[int], index: int, value: int) -> None:
        words[index] = value
        self.wake_word_waiters(words, index)

    def wake_word_waiters(self, words: memoryview[int], index: int) -> None:
        futex.wake(mapped_address(words) + index * _WORD_BYTES)

    def attach_journal(self, journal: UndoJournal, segment: int) -> None:
        """Lets ``journal`` undo a dead process's changes to ``log``. ``segment``: this memory's ID in the journal."""
        journal.register_segment(segment, memoryview(self._memory).cast("Q"))
        self.num_checkpoint_loads = journal.journaled_view(
            segment, self._checkpoint_load_count_offset, self._checkpoint_load_count_offset + 1
        )
        size = len(self.update_log.words)
        if size:
            journaled = journal.journaled_view(
                segment, self._update_log_word_offset, self._update_log_word_offset + size
            )
            self.update_log = update_log.UpdateLog(self.update_log.words, len(self.worker_slots), journaled)

    def pin_memory(self, rank: int, device: torch.device) -> None:
        """Pins the parameters and the worker's own slot, for faster and asynchronous copies to and from the GPU.

        Does nothing if the system does not allow pinning.
        """
        if not self._may_pin:
            return
        self._may_pin = False
        layout = self._layout
        start = mapped_address(self._memory)
        slot_offset = layout.slots_offset + rank * layout.slot_bytes
        pinned: list[int] = []
        with torch.cuda.device(device):  # otherwise every worker creates a context on GPU 0
            for first, stop in (
                (layout.params_offset, layout.slots_offset),
                (slot_offset, slot_offset + layout.slot_bytes),
            ):
                try:
                    if stop > first:
                        torch.cuda.check_error(torch.cuda.cudart().cudaHostRegister(start + first, stop - first, 0))
                        pinned.append(start + first)
                except RuntimeError:
                    _clear_cuda_error(device)
        # Unpin at the end. Otherwise CUDA would use the old pages if other memory is mapped at these addresses later.
        unpin = weakref.finalize(self, _unpin, pinned, device)
        unpin.atexit = False
        self._unpin = unpin

    def offload(self) -> None:
        """Moves this shared memory to the disk, if this process has its descriptor. Raises OSError."""
        self._unpin()
        for fd in offloading.find_descriptors(self._memory)[:1]:
            offloading.offload_segment(self._memory, fd)

    def follow_offload(self) -> None:
        """Maps the file to which another process has moved this memory, if one has. Raises OSError."""
        self._unpin()
        offloading.follow_segment(self._memory)


def _unpin(starts: Sequence[int], device: torch.device) -> None:
    with torch.cuda.device(device):
        for start in starts:
            try:
                torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(start))
            except RuntimeError:
                _clear_cuda_error(device)


def _clear_cuda_error(device: torch.device) -> None:
    """Clears CUDA's last error, so that the next kernel launch does not report it."""
    with suppress(RuntimeError):
        torch.zeros(1, device=device)


def _count_in_step(word: int, step: int) -> int:
    return word & (1 << _COUNT_BITS) - 1 if word >> _COUNT_BITS == step else 0
