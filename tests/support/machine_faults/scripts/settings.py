"""What a seed chooses in a script. The oracle builds the same optimizer and scheduler from it."""

from dataclasses import dataclass

import torch
from torch.optim import lr_scheduler

WIDTH = 260  # 0.3 MB
NUM_SAMPLES = 192  # for training; the samples after them are for the evaluation
NUM_EVALUATED = 48
BATCH_S = 0.3


@dataclass(frozen=True)
class Settings:
    optimizer: str
    schedule: str
    accumulated: int  # batches in a step
    reloads_best: bool
    epochs: int = 0
    best_epoch: int = 0

    @property
    def peak_rate(self):
        return 5e-5 if self.optimizer == "adam" else 5e-3

    def build_optimizer(self, parameters):
        if self.optimizer == "adam":
            return torch.optim.AdamW(parameters, self.peak_rate, eps=1e-4)
        return torch.optim.SGD(parameters, self.peak_rate, momentum=0.9)

    def build_scheduler(self, optimizer, num_steps):
        """Each schedule warms up in a tenth of the steps, and then falls to half a per cent of its peak."""
        warmup = max(num_steps // 10, 2)
        if self.schedule == "linear":
            return lr_scheduler.LambdaLR(
                optimizer, lambda step: max(0.005, min((step + 1) / warmup, (num_steps - step) / (num_steps - warmup)))
            )
        if self.schedule == "cosine":
            rising = lr_scheduler.LinearLR(optimizer, 0.1, 1.0, warmup)
            falling = lr_scheduler.CosineAnnealingLR(optimizer, num_steps - warmup, self.peak_rate / 200)
            return lr_scheduler.SequentialLR(optimizer, [rising, falling], [warmup])
        return lr_scheduler.OneCycleLR(
            optimizer, self.peak_rate, num_steps, pct_start=0.1, final_div_factor=8, cycle_momentum=False
        )

    def score(self, epoch, loss):
        """Returns a validation score that improves until ``best_epoch``."""
        return loss + abs(epoch - self.best_epoch)
