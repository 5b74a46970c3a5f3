"""A worker leaves within an epoch, and the others take over the rest of its shard."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, IterableDataset

from paceline.core.memory.channel import Channel
from paceline.paces import parse_pace
from paceline.protocol.messages import UserNotice
from paceline.run.session import Run
from tests.support.jobs.driver import local_runtime, run_job

SAMPLES, EPOCHS, BATCH_SIZE = 180, 2, 2
LEAVING_RANK, ASKED_AT_BATCH = 1, 5


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(SAMPLES))

    def __len__(self) -> int:
        return SAMPLES


class Result(NamedTuple):
    samples: list[int]
    weights: torch.Tensor | None = None  # None if the worker has left
    share_of_schedule: float = 0.0


def shuffled() -> DataLoader:
    return DataLoader(torch.arange(SAMPLES), batch_size=BATCH_SIZE, shuffle=True)


def read_ahead(loader: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    batches = iter(loader)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current


def train(run: Run, make_loader: Callable[[], Any] = shuffled, read: Callable[[Any], Any] = iter) -> Result:
    """Each step raises the weights of its samples."""
    model = nn.ParameterList([torch.zeros(SAMPLES // 4) for _ in range(4)])
    model, optimizer, loader = run.wrap(model, optim.SGD(model.parameters(), lr=1.0), make_loader())
    length = EPOCHS * len(loader)
    schedule = run.wrap(optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1.0))
    run.barrier()  # threads see each other's schedulers, and none may be created during training
    samples = list[int]()
    try:
        for _ in range(EPOCHS):
            for numbers in read(loader):
                if run.rank == LEAVING_RANK and len(samples) == ASKED_AT_BATCH * BATCH_SIZE:
                    local_runtime(run).context.run_state.leaving[run.rank] = 1  # as the launcher does
                optimizer.zero_grad()
                (-torch.cat([*model])[numbers].sum()).backward()
                optimizer.step()
                schedule.step()
                samples += numbers.tolist()
    except SystemExit:
        return Result(samples)
    return Result(samples, torch.cat([*model]).detach(), schedule.last_epoch / length)


def count_samples(results: list[Result]) -> Counter[int]:
    return Counter(sample for result in results for sample in result.samples)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("hosts", [(), ("", "b", "c")], ids=["local", "remote"])
@pytest.mark.parametrize(
    ("pace", "assign"),
    [
        ("overlap:4", "round_robin"),
        ("sync", "round_robin"),
        ("local:4", "round_robin"),
        ("local:4", "lease"),
        ("async", "round_robin"),
    ],
)
def test_leaving_worker_loses_and_repeats_no_sample(pace: str, assign: str, hosts: tuple[str, ...]) -> None:
    results = run_job(train, workers=3, pace=parse_pace(pace), assign=assign, elsewhere=bool(hosts), hosts=hosts)
    first, left, last = results
    assert left.weights is None
    assert len(left.samples) <= (ASKED_AT_BATCH + 4) * BATCH_SIZE
    assert count_samples(results) == dict.fromkeys(range(SAMPLES), EPOCHS)
    assert torch.equal(first.weights, last.weights)
    # Averages divide by at most 3 workers, so a sample whose update was lost would stay below this.
    assert first.weights[left.samples].min() > 1 / 2 + 0.01
    assert first.share_of_schedule == last.share_of_schedule == 1.0


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["none", "int8"])
@pytest.mark.parametrize("pace", ["sync", "local:4", "overlap:4"])
def test_other_hosts_allreduce_in_first_step_after_worker_leaves(pace: str, codec: str) -> None:
    def record_group_sizes(run: Run) -> list[int]:
        sizes = []

        def watch(loader: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
            for batch in loader:
                sender = run.worker.runtime.dist_optimizers[0].sender
                sizes.append(len(sender.allreduce.workers) if sender.is_allreduce_enabled else 0)
                yield batch

        train(run, read=watch)
        return sizes

    first, left, last = run_job(
        record_group_sizes, workers=3, pace=parse_pace(pace), codec=codec, elsewhere=True, hosts=("", "b", "c")
    )
    num_steps = len(left) + (4 if pace == "overlap:4" else 0)  # its unsent changes go with the next period
    assert first[: num_steps + 8] == last[: num_steps + 8] == [3] * num_steps + [2] * 8


@pytest.mark.slow
def test_leaving_worker_loses_no_sample_of_stream() -> None:
    results = run_job(partial(train, make_loader=lambda: DataLoader(Stream(), batch_size=BATCH_SIZE)), workers=3)
    assert len(results[LEAVING_RANK].samples) == (ASKED_AT_BATCH + 1) * BATCH_SIZE
    assert count_samples(results) == dict.fromkeys(range(SAMPLES), EPOCHS)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("hosts", [(), ("", "b", "c")], ids=["local", "remote"])
def test_leaving_worker_finishes_shard_if_script_reads_ahead(hosts: tuple[str, ...]) -> None:
    """Workers that have read ahead do not wait for more batches at the end of their shards."""
    results = run_job(partial(train, read=read_ahead), workers=3, elsewhere=bool(hosts), hosts=hosts)
    assert len(results[LEAVING_RANK].samples) == SAMPLES // 3
    assert count_samples(results) == dict.fromkeys(range(SAMPLES), EPOCHS)


def add_up(run: Run, counts_workers: bool) -> list[tuple] | None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer, loader = run.wrap(optim.SGD([weight], lr=1.0), shuffled())
    results = []
    try:
        for _ in range(EPOCHS):
            total, seen, sizes = torch.zeros((), dtype=torch.float64), 0, []
            for numbers in loader:
                if run.rank >= 2 and len(sizes) == ASKED_AT_BATCH:
                    local_runtime(run).context.run_state.leaving[run.rank] = 1
                weight.sum().backward()
                optimizer.step()
                total += numbers.sum()
                seen = seen + len(numbers)
                sizes.append(len(numbers))
            mean = run.mean(total.item() / seen, weight=seen)
            samples, batches = run.sum(seen), run.sum(len(sizes))
            total = run.sum(total)
            results.append((mean, samples, batches, total.item()))
            if counts_workers:
                assert run.sum(1) == 2
    except SystemExit:
        return None
    return results


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pace", "hosts", "counts_workers"),
    [("sync", (), False), ("overlap:4", ("", "b", "c", "d"), True), ("async", (), True)],
    ids=["sync", "remote", "async"],
)
def test_sums_keep_totals_of_leaving_workers_and_other_sums_get_note(
    pace: str, hosts: tuple[str, ...], counts_workers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes = []
    send = Channel.send

    def record(channel: Channel, message: Any, *rest: Any) -> None:
        if isinstance(message, UserNotice) and "before leaving the run" in message.text:
            notes.append(message.text)
        send(channel, message, *rest)

    monkeypatch.setattr(Channel, "send", record)
    body = partial(add_up, counts_workers=counts_workers)
    results = run_job(body, workers=4, pace=parse_pace(pace), assign="round_robin", elsewhere=bool(hosts), hosts=hosts)
    total = sum(range(SAMPLES))
    expected = [(pytest.approx(total / SAMPLES), SAMPLES, SAMPLES // BATCH_SIZE, total)] * EPOCHS
    assert results == [expected, expected, None, None]
    assert len(notes) == 2 * counts_workers, notes
