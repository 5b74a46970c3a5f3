"""One worker of a trial of ``benchmarks.time_to_loss``: ``python -m benchmarks.workloads.timed_training DIRECTORY``.

Reads ``trial.json``, trains for one epoch with a scheduler, and writes its ``Outcome`` to ``RANK.json``. A pause
stretches each batch, so that several virtual hosts of different speeds fit on two cores.
"""

from __future__ import annotations

import copy
import os
import sys
import time
from pathlib import Path
from statistics import median

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.harness.cores import worked_s
from benchmarks.harness.trials import Outcome, Trial
from benchmarks.workloads.byte_models import RECIPES, draw_windows
from benchmarks.workloads.distributed_methods import LIBRARIES, Parts

_WARMUP = 0.05
_DIVERGED_LOSS = 100.0  # an untrained model has 5


def main(directory: Path, rank: int) -> None:
    trial = msgspec.json.decode((directory / "trial.json").read_bytes(), type=Trial)
    recipe, speeds = RECIPES[trial.model], trial.cluster.speeds
    torch.manual_seed(trial.seed)
    model = recipe.model()
    spare_model = copy.deepcopy(model)
    windows, held_out = draw_windows(trial.num_steps * trial.batch_size * len(speeds))
    sample_s = trial.cluster.batch_s / trial.batch_size * max(speeds) / speeds[rank]
    backward_s = _measure_backward_s(spare_model, windows[: trial.batch_size]) if sample_s else 0.0
    optimizer = recipe.optimizer(model.parameters(), lr=trial.lr)
    scheduler = LambdaLR(optimizer, lambda step: _lr_factor((step + 0.5) / trial.num_steps))
    evaluated_steps = {trial.num_steps * n // trial.num_evaluations for n in range(1, trial.num_evaluations)}
    weights_by_step = {}
    cores = list(os.sched_getaffinity(0))

    parts = Parts(model, optimizer, scheduler, windows)
    with LIBRARIES[trial.method.library](trial, parts) as (replica, loader):
        worked_before_s = worked_s(cores)
        times_s = [time.monotonic()]  # virtual hosts share a clock
        for step, (batch,) in enumerate(loader, 1):
            done_s = time.monotonic() + sample_s * len(batch)
            optimizer.zero_grad()
            loss = replica(batch)
            if not loss.item() < _DIVERGED_LOSS:
                (directory / "diverged").touch()  # the benchmark ends all workers
            time.sleep(max(done_s - backward_s - time.monotonic(), 0.0))
            loss.backward()
            optimizer.step()
            scheduler.step()
            if rank == 0 and step in evaluated_steps:  # paceline would send the copies of others to the first host
                weights_by_step[step] = parameters_to_vector(p.detach() for p in model.parameters())
            times_s.append(time.monotonic())
        times_s[-1] = time.monotonic()  # with the exchange that ends the epoch
        load = (worked_s(cores) - worked_before_s) / len(cores) / (times_s[-1] - times_s[0])
    weights_by_step[len(times_s) - 1] = parameters_to_vector(p.detach() for p in model.parameters())

    losses = []
    if rank == 0:
        for step, weights in weights_by_step.items():
            vector_to_parameters(weights, spare_model.parameters())
            with torch.no_grad():
                losses.append((step, torch.stack([spare_model(part) for part in held_out.chunk(16)]).mean().item()))
    if not all(value < _DIVERGED_LOSS for _, value in losses):
        (directory / "diverged").touch()
    (directory / f"{rank}.json").write_bytes(msgspec.json.encode(Outcome(trial, losses, times_s, load)))


def _lr_factor(progress: float) -> float:
    return max(0.0, min(progress / _WARMUP, (1 - progress) / (1 - _WARMUP)))


def _measure_backward_s(model: nn.Module, batch: Tensor) -> float:
    """Returns the CPU time of a plain backward pass. One of the training would include DDP's exchange."""
    durations_s = []
    for _ in range(7):
        loss = model(batch)
        start_s = time.thread_time()
        loss.backward()
        durations_s.append(time.thread_time() - start_s)
    return median(durations_s)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(os.environ["RANK"]))
