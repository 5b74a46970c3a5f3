"""A remote script whose own code fails while the proxy waits for its state leaves nobody waiting."""

from __future__ import annotations

from typing import Any

import torch

from paceline.run.session import Run
from tests.support.jobs.driver import run_job


class FailingState:
    calls = 0

    def state_dict(self) -> dict[str, Any]:
        self.calls += 1
        return {"first": 1 // (self.calls == 1)}

    def load_state_dict(self, state: dict[str, Any]) -> None: ...


def test_training_continues_if_script_state_cannot_be_saved() -> None:
    def body(run: Run) -> tuple[int, bool]:
        weight, kept = torch.nn.Parameter(torch.zeros(())), FailingState()
        optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), list(torch.ones(3, 2)))
        run.keep(kept)
        for x in loader:
            (weight * x).mean().backward()
            optimizer.step()
        return run.step, kept.calls > 1

    assert run_job(body, workers=1, elsewhere=True, checkpoint_every=1) == [(3, True)]
