"""Gives all workers the same factor for ``--scale-lr`` (``protocol/lr_scaling.py``).

    a worker's update --count_sketch.py--> its row in shared memory --after the step--> the gain's moving sums

The first worker that asks for the factor after a step adds that step's sketches to the sums, under the run's lock.
No worker overwrites its sketch before then. A worker that joins later finds the sums in the same memory.
"""

from __future__ import annotations

import numpy as np
from torch import optim

from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.count_sketch import SKETCH_BYTES
from paceline.core.process.process_context import ProcessContext
from paceline.protocol.lr_scaling import GainEstimate, choose_lr_scale
from paceline.protocol.sync_steps import ALIVE


class LrScaler:
    def __init__(self, context: ProcessContext, memory: OptimizerMemory, optimizer: optim.Optimizer) -> None:
        assert context.job.scale_lr is not None
        self._setting = context.job.scale_lr
        self._context = context
        self._slots = memory.worker_slots
        self._shared = memory.lr_scaling
        self._is_normalized = context.job.pace.averages_gradients and not isinstance(optimizer, optim.SGD)

    def scale_after(self, step: int) -> float:
        """Returns the factor for the steps that follow synchronous step ``step``. Takes the run's lock."""
        with self._context.lock:
            estimate = self.estimate_after(step)
            num_workers = int(self._shared["num_workers"])
        return choose_lr_scale(self._setting, estimate, num_workers, is_normalized=self._is_normalized)

    def publish_sketch(self, step: int, sketch: bytes) -> None:
        """Call it before this worker's push of ``step``. An empty sketch leaves the worker out of the measurement."""
        if len(sketch) == SKETCH_BYTES:
            self.scale_after(step - 1)
            self._shared["sketches"][self._context.rank] = np.frombuffer(sketch, np.float32)
            self._shared["sketch_steps"][self._context.rank] = step

    def estimate_after(self, step: int) -> GainEstimate:
        """Call it under the run's lock, or after ``scale_after(step)``."""
        shared = self._shared
        estimate = GainEstimate(*shared["sums"].tolist())
        if shared["next_step"] <= step:
            estimate = self._add_sketches(estimate, step)
            # In one call, since this worker may be killed.
            shared[["sums", "num_workers", "next_step"]] = estimate, self._count_workers(), step + 1
        return estimate

    def restore_estimate(self, estimate: GainEstimate) -> None:
        """Call it under the run's lock, before the first step."""
        self._shared["sums"] = estimate

    def _add_sketches(self, estimate: GainEstimate, step: int) -> GainEstimate:
        ranks = [
            rank
            for rank in np.flatnonzero(self._shared["sketch_steps"] == step).tolist()
            if self._slots[rank].has_pushed_gradient(step) and self._slots[rank].averaging_weight(step) > 0
        ]
        if len(ranks) < 2:
            return estimate
        weights = [self._slots[rank].averaging_weight(step) for rank in ranks]
        sketches = self._shared["sketches"][ranks].astype(np.float64)
        with np.errstate(all="ignore"):
            mean_squared_norm = np.average(np.square(sketches).sum(axis=1), weights=weights)
            squared_norm_of_mean = np.square(np.average(sketches, axis=0, weights=weights)).sum()
        num_steps = max(self._slots[rank].num_local_steps(step) for rank in ranks)
        return estimate.add(GainEstimate(float(mean_squared_norm), float(squared_norm_of_mean)), num_steps)

    def _count_workers(self) -> int:
        job = self._context.job
        if job.is_ddp_script:  # its steps wait for a dead rank's replacement
            return job.workers
        return max(1, sum(state == ALIVE for state in self._context.run_state.worker_state))
