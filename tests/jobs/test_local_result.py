"""Local steps end with one model, and the outer momentum moves only weights that are being trained."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import prune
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


def train_until_break(run: Any) -> nn.ParameterList:
    model, loader, step = wrap(run)
    for index, _ in enumerate(loader):
        step()
        if index == 2:
            break
    return model


READS: dict[str, Callable[[Any], list[float]]] = {
    "state_dict": lambda model: [value.item() for value in model.state_dict().values()],
    "copy": lambda model: weights(copy.deepcopy(model)),
    "eval": lambda model: weights(model.eval()),
}


@here_and_remote
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize(("pace", "expected"), [("local:8", 4.5), ("overlap:8", 4.5), ("async:8", 9), ("async", 9)])
def test_read_after_break_gets_shared_model(pace: str, expected: float, read: str, elsewhere: bool) -> None:
    def body(run: Any) -> list[float] | None:
        model = train_until_break(run)
        return READS[read](model) if run.is_main else None

    assert on_workers(body, pace=parse_pace(pace), elsewhere=elsewhere) == [[expected] * 2, None]


@here_and_remote
@pytest.mark.parametrize("pace", ["async", "bounded:4", "async:2"])
def test_save_after_epoch_has_no_update_of_next_epoch(pace: str, elsewhere: bool) -> None:
    after_first_loop = threading.Barrier(2)  # else a worker may copy the weights only after the other's next step
    has_begun_next_epoch = threading.Event()

    def body(run: Any) -> list[float]:
        model, loader, step = wrap(run, 8)
        for _ in loader:
            step()
        after_first_loop.wait(30)
        saved = []
        if run.is_main:
            assert has_begun_next_epoch.wait(30)
            saved = READS["state_dict"](model)
        for index, _ in enumerate(loader):
            step()
            if index == 2:
                has_begun_next_epoch.set()
        return saved

    assert on_workers(body, pace=parse_pace(pace), elsewhere=elsewhere)[0] == [12.0] * 2


@here_and_remote
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("has_sum", [False, True])
@pytest.mark.parametrize(("readers", "expected"), [({0}, 6.0), ({0, 1}, 9.0)], ids=str)
def test_read_within_loop_gets_an_average_and_loses_no_step(
    readers: set[int], expected: float, has_sum: bool, read: str, elsewhere: bool
) -> None:
    """A worker that reads alone gets the average of step 4."""

    def body(run: Any) -> tuple[list[float], list[float]]:
        model, loader, step = wrap(run)
        seen = []
        for number, _ in enumerate(loader, 1):
            step()
            if number == 6 and run.rank in readers:
                seen = READS[read](model)
            if has_sum:
                run.sum(1)
        return seen, weights(model)

    assert on_workers(body, pace=parse_pace("local:4"), elsewhere=elsewhere)[0] == ([expected] * 2, [30.0] * 2)


@here_and_remote
def test_weights_put_back_after_evaluation_lose_no_step(elsewhere: bool) -> None:
    def body(run: Any) -> list[float]:
        model, loader, step = wrap(run)
        for number, _ in enumerate(loader, 1):
            step()
            if number == 6 and run.is_main:
                backup = copy.deepcopy(model.state_dict())
                model.load_state_dict({name: torch.ones(1) for name in backup})
                assert weights(model.eval()) == [1.0, 1.0]
                model.train().load_state_dict(backup)
        return weights(model)

    assert on_workers(body, pace=parse_pace("local:4"), elsewhere=elsewhere) == [[30.0] * 2] * 2


def test_moving_average_does_not_end_each_period() -> None:
    def body(run: Any) -> list[float]:
        model, loader, step = wrap(run, 8)
        history = []
        for _ in loader:
            step()
            history.append(model.state_dict()["0"].item())
        return history

    assert on_workers(body, pace=parse_pace("local:8"))[0] == [1.5, 2.5, 3.5, 4.5]


@here_and_remote
@pytest.mark.parametrize(("pace", "expected"), [("local:8", 4.5), ("overlap:8", 4.5), ("async:8", 9)])
@pytest.mark.parametrize("users", [{0}, {0, 1}], ids=str)
def test_edit_after_break_applies_to_shared_model(users: set[int], pace: str, expected: float, elsewhere: bool) -> None:
    def body(run: Any) -> list[float] | None:
        model = train_until_break(run)
        if run.rank not in users:
            return None
        model[0].data.square_()
        assert all(type(parameter) is nn.Parameter for parameter in model)
        return READS["state_dict"](model)

    with capture_notices() as notices:
        assert on_workers(body, pace=parse_pace(pace), elsewhere=elsewhere)[0] == [expected**2, expected]
    assert not any("not the average" in text for text in notices)


USES: dict[str, Callable[[Any], Any]] = {
    "no_grad": lambda layer: torch.no_grad()(layer)(torch.eye(2)),
    "inference_mode": lambda layer: torch.inference_mode()(layer)(torch.eye(2)),
    "prune": lambda layer: prune.remove(prune.l1_unstructured(layer, "weight", 1), "weight").state_dict()["weight"],
}


@here_and_remote
@pytest.mark.parametrize("use", USES)
def test_use_after_break_gets_shared_model_without_eval(use: str, elsewhere: bool) -> None:
    """Worker 0's own weights are [3, 6], so it would prune the other one."""

    def body(run: Any) -> list[float] | None:
        layer = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(layer.weight)
        _, optimizer, loader = run.wrap(layer, optim.SGD(layer.parameters(), 1.0), DataLoader(range(40)))
        for index, _ in enumerate(loader):
            optimizer.zero_grad()
            (-layer(torch.tensor([1.0 + 4 * run.rank, 2.0]))).backward()
            optimizer.step()
            if index == 2:
                break
        optimizer.zero_grad()
        return USES[use](layer).flatten().tolist() if run.is_main else None

    expected = [9.0, 0.0 if use == "prune" else 6.0]
    assert on_workers(body, pace=parse_pace("local:8"), elsewhere=elsewhere)[0] == expected


def test_saving_weights_edited_before_average_warns() -> None:
    def body(run: Any) -> None:
        model, _, step = wrap(run)
        step()
        nn.init.zeros_(model[0])
        model.state_dict()

    with capture_notices() as notices:
        on_workers(body, pace=parse_pace("local:8"))
    assert sum("not the average" in text and "run.barrier()" in text for text in notices) == 1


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
def test_restored_weights_train_as_at_first(elsewhere: bool) -> None:
    def body(run: Any) -> bool:
        model, loader, step = wrap(run, 16)
        initial = copy.deepcopy(model.state_dict())
        history = []
        for _ in range(2):
            for _ in loader:
                step()
            history.append(weights(model))
            run.barrier()
            model.load_state_dict(initial)
        return history[0] == history[1]

    assert on_workers(body, pace=parse_pace("local:4:nesterov"), elsewhere=elsewhere) == [True] * 2


@here_and_remote
def test_outer_step_does_not_scale_an_edit(elsewhere: bool) -> None:
    def body(run: Any) -> float:
        model, loader, step = wrap(run, 8)
        nn.init.constant_(model[0], 100.0)
        for _ in loader:
            step()
        return weights(model)[0]

    assert on_workers(body, pace=parse_pace("local:4:nesterov"), elsewhere=elsewhere) == [106.0] * 2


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
