"""Divides each wrapped model among pipeline stages on the worker's own host: forked processes, or GPUs."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from torch import nn

from paceline.config_values import parse_layout
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import AWAITS_ITS_STAGES, Aborted
from paceline.core.process.context import Context
from paceline.core.worker.extension import Extension
from paceline.core.worker.worker import Worker
from paceline.errors import warning
from paceline.extensions.layouts.device_stages import DeviceStages, devices_for
from paceline.extensions.layouts.pipelined_model import PipelinedModel, spread


class LocalPipeline(Extension):
    def __init__(self, worker: Worker, context: Context, notify_user: Callable[[str], None]) -> None:
        self._worker, self._context, self._notify_user = worker, context, notify_user

    def after_wrap_model(self, model: nn.Module) -> None:
        num_stages, num_microbatches = parse_layout(self._context.job.layout)
        waiting = partial(self._context.run_state.waiting, AWAITS_ITS_STAGES)
        pipeline: PipelinedModel
        if devices := devices_for(model, num_stages):
            pipeline = DeviceStages(model, devices, num_microbatches, self._notify_user, self._on_device_move, waiting)
        else:
            pipeline = spread(model, num_stages, num_microbatches, self._notify_user, waiting)
        atexit.register(self._report_usage, pipeline)

    def _on_device_move(self) -> None:
        for dist_optimizer in self._worker.dist_optimizers:
            dist_optimizer.replica.moved()

    def _report_usage(self, pipeline: PipelinedModel) -> None:
        """Shows the peak memory of worker 0 and its stages. Warns if the script never used the stages."""
        with suppress(Aborted, Closed):
            if self._worker.runtime.step_number and not pipeline.was_tried:
                what = "the layout was not used: one process has computed everything"
                why = "only training batches that the script gives to model(...) are spread"
                self._notify_user(warning(what, why=why, fix="call model.train(), then model(x), not model.forward(x)"))
            sizes = [f"{size / 1e6:,.0f} MB" for size in pipeline.peaks()]
            if sizes:
                stages = "".join(f", {name} {size}" for name, size in zip(pipeline.names[1:], sizes[1:], strict=True))
                self._notify_user(f"memory: worker 0 at most {sizes[0]}{stages}")
