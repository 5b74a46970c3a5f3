"""The script of a trial of ``benchmarks.time_to_loss``: ``python -m benchmarks.workloads.timed_training DIRECTORY``.

Reads ``trial.json``, and trains for one epoch with a scheduler. At even intervals it evaluates, and worker 0 saves its
weights to ``STEP.weights``. Each worker writes its times to ``RANK.json``. A pause stretches each batch, so that
several virtual hosts of different speeds fit on two cores.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from typing import cast

import msgspec
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.harness.cores import worked_s
from benchmarks.harness.trials import DIVERGED_LOSS, SLOWDOWN_FILE, Outcome, Trial
from benchmarks.workloads.distributed_methods import LIBRARIES, Parts, Replica
from benchmarks.workloads.recipes import RECIPES, trained_parameters
from benchmarks.workloads.trial_steps import log_step, lr_factor, save_weights, sleep_until

_NUM_WARMUP_STEPS = 2  # they allocate memory, so their CPU time does not count
_NUM_VALIDATION_BATCHES = 16
_FORWARD_FRACTION = 1 / 3  # of a batch's time


def main(directory: Path) -> None:
    trial = msgspec.json.decode((directory / "trial.json").read_bytes(), type=Trial)
    recipe, speeds = RECIPES[trial.model], trial.cluster.speeds
    is_timed = trial.cluster.is_timed
    torch.manual_seed(trial.seed)
    model = recipe.model()
    samples, held_out = recipe.draw_samples(trial.num_steps * trial.batch_size * len(speeds))
    faster_kernel = {} if is_timed else {"fused": True}
    optimizer = recipe.optimizer(trained_parameters(model), lr=trial.lr, **faster_kernel)
    num_steps = trial.num_steps * (len(speeds) if trial.method.is_auto or trial.method.is_open else 1)
    scheduler = LambdaLR(optimizer, lambda step: lr_factor(step, num_steps))
    cores = list(os.sched_getaffinity(0))

    parts = Parts(
        model, optimizer, scheduler, samples, held_out[: is_timed * _NUM_VALIDATION_BATCHES * trial.batch_size]
    )
    with LIBRARIES[trial.method.library](trial, parts) as replica:
        num_own_steps = len(cast(Sized, replica.loader)) if trial.method.is_auto else trial.num_steps
        evaluated_steps = {num_own_steps * n // trial.num_evaluations for n in range(1, trial.num_evaluations)}
        sample_s = trial.cluster.batch_s / trial.batch_size * max(speeds) / speeds[replica.rank]
        worked_before_s = worked_s(cores)
        times_s = []  # virtual hosts share a clock
        evaluations_s = []
        backward_s = 0.0
        delay_s = 0.0
        cpu_s = 0.0
        for step, (batch,) in enumerate(replica.loader, 1):
            start_s = time.monotonic()
            if step == 1:
                times_s.append(start_s)
            if step == _NUM_WARMUP_STEPS + 1:
                cpu_s = -time.process_time()
            optimizer.zero_grad()
            loss = replica.model(batch)
            if not loss.item() < DIVERGED_LOSS:
                (directory / "diverged").touch()  # the benchmark ends all workers
            num_samples = trial.batch_size if trial.cluster.has_fixed_batch_time else len(batch)
            done_s = start_s + sample_s * num_samples * _read_slowdown(directory, replica.rank) - delay_s
            if trial.method.library == "ddp":  # its backward pass includes the exchange, which the pause must not hide
                sleep_until(done_s - backward_s)
                queued_s = _queued_s()
                thread_s = time.thread_time()
                loss.backward()
                backward_s = time.thread_time() - thread_s
            else:
                loss.backward()
                sleep_until(done_s)
                queued_s = _queued_s()
            optimizer.step()
            delay_s = _queued_s() - queued_s  # a host with a core of its own would not have lost this time
            scheduler.step()
            times_s.append(time.monotonic())
            log_step(directory, replica.count_run_steps(), len(batch))
            if step in evaluated_steps:
                cpu_s += time.process_time()
                evaluations_s.append(_evaluate(model, replica, sample_s))
                save_weights(model, replica.rank, directory / f"{step}.weights")
                cpu_s -= time.process_time()
        times_s[-1] = time.monotonic()  # with the exchange that ends the epoch
        step_cpu_s = (cpu_s + time.process_time()) / max(len(times_s) - 1 - _NUM_WARMUP_STEPS, 1)
        load = (worked_s(cores) - worked_before_s) / len(cores) / (times_s[-1] - times_s[0])
        evaluations_s.append(_evaluate(model, replica, sample_s))
    save_weights(model, replica.rank, directory / f"{len(times_s) - 1}.weights")
    outcome = Outcome(trial, [], times_s, evaluations_s, 0.0, step_cpu_s, load)
    (directory / f"{replica.rank}.json").write_bytes(msgspec.json.encode(outcome))


def _read_slowdown(directory: Path, rank: int) -> float:
    """Reads a link, since paceline would fetch a missing file from the first machine."""
    with suppress(FileNotFoundError):
        return float(os.readlink(directory / f"{rank}.{SLOWDOWN_FILE}"))
    return 1.0


def _evaluate(model: nn.Module, replica: Replica, sample_s: float) -> float:
    """Returns the seconds that the evaluation took."""
    start_s = time.monotonic()
    model.eval()
    total = 0.0
    with torch.no_grad():
        for (batch,) in replica.validation_loader:
            done_s = time.monotonic() + _FORWARD_FRACTION * sample_s * len(batch)
            total += model(batch).item()
            sleep_until(done_s)
    replica.mean_over_workers(total)
    model.train()
    return time.monotonic() - start_s


def _queued_s() -> float:
    """Returns how long this thread has waited for a core (Documentation/scheduler/sched-stats.rst of Linux 6.1)."""
    with suppress(OSError):
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    return 0.0


if __name__ == "__main__":
    main(Path(sys.argv[1]))
