"""Records what a worker does in a few steps with ``torch.profiler``, for ``--profile``.

The worker's own phases appear as named ranges beside torch's operators.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

from torch.profiler import profile, record_function, schedule

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.process_group_optimizer import ProcessGroupOptimizer
from paceline.core.exchange.shard_updater import LogApplier, ShardUpdater
from paceline.core.memory.run_state import RunState
from paceline.core.process.context import Context

_EARLIER = 2  # steps to skip before the profiler starts: the first ones allocate memory and compile kernels
_WARM_UP = 1  # profiler warm-up steps, which are not recorded because starting the profiler takes time

_RANGES: tuple[tuple[type, str, str], ...] = (
    (DistOptimizer, "push_and_pull", "paceline: exchange gradients"),
    (ProcessGroupOptimizer, "push_and_pull", "paceline: exchange gradients"),
    (RunState, "wait", "paceline: wait for others"),
    (ShardUpdater, "update_share", "paceline: update parameters"),
    (LogApplier, "apply", "paceline: update parameters"),
)


class Recording:
    """Profiles a few steps. Call ``profile_step`` after each step, and ``write_trace`` when the script ends."""

    def __init__(self, context: Context) -> None:
        self._path = context.directory / f"trace-{context.rank}.json"  # core/launcher/merge_traces.py reads it
        self._steps = context.job.profile
        self._seen = 0
        self._profiler: profile | None = None
        self._ranges = ExitStack()

    def profile_step(self, *, is_last: bool) -> None:
        self._seen += 1
        if is_last:
            self.write_trace()
        elif self._profiler is not None:
            self._profiler.step()  # calls ``_write`` after the last step to record
        elif self._seen == _EARLIER:
            os.environ.setdefault("KINETO_LOG_LEVEL", "6")  # keeps the profiler's log out of the script's stderr
            for owner, method, name in _RANGES:
                usual = getattr(owner, method)
                setattr(owner, method, _named(usual, name))
                self._ranges.callback(setattr, owner, method, usual)
            plan = schedule(wait=0, warmup=_WARM_UP, active=self._steps, repeat=1)
            self._profiler = profile(schedule=plan, on_trace_ready=self._write)
            self._profiler.start()

    def write_trace(self) -> None:
        """Stops the profiler early, if it still runs, and writes the steps that it has recorded so far."""
        if self._profiler is not None:
            if self._seen <= _EARLIER + _WARM_UP:
                self._profiler.on_trace_ready = None
            self._profiler.stop()
            self._profiler = None
        self._ranges.close()

    def _write(self, profiler: profile) -> None:
        self._profiler = None
        self._ranges.close()
        unfinished = self._path.with_suffix(".part")
        profiler.export_chrome_trace(str(unfinished))
        unfinished.replace(self._path)


def _named(call: Callable[..., Any], name: str) -> Callable[..., Any]:
    @wraps(call)
    def ranged(*args: Any, **options: Any) -> Any:
        with record_function(name):
            return call(*args, **options)

    return ranged
