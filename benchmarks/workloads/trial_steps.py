"""Provides the learning rate schedule, the step log and the saved weights of ``benchmarks.time_to_loss``."""

from __future__ import annotations

import os
import platform
import time
from pathlib import Path

from torch import nn
from torch.nn.utils import parameters_to_vector

from benchmarks.harness.trials import STEP_LOG
from benchmarks.workloads.recipes import trained_parameters

_WARMUP = 0.05


def lr_factor(step: int, num_steps: int) -> float:
    progress = (step + 0.5) / num_steps
    return max(0.0, min(progress / _WARMUP, (1 - progress) / (1 - _WARMUP)))


def sleep_until(time_s: float) -> None:
    time.sleep(max(time_s - time.monotonic(), 0.0))


def log_step(directory: Path, step: int, num_samples: int) -> None:
    """Does not use ``open``, whose files paceline cuts back when it restarts a script."""
    if (directory / STEP_LOG).exists():
        descriptor = os.open(directory / STEP_LOG, os.O_WRONLY | os.O_APPEND)
        os.write(descriptor, f"{time.monotonic()} {step} {platform.node()} {num_samples}\n".encode())
        os.close(descriptor)


def save_weights(model: nn.Module, rank: int, path: Path) -> None:
    if rank == 0:
        parameters_to_vector(parameter.detach() for parameter in trained_parameters(model)).numpy().tofile(path)
