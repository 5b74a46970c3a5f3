"""Measures what the comparison of inputs costs a worker that has imported the Trainer and has read 100 MB of files.

python -m benchmarks.input_check
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.core.process.input_recorder import InputRecorder
from paceline.extensions.first_step.dataset_samples import SampleReader


def measure(name: str, count: Callable[[], int]) -> None:
    start_s = time.perf_counter()
    print(f"{count()} {name}: {time.perf_counter() - start_s:.2f} s")


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        Path("train.py").write_text(Path(__file__).read_text() * 20)
        recorder = InputRecorder(take_file_snapshot(Script(Path("train.py"), ())), Path("run"), shares_data=True)
        recorder.start()
        import_module("transformers.trainer")
        for path in (Path(f"{number}.bin") for number in range(10)):
            path.write_bytes(os.urandom(10**7))
            os.utime(path, (0, 0))
            path.read_bytes()
        images = TensorDataset(torch.rand(200, 3, 224, 224))
        measure("samples", lambda: len(getattr(SampleReader(recorder, 0.4).read_samples(images), "sketches", ())))
        for report in ("first", "second"):
            measure(f"files in the {report} report", lambda: len(recorder.make_report().fingerprints.files))


if __name__ == "__main__":
    main()
