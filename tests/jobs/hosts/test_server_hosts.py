"""Claims about servers on several hosts: where they are makes no difference to a run.

The oracle is the same job with all servers and workers on one host. Where its bits are not defined, each sample counts
once.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.hosts.allreduce import gradient_buckets
from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job
from tests.support.jobs.remote_training import (
    EPOCHS,
    OPTIMIZER_FACTORIES,
    SAMPLES,
    CountingOptimizer,
    count,
    train,
    train_alternating_tables,
    train_embedding,
    train_irregular_steps,
    with_fixed_weights,
)
from tests.support.jobs.training_loops import train_and_evaluate

# So many servers on so many hosts: one elsewhere, two on one host, on two.
SERVER_PLACEMENTS = {"1 of 2": (2, 2), "2 of 4": (4, 2), "2 of 3": (3, 3)}
spreads = pytest.mark.parametrize("spread", SERVER_PLACEMENTS.values(), ids=SERVER_PLACEMENTS)


def run_on_separate_hosts(
    body: Callable[[Any], Any], spread: tuple[int, int] = (2, 2), workers: int = 2, **options: Any
) -> list[Any]:
    """Runs the job with every worker on a host of its own."""
    servers, hosts = spread
    names = [f"w{worker}" for worker in range(workers)]
    job_options = {"servers": servers, "server_hosts": hosts, "servers_apart": True, "engine": "torchrun"}
    return run_job(body, workers=workers, elsewhere=True, hosts=names, **job_options, **_plain(options))


def run_locally(
    body: Callable[[Any], Any], spread: tuple[int, int] = (2, 2), workers: int = 2, **options: Any
) -> list[Any]:
    return run_job(body, workers=workers, elsewhere=False, servers=spread[0], **_plain(options))


def _plain(options: dict[str, Any]) -> dict[str, Any]:
    return options | ({"pace": parse_pace(options["pace"])} if "pace" in options else {})


@pytest.mark.slow
@pytest.mark.sampled
@spreads
@pytest.mark.parametrize("make", OPTIMIZER_FACTORIES.values(), ids=OPTIMIZER_FACTORIES)
def test_sync_steps_match_bitwise(make: Callable[[Any], optim.Optimizer], spread: tuple[int, int]) -> None:
    assert run_on_separate_hosts(lambda run: train(run, make), spread) == run_locally(
        lambda run: train(run, make), spread
    )


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("how", [{"norm": True}, {"clip": True}], ids=str)
def test_sync_steps_match_bitwise_with_batch_norm_and_clipping(how: dict[str, bool]) -> None:
    there = run_on_separate_hosts(lambda run: train(run, OPTIMIZER_FACTORIES["adam"], **how))
    assert there == run_locally(lambda run: train(run, OPTIMIZER_FACTORIES["adam"], **how))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("bucket_bytes", [64, gradient_buckets.BUCKET_BYTES])
def test_overlapped_gradients_do_not_count_before_step(bucket_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Passes are uneven, too: a worker that comes back from the end of one asks the servers for what it has missed."""
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", bucket_bytes)
    monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)
    assert run_on_separate_hosts(train_irregular_steps) == run_locally(train_irregular_steps)


@pytest.mark.slow
@pytest.mark.sampled
@spreads
@pytest.mark.parametrize("kind", [optim.SGD, optim.SparseAdam, optim.Adagrad])
def test_rows_go_to_owning_server(kind: Callable[..., optim.Optimizer], spread: tuple[int, int]) -> None:
    assert run_on_separate_hosts(lambda run: train_embedding(run, lambda p: kind(p, lr=0.1)), spread) == run_locally(
        lambda run: train_embedding(run, lambda p: kind(p, lr=0.1)), spread
    )


@pytest.mark.slow
@pytest.mark.sampled
@spreads
def test_rows_of_earlier_step_do_not_count_again(spread: tuple[int, int]) -> None:
    assert run_on_separate_hosts(train_alternating_tables, spread) == run_locally(train_alternating_tables, spread)


@pytest.mark.slow
@pytest.mark.sampled
@spreads
@pytest.mark.parametrize("pace", ["quorum:1", "quorum:2", "bounded:0", "bounded:2", "async"])
def test_each_sample_counts_once_per_epoch(pace: str, spread: tuple[int, int]) -> None:
    for counts in run_on_separate_hosts(count, spread, workers=3, pace=pace):
        assert counts == [float(EPOCHS)] * SAMPLES


@pytest.mark.slow
@pytest.mark.sampled
# the last of them has the parameters: one elsewhere, or one beside the coordinator
@pytest.mark.parametrize("servers", [2, 3])
@pytest.mark.parametrize("pace", ["quorum:1", "bounded:2", "async"])
def test_worker_has_all_pushes_at_epoch_end(pace: str, servers: int) -> None:
    """That includes what others have pushed while its own last step was being sent. A faster worker may be in the next
    pass."""

    def body(run: Any) -> list[list[float]]:
        counts = nn.Parameter(torch.zeros(12, dtype=torch.float64))
        batches = DataLoader(TensorDataset(torch.arange(12)), batch_size=2)
        optimizer, loader = run.wrap(CountingOptimizer([counts]), batches)
        seen = []
        for _ in range(40):
            for (numbers,) in loader:
                counts.grad = torch.zeros_like(counts)
                counts.grad[numbers] = 1.0
                optimizer.step()
            seen.append(counts.tolist())
        return seen

    for seen in run_on_separate_hosts(body, (servers, 2), workers=3, pace=pace):
        for epoch, values in enumerate(seen, 1):
            assert all(epoch <= value <= min(epoch + 1, 40) for value in values), (epoch, values)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"staleness_damping": True}, {"compensate": 0.1}, {"clip": 0.5}], ids=str)
def test_single_async_worker_matches_local(options: dict[str, Any]) -> None:
    job_options = options | {"pace": "async", "workers": 1}
    assert run_on_separate_hosts(lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), **job_options) == run_locally(
        lambda run: train(run, OPTIMIZER_FACTORIES["adam"]), **job_options
    )


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("kind", [optim.SGD, optim.SparseAdam, optim.Adagrad])
def test_single_async_worker_matches_local_with_rows(kind: Callable[..., optim.Optimizer]) -> None:
    def body(run: Any) -> list[float]:
        return train_embedding(run, lambda p: kind(p, lr=0.1))

    assert run_on_separate_hosts(body, workers=1, pace="async") == run_locally(body, workers=1, pace="async")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_optimizer_state_is_exposed_and_loaded(pace: str) -> None:
    def body(run: Any) -> tuple[float, float]:
        weight = nn.Parameter(torch.zeros(300))
        optimizer = run.wrap(optim.Adam([weight], lr=0.1))
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        run.barrier()
        state = copy.deepcopy(optimizer.state_dict())
        run.barrier()
        optimizer.load_state_dict(state)
        run.barrier()
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        again = optimizer.state_dict()
        return float(state["state"][0]["exp_avg"].sum()), float(again["state"][0]["exp_avg"].sum())

    assert run_on_separate_hosts(body, workers=1, pace=pace) == run_locally(body, workers=1, pace=pace)
    assert run_on_separate_hosts(body, pace="sync") == run_locally(body, pace="sync")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_loaded_model_state_reaches_all(pace: str) -> None:
    """The optimizer's state does not change."""

    def body(run: Any) -> list[float]:
        net = with_fixed_weights(nn.Linear(64, 4, bias=False))
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0, momentum=0.5))
        net.weight.grad = torch.ones_like(net.weight)
        optimizer.step()
        run.barrier()
        net.load_state_dict({"weight": torch.full((4, 64), 3.0)})
        run.barrier()
        net.weight.grad = torch.ones_like(net.weight)
        optimizer.step()
        run.barrier()
        return sorted(set(net.weight.detach().flatten().tolist()))

    workers = 2 if pace == "sync" else 1
    assert run_on_separate_hosts(body, workers=workers, pace=pace) == run_locally(body, workers=workers, pace=pace)


@pytest.mark.slow
def test_nonfinite_gradient_is_dropped() -> None:
    def body(run: Any) -> list[float]:
        weight = nn.Parameter(torch.zeros(300, dtype=torch.float64))
        optimizer = run.wrap(optim.SGD([weight], lr=0.1))
        for step in range(4):
            weight.grad = torch.ones_like(weight)
            if step == 1 + run.rank:
                weight.grad[7] = torch.nan
            optimizer.step()
        run.barrier()
        return list(weight.detach().tolist())

    assert run_on_separate_hosts(body) == run_locally(body)


@pytest.mark.slow
def test_two_optimizers_have_separate_ranges() -> None:
    def body(run: Any) -> list[float]:
        net = with_fixed_weights(nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 1)).to(torch.float64))
        first, second = optim.Adam(net[0].parameters(), lr=0.01), optim.SGD(net[1].parameters(), lr=0.01)
        data = TensorDataset(torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(3), dtype=torch.float64))
        net, first, second, loader = run.wrap(net, first, second, DataLoader(data, batch_size=4))
        for _ in range(EPOCHS):
            for (inputs,) in loader:
                first.zero_grad()
                second.zero_grad()
                net(inputs).pow(2).mean().backward()
                first.step()
                second.step()
        run.barrier()
        return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]

    assert run_on_separate_hosts(body) == run_locally(body)


@pytest.mark.slow
def test_store_is_stepped_by_coordinator() -> None:
    def body(run: Any) -> float:
        store = run.store(value=torch.zeros(8))
        run.barrier()
        store.push(value=torch.ones(8))
        store.wait()
        run.barrier()
        return float(store.pull("value").sum())

    assert run_on_separate_hosts(body, pace="async") == run_locally(body, pace="async")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["none", "int8"])
def test_nonfinite_gradients_count_on_no_server(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes gradients that servers got before the step. With a codec, gradients of 64 bits are sent
    uncompressed."""
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", 64)
    monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)

    def body(run: Any) -> Any:
        return train_and_evaluate(run, bad=1)

    assert run_on_separate_hosts(body, codec=codec) == run_locally(body)
