"""The training of ``timed_training.py`` as a script for Transformers' Trainer, which knows nothing of paceline.

Ranks on one machine take turns for the pause that stretches a batch, so two take about twice as long.
"""

from __future__ import annotations

import fcntl
import os
import platform
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch.optim.lr_scheduler import LambdaLR
from transformers import Trainer, TrainingArguments

from benchmarks.harness.trials import Cluster, Outcome, Trial
from benchmarks.workloads.recipes import RECIPES, trained_parameters
from benchmarks.workloads.trial_steps import log_step, lr_factor, save_weights


def main(directory: Path) -> None:
    trial = msgspec.json.decode((directory / "trial.json").read_bytes(), type=Trial)
    recipe, speeds = RECIPES[trial.model], trial.cluster.speeds
    torch.manual_seed(trial.seed)
    model = recipe.model()
    samples, _ = recipe.draw_samples(trial.num_steps * trial.batch_size * len(speeds))
    optimizer = recipe.optimizer(trained_parameters(model), lr=trial.lr)
    times_s = []

    class StretchedTrainer(Trainer):  # type: ignore[misc]
        def create_scheduler(self, num_training_steps: int, **_: Any) -> Any:
            self.lr_scheduler = LambdaLR(optimizer, lambda step: lr_factor(step, num_training_steps))
            return self.lr_scheduler

        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            times_s.append(time.monotonic())
            start_s = time.thread_time()
            loss = model(inputs["rows"])
            after_backward = partial(self.end_batch, len(inputs["rows"]), start_s)
            # Overriding ``training_step`` would keep paceline from dividing the batches.
            loss.register_hook(lambda _: torch.autograd.Variable._execution_engine.queue_callback(after_backward))
            return loss

        def end_batch(self, num_samples: int, start_s: float) -> None:
            if trial.cluster.batch_s:
                _pause(trial.cluster, directory, num_samples / trial.batch_size, time.thread_time() - start_s)
            log_step(directory, self.state.global_step + 1, num_samples)

    arguments = TrainingArguments(
        per_device_train_batch_size=trial.batch_size,
        num_train_epochs=1,
        max_grad_norm=0,
        save_strategy="no",
        seed=trial.seed,
        remove_unused_columns=False,
        disable_tqdm=True,
        report_to=[],
        use_cpu=True,
    )
    rows = [{"rows": row} for row in samples]
    StretchedTrainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None)).train()
    outcome = Outcome(trial, [], [*times_s, time.monotonic()], [0.0], 0.0)
    save_weights(model, arguments.process_index, directory / f"{trial.num_steps}.weights")
    (directory / f"{arguments.process_index}.json").write_bytes(msgspec.json.encode(outcome))


def _pause(cluster: Cluster, directory: Path, num_batches: float, computed_s: float) -> None:
    batch_s = cluster.batch_s * max(cluster.speeds) / cluster.speeds[int(platform.node().removeprefix("host"))]
    descriptor = os.open(directory / f"{platform.node()}.lock", os.O_RDONLY | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    time.sleep(max(num_batches * batch_s - computed_s, 0.0))
    os.close(descriptor)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
