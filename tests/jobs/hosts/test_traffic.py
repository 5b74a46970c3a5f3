"""Bounds the bytes that each host sends and receives at each pace. All bounds are in copies of the model."""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from paceline.config import NEVER
from paceline.paces import parse_pace
from tests.support.jobs.driver import run_job
from tests.support.jobs.link_traffic import LinkTraffic
from tests.support.timeouts import scaled_timeout

HOSTS = ["", "b", "c", "d"]  # the first is the coordinator's
NUM_PARAMETERS = 1 << 16
STEPS = 24  # of a worker, on average
MESSAGES = 0.5  # room for all that is not a tensor
COMPRESSION = {"none": 1.0, "int4": 0.145}

pytestmark = pytest.mark.slow


def train(
    monkeypatch: pytest.MonkeyPatch,
    *,
    calls_sum: bool,
    hosts: Sequence[str] = HOSTS,
    dtype: torch.dtype = torch.float32,
    **options: Any,
) -> list[tuple[int, float, float]]:
    """Trains for an epoch. Returns each host's steps, and how much it has sent and received since run.wrap."""
    traffic = LinkTraffic(monkeypatch)
    all_wrapped = threading.Barrier(len(hosts), action=traffic.clear, timeout=scaled_timeout(60))

    def body(run: Any) -> int:
        weights = [nn.Parameter(torch.zeros(NUM_PARAMETERS // 4, dtype=dtype)) for _ in range(4)]
        optimizer = optim.SGD(weights, lr=0.1, momentum=0.9)
        scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        samples: Any = range(STEPS * len(hosts))
        optimizer, loader = run.wrap(optimizer, DataLoader(samples))
        all_wrapped.wait()
        num_steps = 0
        for batch in loader:
            optimizer.zero_grad()
            (torch.cat([*weights]) - batch).square().mean().backward()
            optimizer.step()
            scheduler.step()
            num_steps += 1
            if calls_sum:
                run.sum(1)
        return num_steps

    # These hosts have no disks, so a worker would send its optimizer's state for a last checkpoint.
    steps = run_job(body, workers=len(hosts), elsewhere=True, hosts=hosts, checkpoint_every=NEVER, **options)
    model_bytes = dtype.itemsize * NUM_PARAMETERS
    return [
        (steps[hosts.index(host)], sent / model_bytes, received / model_bytes)
        for host, (sent, received) in traffic.count_bytes(hosts).items()
    ]


# A call within a period, such as run.sum or the request for a lease, must not carry the period's update.
with_variants = pytest.mark.parametrize(
    ("calls_sum", "codec"),
    [(True, "none"), *(pytest.param(False, codec, marks=pytest.mark.long) for codec in COMPRESSION)],
)


@with_variants
@pytest.mark.parametrize(
    ("pace", "servers"), [("quorum:3", 0), ("bounded:2", 0), ("async", 0), ("async:4", 0), ("local:4", 1)]
)
def test_star_carries_one_model_each_way_per_update(
    pace: str, servers: int, calls_sum: bool, codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *others = train(monkeypatch, calls_sum=calls_sum, pace=pace, servers=servers, codec=codec)
    for num_steps, sent, received in others:
        updates = math.ceil(num_steps / parse_pace(pace).local_steps) * COMPRESSION[codec]
        assert 0.8 * updates <= sent < updates + MESSAGES
        # The exact weights follow at the epoch's end, and also after a period that the end has cut short.
        num_exact = 2 if num_steps % parse_pace(pace).local_steps else 1
        assert received < updates + num_exact + MESSAGES
    assert first[1] == pytest.approx(sum(received for _, _, received in others))
    assert first[2] == pytest.approx(sum(sent for _, sent, _ in others))


@with_variants
@pytest.mark.parametrize("pace", ["sync", "local:4", "local:4:nesterov", "overlap:4"])
def test_allreduce_loads_all_hosts_equally(
    pace: str, calls_sum: bool, codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    allreduce = 2 * (len(HOSTS) - 1) / len(HOSTS) * COMPRESSION[codec]
    num_averages = STEPS // parse_pace(pace).local_steps + pace.startswith("overlap")  # one more ends the epoch
    first, *others = train(monkeypatch, calls_sum=calls_sum, pace=pace, codec=codec)
    for _, *directions in (first, *others):
        assert all(0.8 * num_averages * allreduce < size < num_averages * allreduce + MESSAGES for size in directions)
    assert max(first[1:]) < min(min(directions) for _, *directions in others) + MESSAGES


@pytest.mark.parametrize(
    ("dtype", "codec", "compression"),
    [
        (torch.bfloat16, "none", 1.0),
        pytest.param(torch.float16, "none", 1.0, marks=pytest.mark.long),
        pytest.param(torch.bfloat16, "int4", 2 * COMPRESSION["int4"], marks=pytest.mark.long),
    ],
    ids=str,
)
def test_two_hosts_send_one_16_bit_gradient_each_way(
    dtype: torch.dtype, codec: str, compression: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _, *directions in train(monkeypatch, calls_sum=False, hosts=("", "", "b", "b"), dtype=dtype, codec=codec):
        assert all(0.8 * STEPS * compression < size < STEPS * compression + MESSAGES for size in directions)


@pytest.mark.parametrize(
    ("codec", "hosts", "dtype"),
    [
        ("none", ("", "b"), torch.float32),
        ("int4", ("", "b"), torch.float32),
        ("int4", ("a", "b"), torch.float32),  # a star
        pytest.param("none", ("", "b", "b", "c"), torch.float32, marks=pytest.mark.long),
        pytest.param("int8", ("", "b", "c"), torch.bfloat16, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_only_used_rows_of_dense_embedding_travel(
    codec: str, hosts: Sequence[str], dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step adds 1 to one row for each worker, which no codec rounds."""
    traffic = LinkTraffic(monkeypatch)
    num_rows, width = 4096, 100
    rows = torch.arange(12 * len(hosts)) % 30 * 131

    def body(run: Any) -> list[float]:
        table = nn.Embedding.from_pretrained(torch.zeros(num_rows, width, dtype=dtype), freeze=False)
        table, optimizer, loader = run.wrap(table, optim.SGD(table.parameters(), lr=len(hosts)), DataLoader(rows))
        for batch in loader:
            optimizer.zero_grad()
            (-table(batch).sum()).backward()
            optimizer.step()
        return table.weight.float().mean(1).tolist()

    first, *others = run_job(body, workers=len(hosts), elsewhere=True, hosts=hosts, codec=codec)
    assert all(other == first for other in others)
    assert first == pytest.approx(rows.bincount(minlength=num_rows).tolist(), rel=0.02)
    sent_bytes, _ = traffic.count_bytes([*hosts, ""])["b"]
    assert sent_bytes < 0.1 * num_rows * width * dtype.itemsize
