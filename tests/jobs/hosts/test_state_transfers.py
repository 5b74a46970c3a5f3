"""A host is sent only the parameters and optimizer state that it lacks. All bounds are in copies of the model."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

import pytest
import torch
from torch import nn, optim

from paceline.hosts.allreduce import relayed_average
from paceline.network import block_checksums
from paceline.network.link import Link
from paceline.protocol.hosts import regrouping_rules
from paceline.protocol.hosts.remote_messages import TensorFragment
from tests.support.jobs.driver import run_job

NUM_PARAMETERS = 1 << 18
HOSTS = ("", "b", "c", "d")

pytestmark = pytest.mark.slow


def long(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """Returns how much proxies and servers have sent, by the first part of the tensors' names."""
    sizes: Any = Counter()
    send = Link.send
    lock = threading.Lock()

    def count_and_send(link: Link, message: Any, payload: Any = None, *args: Any, **options: Any) -> None:
        if isinstance(message, TensorFragment) and link.settings.identity.role != "worker":
            with lock:
                sizes[message.name.partition("/")[0]] += len(payload) / (4 * NUM_PARAMETERS)
        send(link, message, payload, *args, **options)

    monkeypatch.setattr(Link, "send", count_and_send)
    return sizes


def initial_values() -> torch.Tensor:
    return torch.randn(NUM_PARAMETERS // 64, 64, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("differs", [False, True])
@pytest.mark.parametrize(
    ("pace", "hosts", "is_sparse"),
    [
        ("sync", HOSTS[:2], False),
        ("sync", ("", "b", "b", "c"), False),
        ("async", HOSTS[:2], False),
        ("async", HOSTS[:2], True),
        long("sync", HOSTS, True),
        *(long(pace, HOSTS, False) for pace in ("quorum:3", "bounded:2", "async:4", "local:4:nesterov", "overlap:4")),
    ],
    ids=str,
)
def test_start_sends_only_blocks_that_differ(
    pace: str, hosts: tuple[str, ...], is_sparse: bool, differs: bool, sent: dict[str, float]
) -> None:
    def body(run: Any) -> bool:
        values = initial_values()
        if differs and run.rank == 1:
            values.view(torch.int32)[1234, 5] ^= 1
        table = nn.Embedding.from_pretrained(values, freeze=False, sparse=is_sparse)
        run.wrap(table, (optim.SparseAdam if is_sparse else optim.AdamW)(table.parameters()))
        return torch.equal(table.weight, initial_values())

    assert all(run_job(body, workers=len(hosts), elsewhere=True, hosts=hosts, pace=pace))
    assert sum(sent.values()) == pytest.approx(differs / 16, abs=0.01), sent


@pytest.mark.parametrize("differs", [False, True])
@pytest.mark.parametrize(
    ("pace", "codec"), [("sync", "none"), ("async", "none"), long("async", "int8"), long("bounded:2", "none")]
)
def test_start_sends_server_only_weights(pace: str, codec: str, differs: bool, sent: dict[str, float]) -> None:
    def body(run: Any) -> bool:
        weight = nn.Parameter(initial_values() + differs * run.rank)
        run.wrap(optim.AdamW([weight]))
        return torch.equal(weight, initial_values())

    servers: dict[str, Any] = {"servers": 2, "server_hosts": 2, "servers_apart": True, "engine": "torchrun"}
    assert all(run_job(body, workers=2, elsewhere=True, hosts=HOSTS[1:3], pace=pace, codec=codec, **servers))
    assert sum(sent.values()) == pytest.approx(0.5 + differs, abs=0.1), sent


def train_with_regrouping(hosts: tuple[str, ...], pace: str = "sync") -> bytes:
    """Trains while the first worker leaves the all-reduce once. Returns the weights, which all workers agree on."""

    def body(run: Any) -> bytes:
        weights = [nn.Parameter(part.clone()) for part in initial_values().chunk(4)]
        optimizer = optim.AdamW(weights, lr=0.01)
        scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        optimizer = run.wrap(optimizer)
        for step in range(20):
            optimizer.zero_grad()
            (torch.cat([*weights[step % 2 :]]) - run.rank).square().sum().backward()
            if step % 3:
                nn.utils.clip_grad_norm_(weights, 1.0)
            optimizer.step()
            scheduler.step()
            if step == 3:
                run.barrier()
                if run.rank == 0:
                    state = run.worker.runtime.state
                    state.groups[0].leave_allreduce(state.dist_optimizers[0])
        assert run.worker.runtime.dist_optimizers[0].sender.is_in_allreduce
        return torch.cat([*weights]).detach().numpy().tobytes()

    (result,) = {*run_job(body, workers=len(hosts), elsewhere=True, hosts=hosts, pace=pace)}
    return bytes(result)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("hosts", "pace"), [(HOSTS[:3], "overlap:4:1"), (("", "b", "b", "c"), "local:4")], ids=str)
def test_regrouping_with_codec_sends_no_whole_model(
    hosts: tuple[str, ...], pace: str, dtype: torch.dtype, sent: dict[str, float]
) -> None:
    def body(run: Any) -> torch.Tensor:
        weights = nn.Parameter(torch.zeros_like(initial_values(), dtype=dtype))
        optimizer = run.wrap(optim.SGD([weights], lr=1.0))
        for step in range(16):
            weights.grad = -run.rank * initial_values().to(dtype)
            optimizer.step()
            if (run.rank, step) == (0, 3):
                state = run.worker.runtime.state
                state.groups[0].leave_allreduce(state.dist_optimizers[0])
        assert run.worker.runtime.dist_optimizers[0].sender.is_in_allreduce
        run.barrier()
        return weights.detach().float()

    first, *others = run_job(body, workers=len(hosts), elsewhere=True, hosts=hosts, pace=pace, codec="int8")
    assert all(torch.equal(first, other) for other in others)
    expected = 16 * (len(hosts) - 1) / 2 * initial_values()
    assert (first - expected).norm() < 0.02 * expected.norm()
    assert sent["parameters"] == 0, sent
    assert 0 < sent["average"] < 2 * 0.27 * (len(hosts) - 1), sent


@pytest.fixture(autouse=True)
def regroup_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(regrouping_rules, "MIN_STABLE_STEPS", 3)
    monkeypatch.setattr(regrouping_rules, "_COST_FACTOR", 0)


@pytest.mark.parametrize(
    ("hosts", "pace"),
    [(HOSTS, "sync"), long(("", "b", "b", "c"), "sync"), long(HOSTS[:3], "local:2:nesterov")],
    ids=str,
)
def test_regrouping_sends_no_state_and_keeps_bits(
    hosts: tuple[str, ...], pace: str, sent: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = train_with_regrouping(hosts, pace)
    with_checksums = sum(sent.values())
    assert sent["state"] == 0, sent
    sent.clear()
    monkeypatch.setattr(block_checksums, "MIN_BLOCK_BYTES", 1 << 40)  # everything is sent
    assert train_with_regrouping(hosts, pace) == weights
    num_receivers = len({*hosts}) - 1
    assert sent["state"] >= 2 * num_receivers
    assert with_checksums <= sent["parameters"] - 2 * num_receivers


@pytest.mark.long
def test_wrong_average_is_repaired_and_ends_relaying(sent: dict[str, float], monkeypatch: pytest.MonkeyPatch) -> None:
    expected = train_with_regrouping(HOSTS[:3])
    sent.clear()
    average = vars(relayed_average)["average_flat_range"]
    monkeypatch.setattr(relayed_average, "average_flat_range", lambda *args: average(*args) + 1)
    assert train_with_regrouping(HOSTS[:3]) == expected
    assert sent["average"] == pytest.approx(2)
