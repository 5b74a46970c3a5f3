"""The ``train.py`` of ``benchmarks.final_model``: trains the job of ``trial.json``, and saves its weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import torch
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.harness.trials import Trial
from benchmarks.workloads.small_jobs import JOBS, draw_training_rows
from benchmarks.workloads.stretched_layers import stretch_layers
from benchmarks.workloads.trial_steps import lr_factor


def main() -> None:
    trial = msgspec.json.decode(Path("trial.json").read_bytes(), type=Trial)
    job = JOBS[trial.model]
    torch.manual_seed(trial.seed)
    model = job.make_model()
    stretch_layers(model, trial)
    loader = DataLoader(TensorDataset(draw_training_rows(trial.model, trial.num_steps, trial.seed)), job.batch_size)
    optimizer = job.make_optimizer(model.parameters(), lr=trial.lr)
    scheduler: Any
    if job.has_one_cycle:
        scheduler = OneCycleLR(optimizer, trial.lr, total_steps=trial.num_steps)
    else:
        scheduler = LambdaLR(optimizer, lambda step: lr_factor(step, trial.num_steps))

    model, optimizer, loader = paceline.wrap(model, optimizer, loader)
    for (rows,) in loader:
        optimizer.zero_grad()
        model(rows).backward()
        if job.max_grad_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), job.max_grad_norm)
        optimizer.step()
        scheduler.step()
    torch.save(model.state_dict(), "model.pt")  # noqa: TID251  as users do


if __name__ == "__main__":
    main()
