"""A loader with ``prefetch_hook`` tells each batch one batch early, and training is the same as without."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn, optim
from torch.utils.data import DataLoader, Dataset, IterableDataset

from paceline.config import ASSIGN_MODES
from paceline.paces import Async, Bounded, Pace, Quorum
from tests.support.jobs.batch_readers import prefetching, read_all_first, skip_first_batch
from tests.support.jobs.batch_readers import train as train_with_reader
from tests.support.jobs.driver import local_runtime, run_job
from tests.support.jobs.regression import assert_close, loss_of, make_data, make_model
from tests.support.jobs.sample_counts import EPOCHS, LOADERS, Stream, assert_counted, count


class RecordingRun:
    """A run whose wrapped loaders have ``prefetch_hook``. ``calls``: "c3" for ``prefetch_hook`` and "s3" for ``seen``,
    if the batch begins with sample 3."""

    def __init__(self, run: Any) -> None:
        self._run = run
        self.calls: list[str] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def wrap(self, *items: Any) -> Any:
        wrapped = self._run.wrap(*items)
        loader = wrapped[-1] if len(items) > 1 else wrapped
        sharder = getattr(loader, "_paceline", loader)
        sharder.prefetch_hook, sharder.batch_hook = (
            lambda batch: self._note("c", batch),
            lambda batch: self._note("s", batch),
        )
        return wrapped

    def _note(self, kind: str, batch: Any) -> Any:
        self.calls.append(f"{kind}{int((batch[0] if isinstance(batch, list) else batch).reshape(-1)[0])}")
        return batch


class BufferReusingDataset(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        buffer = torch.zeros(1)
        return (buffer.fill_(number) for number in range(3))


def record_calls(script: Callable[[Any], Any], **options: Any) -> list[str]:
    def body(run: Any) -> str:
        looking = RecordingRun(run)
        script(looking)
        return " ".join(looking.calls)

    return run_job(body, **{"workers": 1} | options)


EARLY, LATE = "c0 c1 s0 c2 s1 s2", "c0 s0 c1 s1 c2 s2"
ORDERS: dict[str, tuple[Callable[[], Any], str]] = {
    "samples": (lambda: DataLoader(range(3)), EARLY),
    "stream": (lambda: DataLoader(Stream(3)), EARLY),
    "list": (lambda: LOADERS["list"](3, 1), EARLY),
    "iterable that reuses its buffer": (BufferReusingDataset, LATE),
    "stream that reuses its buffer": (lambda: DataLoader(BufferReusingDataset(), batch_size=None), LATE),
}


@pytest.mark.parametrize("assign", ["round_robin", "lease"])
@pytest.mark.parametrize("loader", ORDERS)
def test_hook_order_in_training(loader: str, assign: str) -> None:
    make, expected = ORDERS[loader]
    assert record_calls(count(make, 3), pace=Async(), assign=assign) == [" ".join([expected] * EPOCHS)]


def test_hook_order_in_evaluation() -> None:
    def script(run: Any) -> None:
        with torch.no_grad():
            list(run.wrap(DataLoader(range(6))))

    assert record_calls(script, workers=2) == ["c0 c2 s0 c4 s2 s4", "c1 c3 s1 c5 s3 s5"]


def test_dummy_batch_is_not_followed_by_another() -> None:
    assert record_calls(count(lambda: DataLoader(range(3)), 3), steps=1) == ["c0 c1 s0 c0 s0"]


@pytest.mark.local_workers  # --data served is for one machine
def test_dispatched_batches_are_announced_just_before_use() -> None:
    script = count(lambda: DataLoader(range(4)), 4, epochs=1)
    assert record_calls(script, workers=2, data="served") == ["c0 c2 s0 s2", "c1 s1 c3 s3"]


def test_batches_per_step_announces_batches_just_before_use() -> None:
    def script(run: Any) -> None:
        model = nn.Linear(1, 1)
        model, optimizer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=0.1), DataLoader(range(3)))
        for batch in loader:
            optimizer.zero_grad()
            model(batch.float()).sum().backward()
            optimizer.step()

    assert record_calls(script, batches_per_step=1) == [LATE]


def test_dataset_error_is_raised_when_batch_is_requested() -> None:
    class Broken(Dataset[int]):
        def __len__(self) -> int:
            return 4

        def __getitem__(self, number: int) -> int:
            return [0, 1][number]

    def script(run: Any) -> None:
        batches = iter(run.wrap(DataLoader(Broken())))
        assert [int(next(batches)), int(next(batches))] == [0, 1]
        with pytest.raises(IndexError):
            next(batches)

    assert record_calls(script) == ["c0 c1 s0 s1"]


OPTIONS: list[dict[str, Any]] = [{"assign": name} for name in ("round_robin", "hash", "block")]
OPTIONS += [{"split_batches": True}, {"balance": True}, {"elsewhere": True}]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_prefetch_hook_keeps_results_and_lengths_at_sync(options: dict[str, Any]) -> None:
    first = make_model()

    def body(run: Any) -> Any:
        model = copy.deepcopy(first)
        loader = DataLoader(make_data(53), batch_size=4, shuffle=True)
        model, optimizer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=0.1), loader)
        lengths = []
        for epoch in range(3):
            for number, (x, y) in enumerate(loader):
                optimizer.zero_grad()
                loss_of(model, x, y).backward()
                optimizer.step()
                lengths.append(len(loader))
                if (epoch, number) == (1, 2):
                    break
        return [p.detach().clone() for p in model.parameters()], lengths

    looking = run_job(lambda run: body(RecordingRun(run)), **options)
    for (found, lengths), (expected, baseline) in zip(looking, run_job(body, **options), strict=True):
        assert_close(found, expected, 1e-12)
        assert lengths == baseline


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("read", [iter, prefetching(1), read_all_first, skip_first_batch])
def test_read_ahead_is_detected_only_if_script_prefetches(read: Any) -> None:
    expected = run_job(lambda run: train_with_reader(run, read, 29, 4))
    assert run_job(lambda run: train_with_reader(RecordingRun(run), read, 29, 4)) == expected


@pytest.mark.slow
@settings(max_examples=25, suppress_health_check=[HealthCheck.too_slow])
@given(
    loader=st.sampled_from(sorted(LOADERS)),
    samples=st.integers(1, 60),
    pace=st.sampled_from([Async(), Bounded(0), Bounded(2), Quorum(1)]),
    assign=st.sampled_from([*ASSIGN_MODES, "lease", "lease"]),
    workers=st.integers(1, 3),
    elsewhere=st.booleans(),
)
def test_each_sample_counts_once_per_epoch(
    loader: str, samples: int, pace: Pace, assign: str, workers: int, elsewhere: bool
) -> None:
    def body(run: Any) -> Any:
        looking = RecordingRun(run)
        weight = count(lambda: LOADERS[loader](samples, 3), samples)(looking)
        announced = []
        for call in looking.calls:  # also a repeated batch is told before the script gets it
            announced.append(call[1:]) if call[0] == "c" else announced.remove(call[1:])
        return weight

    assert_counted(run_job(body, workers=workers, pace=pace, assign=assign, elsewhere=elsewhere), EPOCHS)


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("loader", ["in order", "stream", "list"])
def test_lease_starts_when_script_gets_batch(loader: str, elsewhere: bool) -> None:
    def body(run: Any) -> list[int]:
        weight = nn.Parameter(torch.zeros(1))
        optimizer, batches = RecordingRun(run).wrap(optim.SGD([weight], lr=1.0), LOADERS[loader](4, 1))
        places = []
        for _ in batches:
            weight.grad = torch.ones(1)
            optimizer.step()
            places.append(local_runtime(run).epoch_tracker.batches.data_position()[1])
        return places

    assert run_job(body, workers=1, pace=Async(), assign="lease", elsewhere=elsewhere) == [[1, 2, 3, 4]]


@pytest.mark.slow
@pytest.mark.local_workers  # the length is only a guess on other machines
def test_length_with_leases_is_exact_at_last_batch() -> None:
    def body(run: Any) -> list[bool]:
        weight = nn.Parameter(torch.zeros(1))
        optimizer, loader = RecordingRun(run).wrap(optim.SGD([weight], lr=1.0), DataLoader(range(31)))
        is_last = []
        for number, _ in enumerate(loader, 1):
            weight.grad = torch.ones(1)
            optimizer.step()
            is_last.append(number == len(loader))
        return is_last

    found = run_job(body, workers=3, pace=Async(), assign="lease")
    assert sum(map(len, found)) == 31
    assert all(result[-1] and not any(result[:-1]) for result in found)


@pytest.mark.parametrize("loader", ["in order", "stream"])
def test_prefetched_batch_is_reassigned_after_break(loader: str) -> None:
    def body(run: Any) -> torch.Tensor:
        weight = nn.Parameter(torch.zeros(30, dtype=torch.float64))
        optimizer, batches = RecordingRun(run).wrap(optim.SGD([weight], lr=1.0), LOADERS[loader](30, 2))
        for batch in batches:
            weight.grad = torch.zeros_like(weight)
            weight.grad[(batch[0] if isinstance(batch, list) else batch).long()] = -1.0
            optimizer.step()
            if run.is_main:
                break
        run.barrier()
        dist_optimizer = local_runtime(run).dist_optimizers[0]
        dist_optimizer.refresh_parameters()
        return dist_optimizer.parameters[0].detach().clone()

    assert_counted(run_job(body, pace=Async(), assign="lease"), 1)
