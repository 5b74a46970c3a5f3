"""Claims about remote workers, each a stub with a proxy beside the coordinator: they do what local workers do, to the
bit where that is defined. The oracle is the same job with local workers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.params.flat_layout import tabulate
from paceline.errors import ConfigError
from paceline.hosts.allreduce import gradient_buckets
from paceline.network import wire
from paceline.protocol import messages
from paceline.protocol.coordinator import Coordinator
from paceline.protocol.effects import MessageReceived
from tests.support.jobs.driver import run_job
from tests.support.jobs.remote_training import (
    EPOCHS,
    MAKES,
    SAMPLES,
    count,
    data,
    embed,
    in_turn,
    model,
    several,
    train,
)

# Where two workers are: both beside the coordinator, so that they map its memory; the second on a host of its own, so
# that it has a mirror; both away from the coordinator, which is then a third host.
PLACES: dict[str, tuple[str, ...]] = {"beside": ("", ""), "mirror": ("", "b"), "away": ("a", "b")}


@pytest.mark.sampled
@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("make", MAKES.values(), ids=MAKES)
@pytest.mark.parametrize("options", [{}, {"servers": 1}, {"pace": "local:3"}], ids=str)
def test_workers_elsewhere_are_local_workers_to_the_bit(
    make: Callable[[Any], optim.Optimizer], options: dict[str, Any], hosts: tuple[str, ...]
) -> None:
    told = _plain(options)
    assert run_job(lambda run: train(run, make), elsewhere=True, hosts=hosts, **told) == run_job(
        lambda run: train(run, make), elsewhere=False, **told
    )


@pytest.mark.parametrize("hosts", [("a", "a"), ("a", "b")], ids="".join)
def test_workers_away_from_servers_send_gradients_while_backward_goes_on(hosts: tuple[str, str]) -> None:
    """This includes workers that are all on one host, which is not the coordinator's."""

    def tells(run: Any) -> tuple[list[float], bool]:
        return train(run, MAKES["adam"]), run.worker.dist_optimizers[0].early is not None

    apart = run_job(tells, elsewhere=True, hosts=hosts, servers=2, engine="torchrun", servers_apart=True)
    here = run_job(lambda run: train(run, MAKES["adam"]), elsewhere=False, servers=2)
    assert apart == [(values, True) for values in here]


@pytest.mark.sampled
@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("how", [{"norm": True}, {"clip": True}], ids=str)
def test_so_they_are_with_batch_norm_and_with_clipping(how: dict[str, bool], hosts: tuple[str, ...]) -> None:
    there = run_job(lambda run: train(run, MAKES["adam"], **how), elsewhere=True, hosts=hosts)
    here = run_job(lambda run: train(run, MAKES["adam"], **how), elsewhere=False)
    if "clip" in how and len(set(hosts)) > 1:  # the average is multiplied, in place of the gradients that have gone
        assert there[0] == there[1]
        assert there[0] == pytest.approx(here[0], rel=1e-12, abs=1e-12)
    else:
        assert there == here


@pytest.mark.sampled
@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("bucket_bytes", [64, gradient_buckets.BUCKET_BYTES])
def test_what_goes_early_does_not_count_before_the_step(
    hosts: tuple[str, ...], bucket_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", bucket_bytes)
    monkeypatch.setattr(gradient_buckets, "LEAST_BYTES", 0)
    assert run_job(several, elsewhere=True, hosts=hosts) == run_job(several, elsewhere=False)


@pytest.mark.parametrize("least", [1, 200, 10**6])
def test_buckets_are_all_of_a_vector_from_its_end(least: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gradient_buckets, "BUCKET_BYTES", least)
    monkeypatch.setattr(gradient_buckets, "LEAST_BYTES", 0)
    tensors = [torch.zeros(size) for size in (40, 7, 300, 5, 64)]
    table = tabulate((f"p{n}", 0, tensor) for n, tensor in enumerate(tensors))
    made = gradient_buckets.buckets(table)
    assert [param for bucket in made for param in bucket.params] == [4, 3, 2, 1, 0]
    assert [bucket.stop for bucket in made] == [table.sizes["float32"], *(bucket.start for bucket in made[:-1])]
    assert made[-1].start == 0
    assert all(4 * (bucket.stop - bucket.start) >= least for bucket in made[:-1])


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "quorum:1", "quorum:2", "bounded:0", "bounded:2", "async"])
@pytest.mark.parametrize("assign", ["lease", "round_robin"])
@pytest.mark.parametrize("kind", ["plain", "stream"])
def test_each_sample_counts_once_an_epoch_at_every_pace(pace: str, assign: str, kind: str) -> None:
    told = _plain({"pace": pace, "assign": assign})
    for counts in run_job(lambda run: count(run, kind), workers=3, elsewhere=True, **told):
        assert counts == [float(EPOCHS)] * SAMPLES


@pytest.mark.parametrize("pace", ["async:2", "async:5", "local:2", "local:2:nesterov"])
def test_paces_with_local_steps_end_as_with_local_workers(pace: str) -> None:
    def final(run: Any) -> float:
        weight = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = run.wrap(optim.SGD([weight], lr=0.01))
        for _ in range(10):
            weight.grad = torch.ones_like(weight)
            optimizer.step()
        run.barrier()
        return float(weight.detach().sum())

    told = _plain({"pace": pace, "workers": 1, "clip": 0.5})
    assert run_job(final, elsewhere=True, **told) == run_job(final, elsewhere=False, **told)


@pytest.mark.sampled
@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("kind", [optim.SGD, optim.SparseAdam, optim.Adagrad])
def test_rows_travel_as_rows_and_give_the_same_bits(
    kind: Callable[..., optim.Optimizer], hosts: tuple[str, ...]
) -> None:
    there = run_job(lambda run: embed(run, lambda p: kind(p, lr=0.1)), elsewhere=True, hosts=hosts)
    assert there == run_job(lambda run: embed(run, lambda p: kind(p, lr=0.1)), elsewhere=False)


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_rows_of_an_earlier_step_do_not_count_again(hosts: tuple[str, ...]) -> None:
    assert run_job(in_turn, elsewhere=True, hosts=hosts) == run_job(in_turn, elsewhere=False)


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_a_model_wrapped_after_an_epoch_keeps_its_buffers(hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> list[float]:
        first = model()
        first, optimizer, loader = run.wrap(
            first, optim.SGD(first.parameters(), lr=0.1), DataLoader(data(), batch_size=4)
        )
        for inputs, _ in loader:
            first(inputs).mean().backward()
            optimizer.step()
        second = model(norm=True)
        second[1].running_mean.fill_(3.0)
        run.wrap(second)
        return second[1].running_mean.tolist()

    assert run_job(body, elsewhere=True, hosts=hosts) == [[3.0] * 8] * 2


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_buffers_are_alike_when_training_has_ended_within_an_epoch(hosts: tuple[str, ...]) -> None:
    first, second = run_job(lambda run: train(run, MAKES["momentum"], norm=True), elsewhere=True, hosts=hosts, steps=3)
    assert first == second


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
@pytest.mark.parametrize("loads", [0, 1])
def test_what_one_worker_loads_counts_for_all(loads: int, hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> list[float]:
        net = nn.Linear(2, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        seen = []
        for step in range(4):
            if step == 2 and run.rank == loads:
                net.load_state_dict({"weight": torch.full((1, 2), 30.0)})
            net.weight.grad = torch.ones_like(net.weight)
            optimizer.step()
            seen.append(float(net.weight.detach().sum()))
        return seen[2:]

    assert run_job(body, elsewhere=True, hosts=hosts) == [[58.0, 56.0]] * 2


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_clamped_parameters_are_alike_after_an_epoch(hosts: tuple[str, ...]) -> None:
    """Worker 0 has a batch more than worker 1, which misses its step."""

    def body(run: Any) -> list[list[float]]:
        net = model()
        few = TensorDataset(*(tensor[:12] for tensor in data().tensors))
        net, optimizer, loader = run.wrap(net, optim.SGD(net.parameters(), lr=0.5), DataLoader(few, batch_size=4))
        seen = []
        for _ in range(EPOCHS):
            for inputs, wanted in loader:
                optimizer.zero_grad()
                ((net(inputs) - wanted) ** 2).mean().backward()
                optimizer.step()
                with torch.no_grad():
                    for parameter in net.parameters():
                        parameter.clamp_(-0.1, 0.1)
            seen.append([value for parameter in net.parameters() for value in parameter.flatten().tolist()])
        return seen

    assert run_job(body, elsewhere=True, hosts=hosts) == run_job(body, elsewhere=False)


@pytest.fixture
def heard(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """What the launcher hears from the workers of a job."""
    come, handle = list[Any](), Coordinator.handle

    def handles(self: Coordinator, event: Any) -> Any:
        if isinstance(event, MessageReceived):
            come.append(event.message)
        return handle(self, event)

    monkeypatch.setattr(Coordinator, "handle", handles)
    return come


def told(heard: list[Any]) -> list[str]:
    """What the user is told: the first line of each message, up to a comma."""
    return [one.text.partition("\n")[0].partition(",")[0] for one in heard if isinstance(one, messages.UserNotice)]


def test_warnings_of_worker_0_are_shown(heard: list[Any]) -> None:
    def body(run: Any) -> None:
        rows = run.wrap(range(8), count=lambda _: 1)
        torch.randperm(8)
        for _ in rows:
            pass

    run_job(body, elsewhere=True, hosts=PLACES["away"])
    assert told(heard) == [
        "warning: the script draws random numbers between run.wrap and its loop over a range",
        "warning: each worker evaluated only its own part of the data",
    ]


def test_no_worker_is_told_to_add_up_what_it_has_added_up(heard: list[Any]) -> None:
    def body(run: Any) -> float:
        loader = run.wrap(DataLoader(TensorDataset(torch.arange(8.0))))
        return float(run.sum(sum(float(value) for (value,) in loader)))

    assert run_job(body, elsewhere=True, hosts=PLACES["away"]) == [28.0, 28.0]
    assert told(heard) == []


def test_gradients_are_looked_at_before_and_after_a_step(heard: list[Any]) -> None:
    """Before it, to find workers that compute the same; after it, since each worker has only its own."""

    def body(run: Any) -> None:
        weight = nn.Parameter(torch.zeros(3))
        optimizer = run.wrap(optim.SGD([weight], lr=1.0))
        for _ in range(4):
            weight.grad = torch.ones_like(weight)
            optimizer.step()
            assert weight.grad.sum() == 3

    run_job(body, elsewhere=True, hosts=PLACES["away"], data="own")
    first, second = (one for one in heard if isinstance(one, messages.GradientFingerprint))
    assert first == second
    assert told(heard) == ["warning: the script reads gradients after optimizer.step()"]


@pytest.mark.parametrize("kind", ["shared", "own"])
def test_only_workers_that_share_their_data_are_told_to_wrap_a_loader(kind: str, heard: list[Any]) -> None:
    def body(run: Any) -> None:
        net = model()
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=0.1))
        for _ in range(12):
            net(torch.ones(1, 6, dtype=torch.float64)).mean().backward()
            optimizer.step()

    run_job(body, elsewhere=True, hosts=PLACES["away"], data=kind)
    assert ("warning: no data loader is wrapped" in told(heard)) is (kind == "shared")


@pytest.mark.long
def test_an_evaluation_may_have_any_number_of_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each batch is reported to the coordinator, with the next call or before."""
    monkeypatch.setattr(wire, "MAX_BODY", 2**16)

    def body(run: Any) -> int:
        return sum(1 for _ in run.wrap(range(20_000), count=lambda _: 1))

    assert run_job(body, elsewhere=True, hosts=("", "b")) == [10_000] * 2


def test_parameters_stay_between_forward_and_backward() -> None:
    """Also if the script logs very often there, or reads another loader."""

    def body(run: Any) -> bool:
        net = model()
        loaders = DataLoader(data(), batch_size=1), DataLoader(data(), batch_size=1)
        net, optimizer, *loaders = run.wrap(net, optim.SGD(net.parameters(), lr=0.1), *loaders)
        for _ in range(10):
            losses = []
            for loader in loaders:
                inputs, _ = next(iter(loader))
                losses.append(net(inputs).mean())
                for _ in range(600):
                    run.log(loss=0.0)
            sum(losses).backward()
            optimizer.step()
        return True

    assert run_job(body, elsewhere=True, **_plain({"pace": "async"})) == [True, True]


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_an_evaluation_within_an_epoch_has_no_weight(hosts: tuple[str, ...]) -> None:
    """It has one batch, which the script still has when it trains on, and it computes gradients nobody asks for."""

    def body(run: Any) -> list[float]:
        net = model()
        loaders = DataLoader(data(), batch_size=4), DataLoader(data(), batch_size=SAMPLES // 2)
        net, optimizer, loader, test = run.wrap(net, optim.SGD(net.parameters(), lr=0.1), *loaders)
        for _ in range(EPOCHS):
            for number, (inputs, wanted) in enumerate(loader):
                if number == 2:
                    net.eval()
                    for some, _ in test:
                        net(some)
                    net.train()
                optimizer.zero_grad()
                ((net(inputs) - wanted) ** 2).mean().backward()
                optimizer.step()
        return [value for parameter in net.parameters() for value in parameter.flatten().tolist()]

    assert run_job(body, elsewhere=True, hosts=hosts) == run_job(body, elsewhere=False)


@pytest.mark.sampled
@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_the_optimizers_state_is_shown_and_loaded(hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> tuple[float, float]:
        weight = nn.Parameter(torch.zeros(3))
        optimizer = run.wrap(optim.Adam([weight], lr=0.1))
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        state = optimizer.state_dict()
        steps = float(state["state"][0]["step"])
        run.barrier()
        optimizer.load_state_dict(state)
        run.barrier()
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        return steps, float(optimizer.state_dict()["state"][0]["step"])

    assert run_job(body, elsewhere=True, hosts=hosts) == [(1.0, 2.0)] * 2


@pytest.mark.parametrize("hosts", PLACES.values(), ids=PLACES)
def test_what_a_script_loads_into_its_model_counts_for_all(hosts: tuple[str, ...]) -> None:
    def body(run: Any) -> float:
        net = nn.Linear(2, 1, bias=False)
        net, optimizer = run.wrap(net, optim.SGD(net.parameters(), lr=1.0))
        net.load_state_dict({"weight": torch.full((1, 2), 3.0)})
        net.weight.grad = torch.ones_like(net.weight)
        optimizer.step()
        return float(net.weight.detach().sum())

    assert run_job(body, elsewhere=True, hosts=hosts) == [4.0] * 2


def test_the_next_worker_is_main_if_worker_0_is_lost_for_good() -> None:
    """Else no worker would save the model."""

    def body(run: Any) -> tuple[bool, bool]:
        before = run.is_main
        run.barrier()
        if run.rank == 0:
            run.worker.runtime.context.run_state.given_up[0] = 1
        run.barrier()
        return before, run.is_main

    assert run_job(body, elsewhere=True, hosts=("", "b")) == [(True, True), (False, True)]


def test_training_ends_after_the_same_step() -> None:
    for pace in ("sync", "bounded:1", "local:4"):
        told = _plain({"pace": pace, "steps": 10})
        steps = run_job(lambda run: train(run, MAKES["momentum"]) and run.step, elsewhere=True, **told)
        assert min(steps) >= 10, pace


class Keeping(optim.SGD):
    """An optimizer that keeps a number in the object itself."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, lr=0.1)
        self.seen = 0


def test_an_error_says_which_optimizer_coordinator_cannot_rebuild() -> None:
    with pytest.raises(ConfigError, match="has an attribute 'seen'"):
        run_job(lambda run: run.wrap(Keeping([nn.Parameter(torch.zeros(2))])), elsewhere=True)


def _plain(options: dict[str, Any]) -> dict[str, Any]:
    from paceline.paces import parse_pace

    return options | ({"pace": parse_pace(options["pace"])} if "pace" in options else {})
