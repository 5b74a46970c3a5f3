"""Implements the collective calls that allocate shared memory and broadcast worker 0's values.

All workers must make these calls in the same order.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import msgspec
import torch

from paceline.core.checkpoint.snapshot import ResumeState
from paceline.core.exchange.async_synchronizer import Close
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.spec import compare
from paceline.core.memory.channel import Closed
from paceline.core.memory.optimizer_memory import OptimizerMemory, by_place, size_bytes
from paceline.core.memory.run_state import COLLECTIVES, Aborted
from paceline.core.memory.worker_slot import carve_vectors
from paceline.core.params.flat_layout import FlatLayout, checksum, differences, tabulate
from paceline.core.process.context import Context
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.sync_steps import LEFT, Waiting
from paceline.system import segment
from paceline.system.segment import page_up

# A callback that copies a remote worker's values to this host. It is called only if they must be broadcast.
Fetch: TypeAlias = Callable[[], None]


class _Start(msgspec.Struct):
    table: FlatLayout
    checksums: list[int]  # one for each tensor


class Collectives:
    """Makes one worker's collective calls: barriers, broadcasts and allocations of shared memory.

    ``before_call`` runs before each call. ``script_waits_in`` returns a text such as ``run.sum at train.py:41``, for
    messages about where the script waits.
    """

    def __init__(
        self, context: Context, *, before_call: Callable[[], None], script_waits_in: Callable[[], str]
    ) -> None:
        self._run_state, self._channel, self._rank, self._lock = (
            context.run_state,
            context.channel,
            context.rank,
            context.lock,
        )
        self.number = 0
        self._before_call, self._script_waits_in = before_call, script_waits_in
        self.keeps = False  # True: ``open`` leaves the shared memory's file descriptor open, in ``self.kept``
        self.kept = -1
        # False in a restarted worker until it joins the run.
        self.takes_part = not context.run_state.deaths[context.rank]

    def ask(
        self,
        kind: str,
        spec: bytes,
        size: int,
        what: str,
        by_place: tuple[tuple[int, int, int], ...] = (),
        *,
        keeps: bool = False,
    ) -> tuple[Any, bytes]:
        """Allocates memory that all workers share. Returns it and the ``spec`` bytes that worker 0 has passed.

        Blocks until all workers have called this. ``by_place`` lists the per-worker arrays in the memory, each as
        (start, bytes per worker, workers). If ``keeps`` is True, the memory's file descriptor stays open.
        """
        self._before_call()
        self.number += 1
        done = self._run_state.passes(COLLECTIVES)
        done[self._rank] = max(done[self._rank], self.number)
        self._channel.send(messages.Wrap(self.number, kind, spec, size, what, by_place, self._script_waits_in()))
        # Mark this worker as waiting, so that other workers' steps do not wait for it. A restarted worker that has not
        # joined the run yet takes no part in steps, and needs no mark.
        if self.takes_part:
            with self._lock:
                self._run_state.roll.enter_barrier(self._rank, COLLECTIVES + 1)
        message, descriptor = self._receive(self.number)
        if self.takes_part:
            with self._lock:
                self._run_state.roll.unpark(self._rank)
        memory = segment.attach(descriptor)
        if keeps:
            self.kept = descriptor
        else:
            os.close(descriptor)
        return memory, message.spec

    def ask_for_sums(self, size: int, by_place: tuple[tuple[int, int, int], ...]) -> Any:
        """Returns the shared memory of ``run.sum``. Does not wait for other workers."""
        self._channel.send(messages.Wrap(messages.SUMS, "sums", b"", size, "sums", by_place))
        _, descriptor = self._receive(messages.SUMS)
        memory = segment.attach(descriptor)
        os.close(descriptor)
        return memory

    def _receive(self, number: int) -> tuple[messages.Memory, int]:
        while True:
            try:
                with self._run_state.waiting():
                    message, descriptors = self._channel.receive()
            except Closed:
                raise Aborted("the launcher is gone") from None
            if isinstance(message, messages.Memory):
                assert message.number == number, f"memory {message.number} came where {number} was asked for"
                return message, descriptors[0]
            if not isinstance(message, messages.Kept):
                raise Aborted("the run was stopped while workers shared a model")
            for descriptor in descriptors:  # this message was meant for a dead worker with the same rank
                os.close(descriptor)

    def barrier(self) -> None:
        self.ask("barrier", b"", 1, "a barrier")

    def count(self, name: str) -> int:
        """Returns the number of distinct non-empty ``name`` values over all workers. Blocks until all call it."""
        size = hashlib.sha256().digest_size
        own = hashlib.sha256(name.encode()).digest() if name else bytes(size)
        memory, _ = self.ask("names", b"", self._run_state.workers * size, "names to count")
        names = memoryview(memory)[: self._run_state.workers * size]
        start = self._rank * size
        if not any(names[start : start + size]):  # a replacement worker keeps the name that its predecessor has stored
            names[start : start + size] = own
        self.barrier()
        return len({bytes(names[i : i + size]) for i in range(0, len(names), size)} - {bytes(size)})

    def copy_from_first(
        self,
        tensors: Sequence[tuple[str, torch.Tensor]],
        checksums: list[int] | None = None,
        fetch: Fetch | None = None,
    ) -> list[int]:
        """Broadcasts worker 0's values into these tensors, in place. Blocks until all workers have called it.

        Usually all workers have the same values already, perhaps a frozen model of gigabytes. So they compare checksums
        first, and copy only tensors that differ on some worker. Returns the indices of the copied tensors.

        For a worker on another host, pass the ``checksums`` of its values; ``tensors`` are then just buffers, which
        ``fetch`` fills.
        """
        table = tabulate((name, 0, tensor) for name, tensor in tensors)
        mine = _Start(table, [checksum(tensor) for _, tensor in tensors] if checksums is None else checksums)
        marks_bytes = page_up(len(tensors))
        size = marks_bytes + max(table.offsets_bytes()[""], 1)
        # This range of shared memory takes no RAM until tensors are copied to it.
        unused = (marks_bytes, size - marks_bytes, 0)
        memory, data = self.ask("copy", msgspec.msgpack.encode(mine), size, f"{len(tensors)} tensors", (unused,))
        first = msgspec.msgpack.decode(data, type=_Start)
        if first.table != table:
            told = differences(table, first.table, f"worker {self._rank}", "worker 0")
            raise ConfigError(
                f"workers have built different models: {told}",
                why="all workers train one model, so each must build the same layers",
                fix="do not let the model depend on run.rank, the host name or random numbers",
            )
        marks = memoryview(memory)[: len(tensors)]
        differs = [own != other for own, other in zip(mine.checksums, first.checksums, strict=True)]
        for place, is_other in enumerate(differs if self.takes_part else ()):
            if is_other:
                marks[place] = 1
        self.barrier()  # wait until all workers have marked the tensors that they need
        wanted = [place for place in range(len(tensors)) if marks[place]]
        if any(is_other and not marks[place] for place, is_other in enumerate(differs)):
            raise ConfigError(
                f"worker {self._rank} joined the run later and built a model with other values than the other workers",
                fix="call torch.manual_seed(0) before building the model, or load its values from a file",
            )
        if wanted:
            vectors = carve_vectors(memory, marks_bytes, table.sizes)
            self._copy_wanted(
                [(table.view(table.entries[i], vectors[table.entries[i].vector]), tensors[i][1]) for i in wanted], fetch
            )
        return wanted

    def _copy_wanted(self, pairs: Sequence[tuple[torch.Tensor, torch.Tensor]], fetch: Fetch | None) -> None:
        """Copies worker 0's values to all workers. ``pairs``: (view of shared memory, this worker's tensor)."""
        with torch.no_grad():
            if not self._is_filled():
                if fetch is not None:
                    fetch()
                for shared, own in pairs:
                    shared.copy_(own)
                self._publish()
            for shared, own in pairs:
                own.copy_(shared)

    def open(
        self,
        dist_optimizer: DistOptimizer,
        account: Close,
        attached: Callable[[], None],
        checkpoint: Callable[[], ResumeState | None] = lambda: None,
        index: int = 0,
        before: DistOptimizer | None = None,
        *,
        fetch: Fetch | None = None,
    ) -> None:
        """Maps the shared memory of optimizer ``index``; the first worker fills it. Raises ConfigError, HostError.

        ``account``: called for each asynchronous step. ``attached``: called once the memory is mapped. ``before``: the
        wrapped optimizer that this one replaces. ``fetch``: copies a remote worker's values to this host.
        """
        spec = dist_optimizer.spec
        what = f"{type(dist_optimizer.optimizer).__name__} over {spec.table.numel} parameters"
        what += (
            f" by {spec.groups}"
            if spec.groups
            else f" ({dist_optimizer.way.reason})"
            if dist_optimizer.way.reason
            else ""
        )
        data, size, places = msgspec.msgpack.encode(spec), size_bytes(spec), by_place(spec)
        memory, first = self.ask("exchange", data, size, what, places, keeps=True)
        try:
            compare(spec, first, self._rank, is_restarted=not self.takes_part)
            dist_optimizer.attach(OptimizerMemory(memory, spec), self.number, account)
            attached()  # from now on, this worker may have to finish a dead worker's update in this memory
            if not self._is_filled():
                segment.enlarge(memory, segment.in_use(size, places, self._run_state.width))
                if fetch is not None:
                    fetch()
                resumed = checkpoint()
                if resumed is not None:
                    resumed.fill(index, dist_optimizer)
                elif before is not None and before.step_synchronizer is None:
                    before.refresh()  # other workers may have stepped since this worker has last copied the parameters
                dist_optimizer.publish()
                numbers = None if before is None else before.counters()
                if resumed is not None:
                    numbers = resumed.state["exchanges"][index]
                if numbers is not None:
                    dist_optimizer.load_counters(numbers)
                self._publish()
            dist_optimizer.pull_initial_parameters(self.kept)
        finally:
            if not self.keeps:
                os.close(self.kept)

    def _is_filled(self) -> bool:
        """Waits until this call's shared memory has its initial values. Returns False if this worker must write the
        values: it is the first worker that is still in the run."""
        run_state, number = self._run_state, self.number

        def ask() -> bool | Waiting:
            if run_state.published >= number:
                return True
            # Skip workers that have left, and dead ones that will not be replaced (``given_up`` is set before LEFT).
            first = next(w for w, gone in enumerate(run_state.gone) if gone != LEFT and not run_state.given_up[w])
            return (
                False if first == self._rank else Waiting(run_state.common, f"worker {first} has not shared its model")
            )

        return run_state.wait(ask)

    def _publish(self) -> None:
        with self._lock:
            self._run_state.publish(self.number)
