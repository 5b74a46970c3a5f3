"""The shared memory of one optimizer: parameters, optimizer state, and a *slot* for each worker's gradient.

With ``--pace sync``, all workers take the same numbered steps. In asynchronous training (quorum, bounded, async), each
step is an entry in a log. The parameters are then divided into fixed parts, each of which applies the entries in order.

    words   the progress of each worker and server
    undo    the old values while a step changes parameters, to undo the step if the process dies (core/params/undo.py)
    log     the log of asynchronous steps (protocol/update_log.py)
    state   the optimizer's state (core/params/state.py)
    params  all parameters, as flat vectors
    stamps  for embedding tables with sparse gradients: the last step that changed each row
    slots   for each worker: its gradient and, in asynchronous training, its copy of the parameters (worker_slot.py)
    batches with ``--batches-per-step``, a slot for the gradient of each batch of a step
    edits   for each worker: parameters that the script itself has changed since the last step

Tables with sparse gradients are not copied, since they are large. In asynchronous training, workers read such a table
while other workers' steps write to it (Hogwild, Recht et al. 2011).

A worker writes its gradient to its slot, then announces the gradient in ``pushed`` or in the log. Only then may other
processes read the slot. The worker writes to the slot again when the step has updated all parameters.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import suppress

import torch

from paceline.core.memory.atomics import ordered
from paceline.core.memory.journal import Journal
from paceline.core.memory.optimizer_layout import Layout, OptimizerSpec
from paceline.core.memory.worker_slot import GradientSlot, Slot, carve_vectors, tensor_view
from paceline.core.params.state import State
from paceline.core.params.undo import HEADER_WORDS, Undo
from paceline.protocol import batch_claims, update_log
from paceline.protocol.sync_steps import NEVER
from paceline.system import futex, segment
from paceline.system.segment import PAGE, Memory, address

_WORD = 8
_COUNT_BITS = 16


def size_bytes(spec: OptimizerSpec) -> int:
    return max(Layout(spec).end, PAGE)


def span_of_parameters(spec: OptimizerSpec) -> tuple[int, int]:
    """Returns the byte range [start, stop) of the parameters in an optimizer's shared memory."""
    start = Layout(spec).params
    return start, start + spec.table.offsets_bytes()[""]


def by_place(spec: OptimizerSpec) -> tuple[tuple[int, int, int], ...]:
    """Returns the ranges of this shared memory that are not fully reserved when it is created (``segment.Stripes``)."""
    layout = Layout(spec)
    slots = (layout.slots, layout.slot_bytes, spec.workers)
    edits = (layout.edits, layout.end - layout.edits, 0)
    undo = (layout.undo, layout.undo_bytes, spec.workers)
    if spec.groups:  # gradients stay on the devices, so no memory is reserved for them
        return ((layout.undo, layout.params - layout.undo, 0), (layout.slots, layout.end - layout.slots, 0))
    if spec.together:  # one process updates all parameters, so the others need no undo memory
        undo = (layout.undo + layout.undo_bytes, (spec.runtimes - 1) * layout.undo_bytes, 0)
        return (slots, edits, undo)
    return (slots, edits) if spec.parts or spec.servers else (slots, edits, undo)


class OptimizerMemory:
    """The shared memory of one optimizer, mapped into this process. The layout depends only on ``spec``."""

    def __init__(self, memory: Memory, spec: OptimizerSpec) -> None:
        layout = Layout(spec)
        assert len(memory) >= layout.end, "the segment is smaller than its spec"
        self._memory, self._layout = memory, layout
        self._may_pin = not spec.groups  # with process groups, the worker's slot is not used
        raw = memoryview(memory)[: layout.log].cast("Q")
        words, place = ordered(raw), 0

        def column(count: int = spec.workers) -> memoryview[int]:
            nonlocal place
            place += count
            return words[place - count : place]

        self.pushed = column()  # each worker's last step for which its gradient is complete
        self.stepped = column(spec.workers + spec.servers)  # the last step that each worker or server has applied
        self.asked = column()  # number of the last gradient norm that each worker has requested (``sync_steps.NORMS``)
        # for each worker, the last gradient norm request for which it has computed its shard's partial norm
        self.answered = column()
        self._loads_at = place
        self.loads: update_log.Words = column(1)  # number of checkpoints loaded into this memory
        self.since = column()  # the first step or log entry that includes each worker's current process
        self.attached = column()  # how many times each worker had died when its current process mapped this memory
        self.server_group = column(1)  # number of servers that applied the last step
        self.ready = column()  # how many buckets of each worker's next gradient are in shared memory already
        # Used if a host's workers send one averaged gradient (protocol/hosts/host_aggregation_rules.py). For each
        # worker, ``offered`` says whether its gradient is ready to be averaged, and ``brought`` which parameter version
        # was sent to its host.
        self.offered = column()
        self.brought = column()
        # ID of the last request for the remote servers' values, then for each server the last ID that it has answered.
        self.fetched = column(1 + spec.servers)
        self.stages = column()  # state of each worker's last all-reduce on its device: ``Attempt.word``
        self.early = column()  # status of each worker's all-reduce during backward (protocol/overlap_rules.py)
        # For each worker: 1 + the step whose parameters it holds on its device or in its host's replica; 0 if it holds
        # none.
        self.held = column()
        # Three values: the number of failed all-reduces; 1 + the step of the parameters in shared memory; 1 + the step
        # whose parameters a worker waits for.
        self.versions = column(3)
        entries = ordered(memoryview(memory)[layout.log : layout.state].cast("Q"))
        self.log = update_log.Log(entries[: layout.log_words], spec.workers)
        self._log_at = layout.log // _WORD
        # For each part of the parameters: the last log entry that was applied to this part.
        self.applied = entries[layout.log_words : layout.log_words + spec.parts]
        clocks = layout.log_words + spec.parts
        self.clocks = entries[clocks : clocks + spec.workers]  # number of steps that each worker has finished
        self.params = carve_vectors(memory, layout.params, spec.table.sizes)
        self.stamps = {
            param: tensor_view(memory, torch.int64, start, spec.table.entries[param].rows)
            for param, start in layout.stamps.items()
        }
        self.state = State(
            spec.table,
            layout.plan,
            lambda dtype, offset, count: tensor_view(memory, dtype, layout.state + offset, count),
        )
        self.undo = [
            Undo(
                raw[layout.headers + runtime * HEADER_WORDS : layout.headers + (runtime + 1) * HEADER_WORDS],
                tensor_view(memory, torch.uint8, layout.undo + runtime * layout.undo_bytes, layout.undo_bytes),
            )
            for runtime in range(spec.runtimes)
        ]
        self.slots = [Slot(memory, worker, layout, spec) for worker in range(spec.workers)]
        self.batch_slots = [GradientSlot(memory, spec.workers + batch, layout, spec) for batch in range(spec.batches)]
        self.claims = batch_claims.BatchClaims(words[layout.claims :], spec.workers)

    # --- what workers have sent with their last gradients ---

    def data_position(self, worker: int, last: int = NEVER) -> tuple[int, int]:
        """Returns the worker's position in its data, (ID of the epoch, batches read), at the step of its last gradient,
        but no later than step ``last``."""
        return self.slots[worker].place(min(self.pushed[worker], last))

    def losses(self, workers: Sequence[int]) -> list[tuple[float, float, int]]:
        """Returns (sum of loss x samples, samples, local steps) for each of these workers."""
        return [(*self.slots[w].loss(self.pushed[w]), self.slots[w].steps(self.pushed[w])) for w in workers]

    def requests(self, workers: Sequence[int]) -> int:
        """Each worker's gradient carries a request: continue, save a checkpoint, or stop. Returns the one with the
        highest priority among these workers."""
        return max(self.slots[w].then(self.pushed[w]) for w in workers)

    @staticmethod
    def private(spec: OptimizerSpec) -> OptimizerMemory:
        """Returns an optimizer's memory with the usual layout, but not shared with any process. Raises OSError."""
        return OptimizerMemory(segment.own(size_bytes(spec)), spec)

    def parameter_bytes(self) -> memoryview[int]:
        return memoryview(self._memory)[self._layout.params :]

    def state_bytes(self) -> torch.Tensor:
        """Returns the optimizer's state as raw bytes, a view of the shared memory."""
        return tensor_view(self._memory, torch.uint8, self._layout.state, self._layout.plan.size_bytes)

    def tell_ready(self, worker: int, number: int, count: int) -> None:
        """Announces that the first ``count`` buckets of the worker's gradient for step ``number`` are written."""
        self.tell_word(self.ready, worker, number << _COUNT_BITS | count)

    def count_ready(self, worker: int, number: int) -> int:
        """Returns how many buckets of its gradient for step ``number`` the worker has announced as written."""
        word = self.ready[worker]
        return word & (1 << _COUNT_BITS) - 1 if word >> _COUNT_BITS == number else 0

    def await_word(self, words: memoryview[int], place: int, seen: int, timeout_s: float) -> None:
        """Sleeps until ``words[place]`` differs from ``seen``, or until the timeout. May return early."""
        futex.wait(address(words) + place * _WORD, seen & 0xFFFFFFFF, timeout_s)

    def tell_word(self, words: memoryview[int], place: int, value: int) -> None:
        words[place] = value
        self.wake_word(words, place)

    def wake_word(self, words: memoryview[int], place: int) -> None:
        futex.wake(address(words) + place * _WORD)

    def keep_journal(self, journal: Journal, segment: int) -> None:
        """Lets ``journal`` undo a dead process's changes to ``log``. ``segment``: this memory's ID in the journal."""
        journal.map(segment, memoryview(self._memory).cast("Q"))
        self.loads = journal.watch(segment, self._loads_at, self._loads_at + 1)
        size = len(self.log.words)
        if size:
            kept = journal.watch(segment, self._log_at, self._log_at + size)
            self.log = update_log.Log(self.log.words, len(self.slots), kept)

    def pin(self, rank: int, device: torch.device) -> None:
        """Pins the parameters and the worker's own slot, for faster and asynchronous copies to and from the GPU.

        Does nothing if the system does not allow that.
        """
        if not self._may_pin:
            return
        self._may_pin = False
        layout, start = self._layout, address(self._memory)
        own = layout.slots + rank * layout.slot_bytes
        pinned: list[int] = []
        with torch.cuda.device(device):  # otherwise every worker creates a context on GPU 0
            for first, stop in ((layout.params, layout.slots), (own, own + layout.slot_bytes)):
                try:
                    if stop > first:
                        torch.cuda.check_error(torch.cuda.cudart().cudaHostRegister(start + first, stop - first, 0))
                        pinned.append(start + first)
                except RuntimeError:
                    _clear_error(device)
        # Unpin at the end. Otherwise CUDA would use the old pages if other memory is mapped at these addresses later.
        weakref.finalize(self, _unpin, pinned, device).atexit = False


def _unpin(starts: Sequence[int], device: torch.device) -> None:
    with torch.cuda.device(device):
        for start in starts:
            try:
                torch.cuda.check_error(torch.cuda.cudart().cudaHostUnregister(start))
            except RuntimeError:
                _clear_error(device)


def _clear_error(device: torch.device) -> None:
    """Clears CUDA's last error, which the next kernel would report."""
    with suppress(RuntimeError):
        torch.zeros(1, device=device)
