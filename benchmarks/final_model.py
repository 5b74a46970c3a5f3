"""What ``--scale-lr auto`` does to the final model: held-out accuracy after the same epochs, with and without it.

    python -m benchmarks.final_model [--cases sgd-0.5,gan] [--seeds 3]

paceline's workers are threads of this process. Nothing is timed, so the machine may be busy. The exit code is 1 if
``auto`` loses more than 2 points in a row.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from statistics import mean
from typing import NamedTuple

import torch
from torch import Tensor, optim

from benchmarks.harness.option_types import names, positive
from benchmarks.workloads.small_tasks import Digits, DigitsGan, NormalizedDigits, SparseText, Task, Text
from paceline.run.session import Run
from tests.support.jobs.driver import run_job

_MAX_LOST_POINTS = 2
_MOMENTUM_SGD = partial(optim.SGD, momentum=0.9)


class Case(NamedTuple):
    task: Callable[[], Task]
    optimizer: Callable[..., optim.Optimizer]
    lr: float
    pace: str = "overlap:4:1"
    num_workers: int = 4
    batch_size: int = 32
    codec: str = "none"
    has_schedule: bool = False  # a warm-up, and then a linear decay to zero
    has_sorted_labels: bool = False  # each worker sees only some of the labels


CASES = {
    "sgd-0.5": Case(Digits, optim.SGD, 0.5),
    "sgd-0.1": Case(Digits, optim.SGD, 0.1),
    "momentum-0.2": Case(Digits, _MOMENTUM_SGD, 0.2),
    "16-workers": Case(Digits, _MOMENTUM_SGD, 0.1, num_workers=16, batch_size=16),
    "rate-for-four": Case(Digits, _MOMENTUM_SGD, 0.4, has_schedule=True),
    "sorted-labels": Case(Digits, optim.Adam, 1e-3, has_sorted_labels=True),
    "batch-norm": Case(NormalizedDigits, partial(_MOMENTUM_SGD, weight_decay=5e-4), 0.2),
    "codec": Case(Digits, optim.SGD, 0.5, codec="int4"),
    "local": Case(Digits, optim.SGD, 0.5, "local:8"),
    "sync": Case(Digits, optim.SGD, 0.5, "sync"),
    "sync-0.1": Case(Digits, optim.SGD, 0.1, "sync"),
    "gan": Case(DigitsGan, partial(optim.Adam, betas=(0.5, 0.999)), 1e-3),
    "text-adam": Case(Text, optim.Adam, 1e-3),
    "text-schedule": Case(Text, _MOMENTUM_SGD, 0.1, has_schedule=True),
    "text-long-period": Case(Text, _MOMENTUM_SGD, 0.1, "overlap:32:1"),
    "sparse-sgd": Case(SparseText, optim.SGD, 0.5),
    "sparse-adagrad": Case(SparseText, optim.Adagrad, 0.1),
    "rmsprop": Case(Digits, optim.RMSprop, 1e-2),
    "adamax": Case(Digits, optim.Adamax, 2e-3),
    "nadam": Case(Digits, optim.NAdam, 2e-3),
    "radam": Case(Digits, optim.RAdam, 1e-2),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=names(CASES), default=[*CASES], help=", ".join(CASES))
    parser.add_argument("--seeds", type=positive(int), default=3, help="how many")
    parser.add_argument("--first-seed", type=int, default=100)
    options = parser.parse_args()
    torch.set_num_threads(1)
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    print("| Case | One process | No factor | `auto` | Difference |\n|---|---|---|---|---|")
    harmed = []
    for name in options.cases:
        alone, plain, auto = ([score(CASES[name], seed, setting) for seed in seeds] for setting in (None, 1, "auto"))
        differences = [scaled - unscaled for scaled, unscaled in zip(auto, plain, strict=True)]
        cells = (f"{mean(each):.1f} ({min(each):.1f} to {max(each):.1f})" for each in (alone, plain, auto, differences))
        print(f"| `{name}` | {' | '.join(cells)} |", flush=True)
        if mean(differences) < -_MAX_LOST_POINTS:
            harmed.append(name)
    if harmed:
        sys.exit(f"auto loses more than {_MAX_LOST_POINTS} points in: {', '.join(harmed)}")


def score(case: Case, seed: int, scale_lr: str | float | None) -> float:
    """Returns the accuracy in per cent. ``scale_lr``: None for one process without paceline."""
    torch.manual_seed(seed)
    task = case.task()
    samples, held_out = task.draw_samples()
    if scale_lr is None:
        _train(case, task, samples, None)
    else:
        shards = [_split_epoch(case, epoch) for epoch in samples]
        hosts = [] if case.codec == "none" else ["", *map(str, range(1, case.num_workers))]
        task, *_ = run_job(
            lambda run: _train(case, deepcopy(task), torch.stack([epoch[run.rank] for epoch in shards]), run),
            workers=case.num_workers,
            elsewhere=bool(hosts),
            hosts=hosts,
            pace=case.pace,
            codec=case.codec,
            scale_lr=scale_lr,
        )
    with torch.no_grad():
        return 100 * (task.eval().predict(held_out[:, :-1]) == held_out[:, -1]).float().mean().item()


def _split_epoch(case: Case, samples: Tensor) -> list[Tensor]:
    order = samples[:, -1].argsort() if case.has_sorted_labels else torch.arange(len(samples))
    return [samples[indices.sort().values] for indices in order.chunk(case.num_workers)]


def _train(case: Case, task: Task, samples: Tensor, run: Run | None) -> Task:
    optimizers = [case.optimizer(part.parameters(), lr=case.lr) for part in task.optimized_parts()]
    if run is not None:
        run.wrap(task, *optimizers)
    for epoch, batches in enumerate(samples.unflatten(1, (-1, case.batch_size))):
        for step, batch in enumerate(batches):
            progress = (epoch + (step + 0.5) / len(batches)) / len(samples)
            for optimizer, loss in zip(optimizers, task.compute_losses(batch), strict=True):
                if case.has_schedule:
                    optimizer.param_groups[0]["lr"] = case.lr * min(progress / 0.05, (1 - progress) / 0.95)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
        if run is not None:
            run.barrier()  # averages the weights, as the end of a wrapped loader does
    return task


if __name__ == "__main__":
    main()
