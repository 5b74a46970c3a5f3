"""Gradients of several batches a step: none is left over at the end of an epoch, and a push weighs as many samples as
have a gradient in it.

The oracle is one process. In each step it steps with the mean of the gradients that the workers would have stepped
with alone, weighted by samples.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import parse_pace
from tests.support.jobs.driver import local_runtime, run_job

ACCUMULATION_STEPS = 2  # batches to a step


def data(samples: int, batch: int) -> DataLoader[Any]:
    made = torch.Generator().manual_seed(3)
    inputs = torch.randn(samples, 3, generator=made, dtype=torch.float64)
    return DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=batch)


def model() -> tuple[nn.Linear, optim.Optimizer]:
    net = nn.Linear(3, 1).to(torch.float64)
    with torch.no_grad():
        net.weight.fill_(0.1)
        net.bias.fill_(0.2)
    return net, optim.SGD(net.parameters(), lr=0.1, momentum=0.9)


def flat_parameters(net: nn.Module) -> list[float]:
    return [value for parameter in net.parameters() for value in parameter.detach().flatten().tolist()]


def compute_loss(net: nn.Module, batch: Sequence[torch.Tensor]) -> torch.Tensor:
    return nn.functional.mse_loss(net(batch[0]), batch[1])


Group = tuple[Sequence[Any], float]  # batches to a step, and what each batch's loss is divided by


def train_single_process(rounds: Sequence[Sequence[Group]]) -> list[float]:
    """Trains in one process. Each round lists what every worker brings to it."""
    net, optimizer = model()
    for round_ in rounds:
        total = sum(len(batch[0]) for batches, _ in round_ for batch in batches)
        optimizer.zero_grad()
        for batches, divided_by in round_:
            samples = sum(len(batch[0]) for batch in batches)
            for batch in batches:
                (compute_loss(net, batch) / divided_by * samples / total).backward()
        optimizer.step()
    return flat_parameters(net)


def split_into_full_steps(batches: Sequence[Any], workers: int) -> Sequence[Any]:
    """Cuts what is left for the last step into one batch for each worker, if each gets two samples."""
    whole = len(batches) // workers * workers
    samples = sum(len(batch[0]) for batch in batches[whole:])
    if samples < 2 * workers:
        return batches
    rest = [torch.cat(parts) for parts in zip(*batches[whole:], strict=True)]
    ends = [samples * worker // workers for worker in range(workers + 1)]
    return [*batches[:whole], *([part[start:end] for part in rest] for start, end in itertools.pairwise(ends))]


def batches_by_step(batches: Sequence[Any], workers: int) -> list[list[Group]]:
    """Returns the steps of an epoch. Batches are dealt in turn, ``ACCUMULATION_STEPS`` of them are one step, and the
    rest is the last."""
    cut_batches = split_into_full_steps(batches, workers)
    parts = [cut_batches[rank::workers] for rank in range(workers)]
    steps = -(-len(parts[0]) // ACCUMULATION_STEPS)
    cut = [
        [part[ACCUMULATION_STEPS * step : ACCUMULATION_STEPS * (step + 1)] for part in parts] for step in range(steps)
    ]
    return [[(group, float(ACCUMULATION_STEPS)) for group in round_ if group] for round_ in cut]


def assert_close(results: Sequence[list[float]], expected: list[float]) -> None:
    assert all(result == results[0] for result in results)
    assert results[0] == pytest.approx(expected, abs=1e-12)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "how",
    [
        {},
        {"servers": 1},
        {"elsewhere": True},
        {"workers": 3},
        pytest.param({"data": "served"}, marks=pytest.mark.local_workers),
    ],
    ids=lambda how: str([*how]),
)
@pytest.mark.parametrize("samples", [20, 22, 26, 30])
def test_accumulation_steps_with_every_batch(samples: int, how: dict[str, Any]) -> None:
    def body(run: Any) -> list[float]:
        net, optimizer = model()
        net, optimizer, loader = run.wrap(net, optimizer, data(samples, 4))
        for _ in range(2):
            optimizer.zero_grad()
            for number, batch in enumerate(loader):
                (compute_loss(net, batch) / ACCUMULATION_STEPS).backward()
                if (number + 1) % ACCUMULATION_STEPS == 0 or number + 1 == len(loader):
                    optimizer.step()
                    optimizer.zero_grad()
        return flat_parameters(net)

    how = {"workers": 2, **how}
    rounds = batches_by_step(list(data(samples, 4)), how["workers"])
    assert_close(run_job(body, **how), train_single_process(2 * rounds))


ZEROING: dict[str, Callable[[nn.Module, optim.Optimizer], None]] = {
    "the optimizer": lambda net, optimizer: optimizer.zero_grad(),
    "with zeros": lambda net, optimizer: optimizer.zero_grad(set_to_none=False),
    "the model": lambda net, optimizer: net.zero_grad(),
}


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("how", ZEROING)
def test_gradients_dropped_at_next_epoch_have_no_weight(how: str, elsewhere: bool) -> None:
    """There are six batches, and the last one is short. Worker 1 drops its gradient, so it weighs nothing in the first
    round of the next epoch."""

    def body(run: Any) -> list[float]:
        net, optimizer = model()
        net, optimizer, loader = run.wrap(net, optimizer, data(23, 4))
        for _ in range(2):
            for number, batch in enumerate(loader):
                if number % ACCUMULATION_STEPS == 0:
                    ZEROING[how](net, optimizer)
                (compute_loss(net, batch) / ACCUMULATION_STEPS).backward()
                if number % ACCUMULATION_STEPS == ACCUMULATION_STEPS - 1:
                    optimizer.step()
        return flat_parameters(net)

    first, _ = batches_by_step(list(data(23, 4)), 2)
    assert_close(run_job(body, elsewhere=elsewhere), train_single_process([first, first]))


@pytest.mark.sampled
@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("where", ["before backward", "behind it", "before zero_grad"])
@pytest.mark.parametrize("how", ZEROING)
def test_skipped_batch_has_no_weight(how: str, where: str, elsewhere: bool) -> None:
    """Worker 0 skips its second batch of four. Worker 1, whose last batch is short, skips none."""

    def body(run: Any) -> list[float]:
        net, optimizer = model()
        net, optimizer, loader = run.wrap(net, optimizer, data(30, 4))
        for number, batch in enumerate(loader):
            bad = number == 1 and run.rank == 0
            if bad and where == "before zero_grad":
                continue
            ZEROING[how](net, optimizer)
            if bad and where == "before backward":
                continue
            compute_loss(net, batch).backward()
            if bad:
                ZEROING[how](net, optimizer)
                continue
            optimizer.step()
        return flat_parameters(net)

    batches = list(data(30, 4))
    own, others = [batches[0], batches[4], batches[6]], batches[1::2]
    pairs = [[([batch], 1.0) for batch in pair] for pair in zip(own, others[:3], strict=True)]
    assert_close(run_job(body, elsewhere=elsewhere), train_single_process([*pairs, [([others[3]], 1.0)]]))


def test_shared_batch_is_weighted_by_both_optimizers() -> None:
    """As in adversarial training: the gradients of one optimizer are dropped after the backward pass of the other, but
    the batch still counts."""

    def body(run: Any) -> list[float]:
        (first, of_first), (second, of_second) = model(), model()
        first, of_first, second, of_second, loader = run.wrap(first, of_first, second, of_second, data(23, 4))
        for batch in loader:
            of_first.zero_grad()
            (compute_loss(first, batch) + compute_loss(second, batch)).backward()
            of_first.step()
            of_second.zero_grad()
            compute_loss(second, batch).backward()
            of_second.step()
        assert flat_parameters(first) == flat_parameters(second)
        return flat_parameters(first)

    rounds = [[([batch], 1.0) for batch in pair] for pair in zip(*[iter(data(23, 4))] * 2, strict=True)]
    assert_close(run_job(body), train_single_process(rounds))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("workers", [2, 3])
def test_steps_may_be_counted_by_loader_length_across_epochs(workers: int) -> None:
    """With 2 workers one has 5 batches an epoch and the other 4."""

    def train(net: nn.Module, optimizer: optim.Optimizer, loader: Any) -> list[float]:
        for epoch in range(1, 5):
            for number, batch in enumerate(loader):
                compute_loss(net, batch).backward()
                if (len(loader) * epoch + number) % ACCUMULATION_STEPS == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return flat_parameters(net)

    results = run_job(lambda run: train(*run.wrap(*model(), data(90, 10))), workers=workers)
    assert_close(results, train(*model(), data(90, 10 * workers)))


def test_batches_of_two_loaders_are_both_weighted() -> None:
    def body(run: Any) -> list[float]:
        net, optimizer = model()
        net, optimizer, some, more = run.wrap(net, optimizer, data(23, 4), data(11, 2))
        weights = []
        for batch, other in zip(some, more, strict=False):
            optimizer.zero_grad()
            (compute_loss(net, batch) + compute_loss(net, other)).backward()
            optimizer.step()
            weights.append(
                local_runtime(run).dist_optimizers[0].memory.worker_slots[run.rank].averaging_weight(run.step)
            )
        return weights

    assert run_job(body, elsewhere=False) == [[6.0, 6.0, 6.0], [6.0, 6.0, 4.0]]


def test_leftover_gradients_count_in_next_step() -> None:
    """The script asks for the length only before the epoch, and worker 0 has more batches than worker 1."""

    def body(run: Any) -> list[float]:
        net, optimizer = model()
        net, optimizer, loader = run.wrap(net, optimizer, data(26, 4))
        length, weights = len(loader), []
        for _ in range(2):
            for number, batch in enumerate(loader):
                (compute_loss(net, batch) / ACCUMULATION_STEPS).backward()
                if (number + 1) % ACCUMULATION_STEPS == 0 or number + 1 == length:
                    optimizer.step()
                    optimizer.zero_grad()
                    weights.append(
                        local_runtime(run).dist_optimizers[0].memory.worker_slots[run.rank].averaging_weight(run.step)
                    )
        return weights

    assert run_job(body, elsewhere=False) == [[8.0, 6.0, 8.0, 6.0], [8.0, 12.0]]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("ahead", [0, 1])
@pytest.mark.parametrize("pace", ["sync", "bounded:2", "async"])
def test_leases_leave_no_leftover_gradients(pace: str, ahead: int) -> None:
    """If a worker asks whether a batch is its last, the next batch is reserved for it, whatever the others draw."""

    def body(run: Any) -> list[int]:
        net, optimizer = model()
        source = data(91, 4)
        loader = DataLoader(source.dataset, batch_size=4, num_workers=ahead)
        net, optimizer, loader = run.wrap(net, optimizer, loader)
        left, read, first = 0, 0, len(loader)
        for _ in range(3):
            for number, batch in enumerate(loader):
                compute_loss(net, batch).backward()
                left, read = left + 1, read + len(batch[0])
                assert len(loader) in (number + 1, max(first, number + 2))
                if (number + 1) % ACCUMULATION_STEPS == 0 or number + 1 == len(loader):
                    optimizer.step()
                    optimizer.zero_grad()
                    left = 0
        return [left, read]

    results = run_job(body, workers=3, assign="lease", pace=parse_pace(pace), elsewhere=False)
    assert [left for left, _ in results] == [0, 0, 0]
    assert sum(read for _, read in results) == 3 * 91
