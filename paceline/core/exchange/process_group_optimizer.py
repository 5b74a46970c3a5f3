"""Does a worker's part of ``optimizer.step()`` at pace sync, if gradients stay on the device.

    gradient -> all-reduce among the round's workers -> the user's own optimizer.step() on each worker

The shared memory has parameters and optimizer state only for workers that lack them
(``process_group_synchronizer.py``), and for checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import optim

from paceline.core.exchange.async_synchronizer import Close
from paceline.core.exchange.device_gradients import DeviceGradients
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.process_group_synchronizer import ProcessGroupSynchronizer
from paceline.core.exchange.process_groups import ProcessGroups, ReduceBackend, way_of
from paceline.core.exchange.shards import VOID
from paceline.core.exchange.synchronizer import PushMetadata, StepResult
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.flat_layout import trained_by
from paceline.core.process.context import Context
from paceline.core.process.devices import is_on_devices
from paceline.core.process.entrypoint import GROUP
from paceline.paces import Pace
from paceline.protocol.update_log import Entry


def way_for(
    optimizer: optim.Optimizer, with_rows: set[int], context: Context, pace: Pace, count: Callable[[str], int]
) -> ReduceBackend:
    """Chooses whether NCCL, gloo or shared memory averages this optimizer's gradients. Raises ConfigError.

    ``with_rows``: ids of the parameters with sparse gradients. ``count``: a collective call that takes a string from
    each worker (its GPU's UUID) and returns the number of distinct ones.
    """
    if not pace.averages_gradients:
        return ReduceBackend()
    parameters, job = [parameter for _, parameter in trained_by(optimizer)], context.job
    # With --layout, workers may spread the layers over their GPUs differently. Their gradient buckets would then not
    # match, so process groups are used only if there is a single worker.
    is_alone = job.workers == 1 and is_on_devices(parameter.device for parameter in parameters)
    obstacles = {
        "workers on several machines": context.pushing is not None,
        "--batches-per-step": job.batches_per_step is not None,
        "parameter servers": job.servers > 0,
        f"--layout {job.layout}": job.layout != "none" and not is_alone,
        "sparse gradients": any(id(parameter) in with_rows for parameter in parameters),
    }
    return way_of(parameters, job.workers, count, next((told for told, is_there in obstacles.items() if is_there), ""))


class ProcessGroupOptimizer(DistOptimizer):
    """A wrapped optimizer whose gradients NCCL or gloo averages. Each worker has its own parameters and state."""

    def attach(self, memory: OptimizerMemory, segment: int, close: Close) -> None:
        super().attach(memory, segment, close)
        assert isinstance(self.synchronizer, ProcessGroupSynchronizer)
        self.rounds, context = self.synchronizer, self._context
        groups = ProcessGroups(self.spec.groups, context.directory / f"{GROUP}{segment}", context.rank)
        self.device = DeviceGradients(self.parameters, self.optimizer, self.replica, memory, context.rank)
        self.rounds.use(self.device, groups)

    def retire(self) -> None:
        super().retire()
        self.rounds.leave_groups()
        self.device.early.remove_hooks()

    @property
    def steps_by(self) -> Any:
        return self.device

    def publish(self) -> None:
        super().publish()
        self.rounds.published()

    def pull_initial_parameters(self, fd: int | None = None) -> None:
        """Copies worker 0's parameters and optimizer state from shared memory. Every worker calls it."""
        self.replica.adopt()
        self.device.load_stored()
        self.rounds.adopted()

    def push_and_pull(self, push: PushMetadata) -> StepResult:
        """All-reduces the gradients and steps the optimizer. Afterwards ``.grad`` holds the averaged gradient."""
        self.replica.check_unchanged()
        self.device.write_edits(self.rounds.next_push)  # call this before ``is_finite``, which waits for the GPU
        factor = self.device.take_factor()
        if factor is None:  # with a clipping factor, ``reduce_norm`` has already checked for NaN and infinity
            self._is_finite = self.device.is_finite()
        self.was_finite = push.weight < 0 or self._is_finite
        if not self.was_finite:
            push = replace(push, weight=VOID)
        return self.rounds.meet(replace(push, factor=factor))

    def reduce_norm(self, chosen: bytes, order: float, weight: float) -> float:
        self._is_finite = self.device.is_finite()
        norm = self.rounds.reduce_norm(chosen, order, weight if self._is_finite else VOID)
        self.device.measured()
        return norm

    def clipped(self, factor: torch.Tensor) -> None:
        self.device.clipping.clipped(factor)

    # --- versions of the parameters ---

    def serve(self) -> None:
        self.rounds.serve()

    def mark_idle(self) -> None:
        self.device.early.start_rest()
        self.rounds.leave_dead()

    def prepare_to_leave(self) -> None:
        self.rounds.prepare_to_leave()

    def refresh(self, others: Iterable[int] = ()) -> None:
        self.rounds.refresh()

    def join(self, *, keeps_changes: bool = False) -> None:
        self.loads.forget()
        self.rounds.join()

    def end_pass(self) -> None:
        """Does nothing: parameters that the script has modified are broadcast in the next step."""

    def pull_again(self) -> None:
        """Does nothing: with process groups, a worker copies the newest parameters when it joins the run."""

    def discard_changes(self) -> None:
        self.loads.forget()
        self.rounds.reload()

    def show_shared_state(self) -> None:
        """Records that the user's optimizer already has the state from the last loaded checkpoint."""
        self.device.loads = self.loads.count

    def save(self, entry: Entry | None, copy: Callable[[], None]) -> None:
        self.replica.wait_for_device()
        copy()

    def shared_values(self) -> Iterator[tuple[str, torch.Tensor]]:
        yield from zip(self.replica.names, (p.detach() for p in self.parameters), strict=True)

    def shared_state(self) -> Iterator[tuple[str, dict[str, Any]]]:
        state = self.optimizer.state
        yield from ((name, state.get(p, {})) for name, p in zip(self.replica.names, self.parameters, strict=True))
