"""Local steps end with one model, and the outer momentum moves only weights that are being trained."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from paceline.paces import parse_pace
from tests.support.jobs.driver import local_runtime
from tests.support.jobs.pacing import on_workers
from tests.support.jobs.step_scripts import capture_notices

here_and_remote = pytest.mark.parametrize("elsewhere", [False, True])


def wrap(run: Any, num_samples: int = 40) -> tuple[nn.ParameterList, Any, Callable[[], None]]:
    """Returns a model with two optimizers, a loader, and a step that adds rank + 1 to each weight."""
    model = nn.ParameterList([torch.zeros(1), torch.zeros(1)])
    _, *optimizers, loader = run.wrap(model, *(optim.SGD([p], 1.0) for p in model), DataLoader(range(num_samples)))

    def step() -> None:
        model.zero_grad()
        (-(run.rank + 1) * (model[0] + model[1])).backward()
        for optimizer in optimizers:
            optimizer.step()

    return model, loader, step


def weights(model: nn.ParameterList) -> list[float]:
    return [parameter.item() for parameter in model]


@here_and_remote
@pytest.mark.parametrize(("pace", "expected"), [("local:8", 4.5), ("async:8", 9.0)])
@pytest.mark.parametrize("is_closed", [False, True])
def test_barrier_averages_unfinished_loop(is_closed: bool, pace: str, expected: float, elsewhere: bool) -> None:
    def body(run: Any) -> list[float]:
        model, loader, step = wrap(run)
        batches = iter(loader)
        for _ in range(3):
            next(batches)
            step()
        if is_closed:
            del batches
        run.barrier()
        return weights(model)

    assert on_workers(body, pace=parse_pace(pace), elsewhere=elsewhere) == [[expected] * 2] * 2


@here_and_remote
@pytest.mark.parametrize("save", [nn.Module.state_dict, copy.deepcopy])
@pytest.mark.parametrize("ending", ["break", "barrier", "epoch"])
def test_saving_own_weights_warns(ending: str, save: Callable[[nn.Module], object], elsewhere: bool) -> None:
    def body(run: Any) -> None:
        model, loader, step = wrap(run)
        for index, _ in enumerate(loader):
            step()
            if ending != "epoch" and index == 2:
                break
        if ending == "barrier":
            run.barrier()
        if run.is_main:
            save(model)
        run.barrier()

    with capture_notices() as notices:
        on_workers(body, pace=parse_pace("local:8"), elsewhere=elsewhere)
    assert sum("not the average" in text and "run.barrier()" in text for text in notices) == (ending == "break")


@pytest.mark.parametrize("options", [{}, {"elsewhere": True}, {"elsewhere": True, "hosts": "ab", "codec": "int4"}])
def test_outer_momentum_leaves_frozen_weight(options: dict[str, Any]) -> None:
    def body(run: Any) -> list[list[float]]:
        model, loader, step = wrap(run, 16)
        history = []
        for _ in range(2):
            for _ in loader:
                step()
            model[0].requires_grad_(False)
            history.append(weights(model))
        return history

    for before, after in on_workers(body, pace=parse_pace("local:4:nesterov"), **options):
        assert after[0] == before[0]
        assert after[1] > before[1]


@here_and_remote
@pytest.mark.parametrize("is_loaded", [True, False])
def test_restored_weights_train_as_at_first_or_warn(is_loaded: bool, elsewhere: bool) -> None:
    def body(run: Any) -> bool:
        model, loader, step = wrap(run, 16)
        initial = copy.deepcopy(model.state_dict())
        history = []
        for _ in range(2):
            for _ in loader:
                step()
            history.append(weights(model))
            run.barrier()
            if is_loaded:
                model.load_state_dict(initial)
            else:
                nn.init.zeros_(model[0])
        return history[0] == history[1]

    with capture_notices() as notices:
        assert on_workers(body, pace=parse_pace("local:4:nesterov"), elsewhere=elsewhere) == [is_loaded] * 2
    assert sum("load_state_dict" in text for text in notices) == (not is_loaded)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("hosts", [("", "a"), (), ("", "a", "b")], ids=str)
@pytest.mark.parametrize("pace", ["local:4", "local:6", "sync"])
def test_step_limit_reaches_both_optimizers(pace: str, hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> list[float]:
        model, loader, step = wrap(run)
        for _ in loader:
            step()
        return weights(model)

    workers = len(hosts) or 2
    results = on_workers(body, workers=workers, pace=parse_pace(pace), steps=6, hosts=hosts, elsewhere=bool(hosts))
    assert results == [pytest.approx([3.0 * (workers + 1)] * 2)] * workers


@pytest.mark.sampled
@here_and_remote
@pytest.mark.parametrize("has_sum", [True, False])
@pytest.mark.parametrize("pace", ["local:500", "async:500", "async", "bounded:1", "sync"])
def test_ctrl_c_leaves_same_steps_in_both_optimizers(pace: str, has_sum: bool, elsewhere: bool) -> None:
    """The workers learn of the stop in different steps, and may wait for each other in ``run.sum``."""

    def body(run: Any) -> list[float] | None:
        model, loader, step = wrap(run, 3000)
        try:
            for index, _ in enumerate(loader):
                step()
                if has_sum:
                    run.sum(1)
                if (run.rank, index) == (1, 3):
                    local_runtime(run).context.run_state.set_interrupt()
        except KeyboardInterrupt:
            return weights(model)
        return None

    results = on_workers(body, workers=3, pace=parse_pace(pace), elsewhere=elsewhere)
    assert results[0][0] > 0
    assert results == [[results[0][0]] * 2] * 3
