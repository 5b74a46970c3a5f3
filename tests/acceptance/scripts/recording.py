"""Lets a script's steps take time, and records its batches and its result in its machine's home."""

import json
import os
import time
from pathlib import Path

from safetensors.torch import save

TRAINING_S = 70  # the first checkpoint is saved after a minute


def wait_like_large_model(steps_done, num_steps):
    """Stands for a step's computing. While the file ``hold`` exists, steps take ever longer towards the end, so the run
    outlasts whatever a test does to it."""
    step_s = TRAINING_S / num_steps
    start_s = time.monotonic()
    time.sleep(step_s)
    held_s = 3 * step_s * num_steps / max(num_steps - steps_done, 1)
    while (Path.home() / "hold").exists() and time.monotonic() < start_s + held_s:
        time.sleep(min(step_s, 0.1))


def record_batch(epoch, step, rank, samples):
    line = json.dumps({"time_s": time.time(), "epoch": epoch, "step": step, "rank": rank, "samples": samples.tolist()})
    _write("batches.jsonl", f"{line}\n".encode(), os.O_APPEND)


def record_weights(number, model):
    """``number``: a rank or an epoch."""
    _write(f"weights-{number}.safetensors", save({name: each.clone() for name, each in model.state_dict().items()}))


def _write(name, data, mode=os.O_TRUNC):
    """A restarted script would not see what it has written with ``open``."""
    descriptor = os.open(Path.home() / name, os.O_WRONLY | os.O_CREAT | mode)
    os.write(descriptor, data)
    os.close(descriptor)
