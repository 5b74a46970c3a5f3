"""Decides when training is over. All workers pass the same losses and step numbers, so all stop after the same step."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from paceline.protocol.step_units import RunSteps

LOSS_CHECK_INTERVAL = 100  # number of steps between loss checks; the loss is also checked after each epoch


@dataclass
class StopRules:
    """Ends a run after ``max_steps`` steps, after ``max_epochs`` epochs, at a loss of ``target_loss``, or after
    ``patience`` loss checks without improvement. The methods return why training ends, or None if it continues."""

    max_steps: int | None = None
    max_epochs: int | None = None
    target_loss: float | None = None
    patience: int | None = None
    best_loss: float = field(default=math.inf)
    num_checks_without_improvement: int = 0

    @property
    def needs_loss(self) -> bool:
        return self.target_loss is not None or self.patience is not None

    def check_step_limit(self, step: RunSteps) -> str | None:
        if self.max_steps is not None and step >= self.max_steps:
            return f"{step} {'step' if step == 1 else 'steps'} done"
        return None

    def check_epoch_limit(self, epoch: int) -> str | None:
        if self.max_epochs is not None and epoch >= self.max_epochs:
            return f"{epoch} {'epoch' if epoch == 1 else 'epochs'} done"
        return None

    def check_loss(self, loss: float) -> str | None:
        """Checks ``loss``, the mean loss since the last check. Returns why training ends, or None."""
        if self.target_loss is not None and loss <= self.target_loss:
            return f"loss {loss:.6g} reached {self.target_loss:g}"
        if self.patience is not None:
            if loss < self.best_loss:
                self.best_loss = loss
                self.num_checks_without_improvement = 0
            else:
                self.num_checks_without_improvement += 1
                if self.num_checks_without_improvement >= self.patience:
                    return f"no better loss than {self.best_loss:.6g} in {self.patience} checks"
        return None
