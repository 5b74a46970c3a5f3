"""Frozen parameters are not exchanged; unfrozen or added later they train as in one process."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from paceline.paces import Async, Local
from tests.support.jobs.driver import run_job

_BATCH = 12
_INPUTS = torch.randn(48, 4, dtype=torch.float64)  # made once: workers are threads here, with one random state
_MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1)).double()


def all_given(model: nn.Module) -> optim.Optimizer:
    return optim.AdamW(model.parameters(), lr=0.05)


def head_given(model: nn.Module) -> optim.Optimizer:
    return optim.AdamW(model[2].parameters(), lr=0.05)


def train(
    run: Any,
    make: Callable[[Any], optim.Optimizer],
    workers: int = 1,
    epochs: int = 3,
    within: bool = False,
    clip: Callable[[Any], object] = lambda _: None,
) -> list[float]:
    """Trains only the head in the first epoch, then all layers. ``within``: the body is unfrozen in the middle of an
    epoch."""
    model = copy.deepcopy(_MODEL)
    model[0].requires_grad_(False)
    optimizer = make(model)
    loader = DataLoader(TensorDataset(_INPUTS, _INPUTS.sum(1, keepdim=True)), batch_size=_BATCH // workers)
    if run is not None:
        model, optimizer, loader = run.wrap(model, optimizer, loader)
    for epoch in range(epochs):
        for step, (inputs, targets) in enumerate(loader):
            if epoch == 1 and step == (2 if within else 0):
                model[0].requires_grad_(True)
                if make is head_given:
                    optimizer.add_param_group({"params": list(model[0].parameters()), "lr": 0.01})
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            clip(model)
            optimizer.step()
    if run is not None:
        assert run.step == 4 * epochs or run.finished
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


@pytest.mark.parametrize("make", [all_given, head_given])
@pytest.mark.parametrize(("workers", "servers", "within"), [(1, 0, False), (2, 0, True), (3, 0, False), (2, 2, False)])
def test_unfrozen_parameters_match_single_process(
    make: Callable[[Any], optim.Optimizer], workers: int, servers: int, within: bool
) -> None:
    expected = train(None, make, within=within)
    for found in run_job(lambda run: train(run, make, workers, within=within), workers=workers, servers=servers):
        assert found == pytest.approx(expected, abs=1e-10)


def clip_all(model: Any) -> None:
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)


def clip_body(model: Any) -> None:
    nn.utils.clip_grad_norm_(model[0].parameters(), 0.1)


def clip_in_two_calls(model: Any) -> None:
    norm = nn.utils.get_total_norm([parameter.grad for parameter in model.parameters() if parameter.grad is not None])
    nn.utils.clip_grads_with_norm_(model.parameters(), 0.5, norm)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("clip", [clip_all, clip_body, clip_in_two_calls])
@pytest.mark.parametrize(
    ("make", "workers", "options"),
    [(all_given, 2, {}), (head_given, 1, {}), (head_given, 2, {"elsewhere": True, "hosts": ("", "b")})],
)
def test_clipping_of_unfrozen_parameters_matches_single_process(
    clip: Callable[[Any], None], make: Callable[[Any], optim.Optimizer], workers: int, options: dict[str, Any]
) -> None:
    expected = train(None, make, within=True, clip=clip)
    for found in run_job(lambda run: train(run, make, workers, within=True, clip=clip), workers=workers, **options):
        assert found == pytest.approx(expected, abs=1e-10)


def test_clipping_of_parameters_unfrozen_after_last_step_changes_nothing() -> None:
    expected = train(None, all_given, epochs=1, clip=clip_all)
    for found in run_job(lambda run: train(run, all_given, 2, clip=clip_all), steps=4):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("make", [all_given, head_given])
def test_unfrozen_parameters_train_across_hosts(make: Callable[[Any], optim.Optimizer]) -> None:
    expected = train(None, make)
    for found in run_job(lambda run: train(run, make, 2), workers=2, elsewhere=True, hosts=("", "b")):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("pace", [Async(), Local(3)], ids=str)
def test_unfrozen_parameters_train_at_other_paces(pace: Any, elsewhere: bool) -> None:
    first, second = run_job(lambda run: train(run, all_given, 2), workers=2, pace=pace, elsewhere=elsewhere)
    assert first == second
    assert first[:24] != _MODEL[0].weight.flatten().tolist()


def replace_layer(model: nn.Module, optimizer: optim.Optimizer) -> None:
    """Puts a new layer in place of one of the same size."""
    model[2] = copy.deepcopy(_MODEL[2])  # type: ignore[operator]
    optimizer.param_groups[1]["params"] = list(model[2].parameters())  # type: ignore[index]


def remove_group(model: nn.Module, optimizer: optim.Optimizer) -> None:
    del optimizer.param_groups[0]


@pytest.mark.parametrize("change", [replace_layer, remove_group])
@pytest.mark.parametrize(("workers", "options"), [(1, {}), (3, {}), (2, {"elsewhere": True, "hosts": ("", "b")})])
def test_optimizer_parameters_can_be_replaced_and_removed(
    change: Callable[..., None], workers: int, options: dict[str, Any]
) -> None:
    def body(run: Any) -> list[float]:
        model = copy.deepcopy(_MODEL)
        optimizer: Any = optim.AdamW([{"params": layer.parameters()} for layer in (model[0], model[2])], lr=0.05)
        data = TensorDataset(_INPUTS, _INPUTS.sum(1, keepdim=True))
        loader: Any = DataLoader(data, _BATCH // (workers if run else 1))
        if run is not None:
            model, optimizer, loader = run.wrap(model, optimizer, loader)
        for epoch in range(3):
            if epoch == 1:
                change(model, optimizer)
            for inputs, targets in loader:
                optimizer.zero_grad()
                (model(inputs) - targets).square().mean().backward()
                optimizer.step()
        return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()

    expected = body(None)
    for found in run_job(body, workers=workers, **options):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.parametrize("hosts", [(), ("", "b")], ids=["here", "elsewhere"])
@pytest.mark.parametrize("pace", [Async(), Async(3), Local(3)], ids=str)
def test_unfreezing_mid_epoch_loses_no_gradient(pace: Any, hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> list[float]:
        counts, other = (nn.Parameter(torch.zeros(size, dtype=torch.float64)) for size in (16, 1))
        other.requires_grad_(False)
        loader = DataLoader(TensorDataset(torch.arange(16)))
        optimizer, loader = run.wrap(optim.SGD([counts, other], lr=1.0), loader)
        for step, (number,) in enumerate(loader):
            other.requires_grad_(step >= 4)
            counts.grad = torch.zeros_like(counts)
            counts.grad[number] = -1.0
            optimizer.step()
        run.barrier()
        return list(counts.tolist())

    each = 0.5 if pace.averages_parameters else 1.0  # of two workers, whose results are averaged
    assert run_job(body, pace=pace, elsewhere=bool(hosts), hosts=hosts) == [[each] * 16] * 2


def test_frozen_body_is_not_exchanged() -> None:
    def body(run: Any) -> tuple[int, int]:
        model = nn.Sequential(nn.Linear(300, 300), nn.Linear(300, 1))
        model[0].requires_grad_(False)
        optimizer = all_given(model)
        run.wrap(model, optimizer)
        return run.worker.dist_optimizers[0].spec.param_layout.numel, len(
            optimizer.state_dict()["param_groups"][0]["params"]
        )

    assert run_job(body) == [(301, 4)] * 2


def test_optimizer_without_trainable_parameters_is_rejected() -> None:
    def body(run: Any) -> None:
        model = nn.Linear(2, 1).requires_grad_(False)
        run.wrap(model, optim.SGD(model.parameters(), lr=0.1))

    with pytest.raises(ConfigError, match="all its parameters are frozen"):
        run_job(body)


def test_only_differing_buffers_are_copied() -> None:
    def body(run: Any) -> tuple[float, float, int]:
        model = nn.BatchNorm1d(2000)
        model.running_mean.fill_(run.rank + 1.0)
        model.running_var.fill_(3.0)
        run.wrap(model)
        return model.running_mean.mean().item(), model.running_var.mean().item(), run.num_workers

    assert run_job(body, workers=3) == [(1.0, 3.0, 3)] * 3
    assert run_job(body, workers=2, elsewhere=True, hosts=("b", "c"), servers=1) == [(1.0, 3.0, 2)] * 2


def test_identical_frozen_parameters_are_not_sent() -> None:
    def body(run: Any) -> int:
        model = nn.Linear(300, 300).requires_grad_(False)
        for parameter in model.parameters():
            parameter.fill_(0.5)
        run.wrap(model)
        return int(run.worker.runtime.channel.inbox.received_bytes)

    assert max(run_job(body, elsewhere=True, hosts=("b", "c"))) < 300 * 300


def test_frozen_parameter_is_sent_only_to_worker_that_differs() -> None:
    def body(run: Any) -> tuple[list[float], bool]:
        model = nn.Linear(300, 300, bias=False).requires_grad_(False)
        model.weight.fill_(0.5 + (run.rank == 2))
        run.wrap(model)
        return model.weight.unique().tolist(), run.worker.runtime.channel.inbox.received_bytes > 300 * 300

    found = run_job(body, workers=3, elsewhere=True, hosts=("b", "c", "d"))
    assert found == [([0.5], False), ([0.5], False), ([0.5], True)]
