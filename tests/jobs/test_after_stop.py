"""What a script finds after a stop rule has ended training: the same as if its own loop had ended there."""

from __future__ import annotations

from typing import Any

import pytest
from torch import optim
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync
from tests.support.jobs.driver import run_job
from tests.support.jobs.pacing import gradient, make_data, make_model

PACES: list[Pace] = [Sync(), Quorum(2), Bounded(2), Async(), Local(3)]


def script(*, epochs: int, by_batch: bool) -> Any:
    """Trains for this many epochs of 6 batches per worker. Returns the learning rate, and ``run.finished`` after each
    epoch."""

    def body(run: Any) -> tuple[float, list[bool]]:
        model = make_model()
        optimizer = optim.SGD(model.parameters(), lr=1.0)
        scheduler: Any = ExponentialLR(optimizer, 0.5)
        loader: Any = DataLoader(make_data(run.num_workers * 12), batch_size=2)
        model, optimizer, scheduler, loader = run.wrap(model, optimizer, scheduler, loader)
        finished = []
        for _ in range(epochs):
            for batch in loader:
                gradient(model, optimizer, batch)
                optimizer.step()
                if by_batch:
                    scheduler.step()
            if not by_batch:
                scheduler.step()
            finished.append(run.finished)
        return optimizer.param_groups[0]["lr"], finished

    return body


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("pace", [Sync(), Local(3)], ids=str)
def test_schedulers_stop_at_last_step(pace: Pace, workers: int) -> None:
    results = run_job(script(epochs=3, by_batch=True), workers=workers, pace=pace, steps=8)
    assert results == [(0.5**8, [False, True, True])] * workers


@pytest.mark.parametrize("pace", PACES, ids=str)
def test_schedulers_stop_at_last_epoch(pace: Pace) -> None:
    results = run_job(script(epochs=4, by_batch=False), workers=2, pace=pace, epochs=2)
    assert results == [(0.25, [False, True, True, True])] * 2


@pytest.mark.parametrize("epochs", [2, 3])
def test_notice_reports_that_later_epochs_train_nothing(epochs: int, capsys: Any) -> None:
    run_job(script(epochs=epochs, by_batch=False), workers=2, epochs=2)
    assert capsys.readouterr().err.count("and trains nothing") == epochs - 2


def test_finished_is_false_in_single_process() -> None:
    import paceline

    assert not paceline.init().finished
