"""Two wrapped optimizers and one ``clip_grad_norm_`` over both: the norm is that of all workers, whichever have
gradients."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import clip_grads_with_norm_, get_total_norm  # before any run, as scripts do
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from tests.support.jobs.driver import run_job

BATCH = 4
# By batch: 1 if it has anything for the first net, 2 for the second, 3 for both. The passes of two workers are uneven.
FOR = (3, 1, 2, 1, 1, 1, 0, 3, 0, 0, 2, 3, 1)
# Where workers are: local ones; both beside the coordinator; the second on a host of its own; both away from the
# coordinator; hosts with several; hosts that average in shares.
PLACES: dict[str, dict[str, Any]] = {
    "local": {"elsewhere": False},
    "server": {"elsewhere": False, "servers": 1},
    "three": {"elsewhere": False, "workers": 3},
    "beside": {"elsewhere": True, "hosts": ("", "")},
    "two hosts": {"elsewhere": True, "hosts": ("", "b")},
    "away": {"elsewhere": True, "hosts": ("a", "b")},
    "a host of two": {"elsewhere": True, "hosts": ("", "b", "b"), "workers": 3},
    "shares": {"elsewhere": True, "hosts": ("", "b", "c"), "workers": 3},
    "shares of several": {"elsewhere": True, "hosts": ("", "b", "c", "b", ""), "workers": 5},
}
places = pytest.mark.parametrize("how", PLACES.values(), ids=PLACES)


def make_nets() -> list[nn.Module]:
    torch.manual_seed(3)
    return [nn.Linear(5, 3).to(torch.float64), nn.Linear(5, 2).to(torch.float64)]


def make_data() -> TensorDataset:
    generator = torch.Generator().manual_seed(7)
    x = torch.randn(BATCH * len(FOR), 5, generator=generator, dtype=torch.float64)
    return TensorDataset(x, torch.tensor([number for number in FOR for _ in range(BATCH)]))


def backward(nets: list[nn.Module], x: torch.Tensor, net_indices: torch.Tensor) -> None:
    """Computes gradients. A net is not called, and so has none, if no sample of the batch is for it."""
    for place, net in enumerate(nets):
        chosen = net_indices.bitwise_and(1 << place).ne(0)
        if chosen.any():
            (net(x).pow(2).sum(1) * chosen).mean().backward()


def train_steps(nets: list[nn.Module], optimizers: list[Any], loader: Any) -> list[float]:
    """Trains, and returns all norms, then all parameters."""
    norms = []
    both = [p for net in nets for p in net.parameters()]
    for x, net_indices in loader:
        for optimizer in optimizers:
            optimizer.zero_grad()
        backward(nets, x, net_indices)
        norms.append(float(nn.utils.clip_grad_norm_(both, 0.3)))
        for optimizer in optimizers:
            optimizer.step()
    return norms + [value for p in both for value in p.flatten().tolist()]


def make_optimizers(nets: list[nn.Module]) -> list[Any]:
    return [optim.SGD(nets[0].parameters(), lr=0.1, momentum=0.9), optim.Adam(nets[1].parameters(), lr=0.01)]


@pytest.mark.slow
@pytest.mark.sampled
@places
def test_norm_covers_both_optimizers_if_worker_lacks_gradient(how: dict[str, Any]) -> None:
    """A worker may have no gradient for one of the two optimizers. It still gets the norm over both, like the
    others."""
    common = make_nets()

    def body(run: Any) -> list[float]:
        nets = copy.deepcopy(common)
        optimizers = [run.wrap(optimizer) for optimizer in make_optimizers(nets)]
        return train_steps(nets, optimizers, run.wrap(DataLoader(make_data(), batch_size=BATCH)))

    results = run_job(body, **{"workers": 2} | how)
    workers = how.get("workers", 2)
    expected = train_steps(common, make_optimizers(common), DataLoader(make_data(), batch_size=BATCH * workers))
    # Who has no gradient at all is told the norm in single precision, as torch makes it.
    assert results[0] == pytest.approx(expected, rel=1e-7, abs=1e-9)
    for result in results[1:]:
        assert result[-1 - 17 :] == results[0][-1 - 17 :]


# Which of two optimizers' parameters each worker clips, and whether before the step of the first.
@pytest.mark.slow
@pytest.mark.sampled
@places
@pytest.mark.parametrize(("main", "other"), [((0, 1), (0,)), ((0, 1), (1,)), ((0,), (1,)), ((1,), ()), ((0, 1), ())])
@pytest.mark.parametrize("swapped", [False, True])
def test_clipping_different_parameters_raises(
    main: tuple[int, ...], other: tuple[int, ...], swapped: bool, how: dict[str, Any]
) -> None:
    common = make_nets()

    def body(run: Any) -> None:
        nets = copy.deepcopy(common)
        optimizers = [run.wrap(optimizer) for optimizer in make_optimizers(nets)]
        clipped = main if run.is_main is not swapped else other
        for net in nets:
            net(torch.ones(4, 5, dtype=torch.float64)).sum().backward()
        if clipped:
            nn.utils.clip_grad_norm_([p for place in clipped for p in nets[place].parameters()], 0.3)
        for optimizer in optimizers:
            optimizer.step()

    with pytest.raises(
        ConfigError, match=r"that worker . left out|worker . called clip_grad_norm_ before optimizer step 1, worker"
    ):
        run_job(body, **{"workers": 2} | how)


@places
def test_clip_option_applies_to_worker_without_gradient(how: dict[str, Any]) -> None:
    """Only worker 0 has a gradient; the option ``clip`` still scales the step of all workers."""

    def body(run: Any) -> list[float]:
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = run.wrap(optim.SGD([weight], lr=1.0))
        if run.is_main:
            (weight * torch.tensor([3.0, 0.0, 4.0])).sum().backward()
        optimizer.step()
        run.barrier()
        return weight.tolist()

    for result in run_job(body, clip=0.5, **{"workers": 2} | how):
        assert result == pytest.approx([-0.3, 0.0, -0.4], rel=1e-5)


def clip_with_total_norm(net: nn.Module, optimizer: Any, loader: Any) -> list[float]:
    """As torch documents ``clip_grad_norm_``: ``get_total_norm``, then ``clip_grads_with_norm_``."""
    norms = []
    for x, _ in loader:
        optimizer.zero_grad()
        net(x).pow(2).sum(1).mean().backward()
        norm = get_total_norm([p.grad for p in net.parameters()])
        clip_grads_with_norm_(net.parameters(), 0.3, norm)
        norms.append(float(norm))
        optimizer.step()
    return norms + [value for p in net.parameters() for value in p.flatten().tolist()]


@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("servers", [0, 2])
def test_get_total_norm_is_global(workers: int, servers: int) -> None:
    common = make_nets()[0]

    def body(run: Any) -> list[float]:
        net = copy.deepcopy(common)
        optimizer = optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
        return clip_with_total_norm(*run.wrap(net, optimizer, DataLoader(make_data(), batch_size=BATCH)))

    result = run_job(body, workers=workers, servers=servers)[0]
    optimizer = optim.SGD(common.parameters(), lr=0.1, momentum=0.9)
    loader = DataLoader(make_data(), batch_size=BATCH * workers)
    assert result == pytest.approx(clip_with_total_norm(common, optimizer, loader), rel=1e-10)


def test_get_total_norm_reports_worker_without_gradients() -> None:
    def body(run: Any) -> None:
        weight = nn.Parameter(torch.ones(3))
        optimizer = run.wrap(optim.SGD([weight], lr=1.0))
        if run.is_main:
            weight.sum().backward()
        clip_grads_with_norm_([weight], 1.0, get_total_norm([weight.grad] if run.is_main else []))
        optimizer.step()

    with pytest.raises(
        ConfigError, match="worker 0 called clip_grad_norm_ before optimizer step 1, worker 1 did not"
    ) as caught:
        run_job(body, workers=2)
    assert "clip_grad_norm_" in caught.value.fix


def test_norms_of_other_tensors_stay_local() -> None:
    def body(run: Any) -> float:
        weight = nn.Parameter(torch.ones(3))
        run.wrap(optim.SGD([weight], lr=1.0))
        weight.sum().backward()
        return float(get_total_norm([torch.tensor([3.0, 4.0]) * run.rank]))

    assert run_job(body, workers=2) == [0.0, 5.0]


def test_clipping_untrained_parameters_is_rejected_with_fix() -> None:
    """An example is a model whose head is trained alone, while its body is not frozen."""

    def body(run: Any) -> None:
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
        run.wrap(model, optim.SGD(model[1].parameters(), lr=0.1))
        model(torch.ones(1, 2)).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    with pytest.raises(ConfigError, match="got 4 gradients, but 2 of them belong to no wrapped optimizer") as e:
        run_job(body)
    assert "requires_grad_(False)" in e.value.fix
