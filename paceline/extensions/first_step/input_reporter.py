"""Sends a worker's inputs to the launcher, which compares them between machines (``protocol/input_comparison.py``).

The complete report precedes the first step. An earlier one precedes the first broadcast of a model, since different
inputs may end the run there, as with a vocabulary of another size.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace
from torch.utils.data import DataLoader, IterableDataset

from paceline.core.process import input_recorder
from paceline.core.worker.extension import Extension
from paceline.core.worker.runtime import WorkerRuntime
from paceline.extensions.first_step.dataset_samples import SampleReader
from paceline.protocol.messages import DatasetSamples
from paceline.system.operating_system import CAN_FORK

_SAMPLES_TIMEOUT_S = 0.4
_MAX_LOADERS = 4


def create_input_reporters(runtime: WorkerRuntime) -> list[Extension]:
    """Returns the extension if this process records its inputs. It makes no collective calls."""
    recorder = input_recorder.current_recorder
    return [] if recorder is None or runtime.job.is_trial else [InputReporter(runtime, recorder)]


class InputReporter(Extension):
    def __init__(self, runtime: WorkerRuntime, recorder: input_recorder.InputRecorder) -> None:
        self._runtime = runtime
        self._recorder = recorder
        self._sample_reader = SampleReader(recorder, 0 if runtime.job.has_data_per_host else _SAMPLES_TIMEOUT_S)
        self._datasets = list[DatasetSamples | None]()  # by loader
        self._has_reported = False
        self._reporting_pid: int | None = os.getpid()  # a fork must not report; None after the complete report

    def before_wrap(self, objects: Sequence[Any]) -> None:
        if self._reporting_pid != os.getpid():
            return
        for loader in objects:
            if isinstance(loader, DataLoader) and len(self._datasets) < _MAX_LOADERS:
                is_stream = isinstance(loader.dataset, IterableDataset)
                self._datasets.append(None if is_stream else self._sample_reader.read_samples(loader.dataset))
        if not self._has_reported:
            if not (CAN_FORK or self._runtime.job.has_data_per_host):
                text = "samples are not compared with other machines' on macOS and Windows; files and packages are"
                self._runtime.show_notice(text)
            self._send_report(is_complete=False)

    def before_real_step(self) -> None:
        if self._reporting_pid and self._reporting_pid == os.getpid():
            self._reporting_pid = None
            self._send_report(is_complete=True)
            self._recorder.stop()

    def _send_report(self, *, is_complete: bool) -> None:
        self._has_reported = True
        datasets = {index: samples for index, samples in enumerate(self._datasets) if samples is not None}
        self._runtime.report_inputs(replace(self._recorder.make_report(), datasets=datasets, is_complete=is_complete))
