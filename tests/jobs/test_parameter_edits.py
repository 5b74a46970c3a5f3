"""A script that changes its parameters between two steps gets the same result as in one process."""

from __future__ import annotations

import copy
import io
import operator
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from paceline.paces import Async, Local, Pace, Quorum, Sync, parse_pace
from tests.support.jobs.driver import run_job

_BATCH = 12
_INPUTS = torch.randn(48, 4, dtype=torch.float64)  # made once: workers are threads here, with one random state
_MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1)).double()
Change = Callable[[nn.Module, int], None]


def decay(model: nn.Module, step: int) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(0.9)


def clamp_data(model: nn.Module, step: int) -> None:
    """Clamps parameters as it is done for critics; ``.data`` does not change the parameter's version."""
    for parameter in model.parameters():
        parameter.data.clamp_(-0.2, 0.2)


def mask(model: nn.Module, step: int) -> None:
    model.get_parameter("0.weight").detach().numpy()[:, ::2] = 0.0


def replace(model: nn.Module, step: int) -> None:
    for parameter in model.parameters():
        parameter.data = parameter.data * 0.9


def reinitialize(model: nn.Module, step: int) -> None:
    if step == 2:
        nn.init.constant_(model.get_parameter("2.weight"), 0.25)


def swap_in_and_out(model: nn.Module, step: int) -> None:
    kept = [parameter.detach().clone() for parameter in model.parameters()]
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.zero_()
        model(torch.ones(1, 4, dtype=torch.float64))
        for parameter, value in zip(model.parameters(), kept, strict=True):
            parameter.copy_(value)


def load(model: nn.Module, step: int) -> None:
    if step == 3:
        model.load_state_dict({name: torch.full_like(value, 0.1) for name, value in model.state_dict().items()})


def train(run: Any, change: Change, workers: int = 1) -> list[float]:
    """Two epochs; the parameters in the end."""
    model, x = copy.deepcopy(_MODEL), _INPUTS
    optimizer = optim.Adam(model.parameters(), lr=0.05)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=_BATCH // workers)
    if run is not None:
        model, optimizer, loader = run.wrap(model, optimizer, loader)
    step = 0
    for _ in range(2):
        for inputs, targets in loader:
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            change(model, step)
            step += 1
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


CHANGES = [decay, clamp_data, mask, replace, reinitialize, swap_in_and_out, load]


@pytest.mark.sampled
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(("workers", "servers"), [(1, 0), (2, 0), (3, 0), (2, 1), (3, 2)])
def test_edit_between_steps_matches_single_process(change: Change, workers: int, servers: int) -> None:
    expected = train(None, change)
    for found in run_job(lambda run: train(run, change, workers), workers=workers, servers=servers):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("change", [decay, clamp_data, swap_in_and_out, load])
@pytest.mark.parametrize(
    ("hosts", "job_options"),
    [
        (("", "b"), {}),
        (("", "b"), {"servers": 1}),
        (("", "b", "b"), {}),
        (("", "b", "c"), {}),
        (("b", "c"), {"servers": 1, "engine": "torchrun", "servers_apart": True}),
    ],
    ids=["two hosts", "star", "several on a host", "three hosts", "servers apart"],
)
def test_edit_reaches_all_hosts(change: Change, hosts: tuple[str, ...], job_options: dict[str, Any]) -> None:
    expected, workers = train(None, change), len(hosts)
    for found in run_job(
        lambda run: train(run, change, workers), workers=workers, elsewhere=True, hosts=hosts, **job_options
    ):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.parametrize("servers", [0, 2])
def test_edit_applies_with_full_quorum(servers: int) -> None:
    def body(run: Any) -> float:
        weight = nn.Parameter(torch.ones(200, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        run.wrap(optimizer)
        for _ in range(3):
            weight.grad = torch.ones_like(weight)
            optimizer.step()
            weight.data.mul_(2.0)
        return weight.mean().item()

    assert run_job(body, workers=2, servers=servers, pace=Quorum(2)) == [-14 + 8, -14 + 8]


@pytest.mark.parametrize(
    ("pace", "hosts"), [("local:8", ()), ("overlap:4", ("", "b")), ("local:8", ("", "b", "b")), ("overlap:8", "abc")]
)
def test_pruned_weights_stay_zero_with_local_steps(pace: str, hosts: Sequence[str]) -> None:
    def body(run: Any) -> list[list[float]]:
        model = copy.deepcopy(_MODEL).float()
        optimizer = optim.Adam(model.parameters(), lr=0.05)
        _, _, loader = run.wrap(model, optimizer, DataLoader(_INPUTS.float(), batch_size=2))
        weight = model.get_parameter("0.weight")
        for _ in range(2):
            for number, inputs in enumerate(loader):
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                optimizer.step()
                weight.data[:, :2] = 0.0
                if number == 6:
                    break
        run.barrier()
        return weight.tolist()

    options = {"elsewhere": True, "hosts": hosts, "codec": "int4"} if hosts else {}
    first, *others = run_job(body, workers=len(hosts) or 3, pace=parse_pace(pace), **options)
    assert all(row[:2] == [0, 0] and all(row[2:]) for row in first)
    assert all(other == first for other in others)


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("pace", ["bounded:0", "async:4"])
def test_edit_that_would_be_lost_is_refused(pace: str, elsewhere: bool) -> None:
    both_have_stepped = threading.Barrier(2, timeout=60)

    def decay_together(model: nn.Module, step: int) -> None:
        """Workers that take turns would lose no edit."""
        decay(model, step)
        if step == 0:
            both_have_stepped.wait()

    with pytest.raises(ConfigError, match="changes parameters outside"):
        run_job(lambda run: train(run, decay_together, 2), workers=2, pace=parse_pace(pace), elsewhere=elsewhere)


def train_table(run: Any, start: Tensor, edit: Callable[[Tensor], object], lr: float) -> Tensor:
    """Trains row 0 for three epochs, and edits the table after each."""
    table = nn.Embedding.from_pretrained(start.clone(), freeze=False, sparse=True)
    optimizer = optim.SGD(table.parameters(), lr)
    _, _, loader = run.wrap(table, optimizer, DataLoader(torch.zeros(5, dtype=torch.long)))
    for _ in range(3):
        for ids in loader:
            table(ids).sum().backward()
            optimizer.step()
        with torch.no_grad():
            edit(table.weight)
    run.barrier()
    return table.weight.detach().clone()


TABLE_EDITS: dict[str, Callable[[Any], object]] = {
    "method": lambda weight: weight.mul_(0.5),
    "data": lambda weight: weight.data.div_(2),
    "operator": lambda weight: operator.isub(weight, weight / 2),
    "copy": lambda weight: weight.copy_(weight / 2),
}


@pytest.mark.parametrize("edit", TABLE_EDITS)
@pytest.mark.parametrize("options", [{}, {"pace": Async()}, {"elsewhere": True, "hosts": ("", "b")}], ids=str)
@pytest.mark.local_workers
def test_edit_of_sparse_table_is_applied_once(options: dict[str, Any], edit: str) -> None:
    def body(run: Any) -> float:
        return train_table(run, torch.ones(2, 1), TABLE_EDITS[edit], lr=0.01)[1].item()

    assert run_job(body, workers=2, **options) == [0.125] * 2


def edit_rows(weight: Tensor, ids: Tensor) -> None:
    weight[ids] *= 0.9
    weight.data[ids] = weight.data[ids] + 0.5
    weight[1:3] -= 0.25
    weight.data[4][1].mul_(0.5)
    weight[ids] /= weight[ids].norm(dim=1, keepdim=True).clamp(min=3.0) / 3.0
    weight[0] = 0
    weight[:, 0] += 0  # must not hide a slower worker's earlier edits of its own rows


@pytest.mark.parametrize("pace", [Sync(), Async(), Local(2)], ids=str)
@pytest.mark.local_workers
def test_edit_of_rows_is_applied_once_to_each_row(pace: Pace) -> None:
    """The workers have rows 2 and 3 in common. No gradient changes the table."""
    start = torch.arange(12.0).view(6, 2) / 3
    ids_by_rank = [torch.tensor([0, 2, 3, 3]), torch.tensor([2, 3, 5])]
    if isinstance(pace, Local):  # each worker edits its own copy, and these are averaged
        ids_by_rank = [torch.cat(ids_by_rank)] * 2

    def body(run: Any) -> Tensor:
        return train_table(run, start, lambda weight: edit_rows(weight, ids_by_rank[run.rank]), lr=0.0)

    expected = start.clone()
    for _ in range(3):
        edit_rows(expected, torch.cat(ids_by_rank))
    for found in run_job(body, workers=2, pace=pace):
        torch.testing.assert_close(found, expected)


@pytest.mark.local_workers
def test_slow_worker_skips_row_edit_after_faster_worker_has_stepped_again() -> None:
    both_have_left_loop = threading.Barrier(2, timeout=60)
    has_stepped_again = threading.Event()

    def body(run: Any) -> float:
        table = nn.Embedding.from_pretrained(torch.ones(2, 1), freeze=False, sparse=True)
        optimizer = optim.SGD(table.parameters(), 0.01)
        _, _, loader = run.wrap(table, optimizer, DataLoader(torch.zeros(4, dtype=torch.long)))
        for epoch in range(2):
            for ids in loader:
                table(ids).sum().backward()
                optimizer.step()
                if epoch:
                    has_stepped_again.set()
            both_have_left_loop.wait()
            assert run.rank == 0 or has_stepped_again.wait(60)
            table.weight.data[1].mul_(0.5)
        run.barrier()
        return table.weight.data[1].item()

    assert run_job(body, workers=2, pace=Async()) == [0.25] * 2


@pytest.mark.local_workers
def test_row_edit_is_repeated_after_slow_workers_earlier_edit() -> None:
    def body(run: Any) -> float:
        table = nn.Embedding.from_pretrained(torch.zeros(2, 1), freeze=False, sparse=True)
        run.wrap(table, optim.SGD(table.parameters(), 0.1))
        weight = table.weight.data
        edits = iter([lambda: weight[run.rank].add_(0.5), lambda: weight[0].mul_(0), lambda: weight[0].add_(0)])
        for rank in (1, 1, 0, 1, 0, 0):
            if run.rank == rank:
                next(edits)()
            run.barrier()
        return weight[0].item()

    assert run_job(body, workers=2) == [0.0] * 2


@pytest.mark.local_workers
def test_padding_row_is_zero_after_each_worker_has_filled_the_table() -> None:
    def body(run: Any) -> str:
        table = nn.Embedding(2, 1, sparse=True)
        run.wrap(table, optim.SGD(table.parameters(), 0.1))
        for rank in range(2):
            if run.rank == rank:
                nn.init.ones_(table.weight)
                table.weight.data[0] = 0
            run.barrier()
        return f"{table.weight.data[0, 0]:.1f} {table.weight.data[1].tolist()}"

    assert run_job(body, workers=2) == ["0.0 [1.0]"] * 2


def test_edit_by_one_worker_reaches_all() -> None:
    """Programs relied on this when the parameters of all workers were one memory."""

    def body(run: Any) -> list[float]:
        weight = nn.Parameter(torch.ones(2, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        run.wrap(optimizer)
        if run.rank == 1:
            weight.data.fill_(5.0)
        weight.grad = torch.ones_like(weight)
        optimizer.step()
        return weight.tolist()

    assert run_job(body, workers=3) == [[4.0, 4.0]] * 3


@pytest.mark.parametrize("pace", [Sync(), Async(), Local(2)], ids=str)
def test_parameters_are_worker_local_tensors(pace: Any) -> None:
    """A copy stays as it is while training goes on, and what is saved is as large as the parameter."""

    def body(run: Any) -> None:
        model = nn.Sequential(nn.Linear(40, 40), nn.Linear(40, 1))
        optimizer = optim.SGD(model.parameters(), lr=1.0)
        run.wrap(model, optimizer)
        copied, before = copy.deepcopy(model), model[1].weight.detach().clone()
        assert model[1].weight.untyped_storage().nbytes() == 40 * 4
        file = io.BytesIO()
        torch.save(model[1].state_dict(), file)  # noqa: TID251  as scripts do
        assert file.tell() < 40 * 40 * 4
        for _ in range(2):
            optimizer.zero_grad()
            model(torch.ones(1, 40)).sum().backward()
            optimizer.step()
        assert torch.equal(copied[1].weight, before)
        assert not torch.equal(model[1].weight, before)

    run_job(body, workers=2, pace=pace)


@pytest.mark.parametrize("servers", [0, 1])
def test_edit_after_last_step_reaches_workers_without_batch(servers: int) -> None:
    """5 batches for 3 workers: in the last step of an epoch worker 2 has none."""

    def body(run: Any) -> float:
        weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer = optim.SGD([weight], lr=1.0)
        loader = DataLoader(TensorDataset(torch.zeros(5, 1, dtype=torch.float64)), batch_size=1)
        if run is not None:
            optimizer, loader = run.wrap(optimizer, loader)
        for _ in range(2):
            for _ in loader:
                optimizer.zero_grad()
                (weight * (weight.detach() + 1)).sum().backward()
                optimizer.step()
                weight.data.mul_(0.5)
        return weight.item()

    def alone() -> float:
        weight = 0.0
        for _ in range(4):  # rounds: 3 batches and 2, twice
            weight = 0.5 * (weight - (weight + 1))
        return weight

    assert run_job(body, workers=3, servers=servers) == [alone()] * 3


def find_learning_rate(run: Any, workers: int = 1) -> list[float]:
    """Takes three steps, restores model and optimizer, and trains for an epoch, as learning-rate finders do."""
    model, x = copy.deepcopy(_MODEL), _INPUTS
    optimizer = optim.Adam(model.parameters(), lr=0.05)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=_BATCH // workers)
    if run is not None:
        model, optimizer, loader = run.wrap(model, optimizer, loader)

    def train(most: int) -> None:
        for step, (inputs, targets) in enumerate(loader):
            if step == most:
                break
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()

    train(1)
    before = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(3)
    model.load_state_dict(before[0])
    optimizer.load_state_dict(before[1])
    train(4)
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("workers", "job_options"),
    [
        (3, {}),
        (2, {"servers": 1}),
        (2, {"elsewhere": True, "hosts": ("", "b")}),
        (2, {"elsewhere": True, "hosts": ("", "b"), "servers": 1}),
        (3, {"elsewhere": True, "hosts": ("", "b", "b")}),
        (3, {"elsewhere": True, "hosts": ("", "b", "c")}),
        (
            2,
            {"elsewhere": True, "hosts": ("b", "c"), "servers": 1, "engine": "torchrun", "servers_apart": True},
        ),
    ],
    ids=["one host", "server", "two hosts", "star", "several on a host", "three hosts", "servers apart"],
)
def test_restored_model_and_optimizer_match_single_process(workers: int, job_options: dict[str, Any]) -> None:
    expected = find_learning_rate(None)
    for found in run_job(lambda run: find_learning_rate(run, workers), workers=workers, **job_options):
        assert found == pytest.approx(expected, abs=1e-10)


@pytest.mark.parametrize("pace", [Sync(), Quorum(2), Async(), Local(2)], ids=str)
@pytest.mark.parametrize("job_options", [{}, {"elsewhere": True}, {"elsewhere": True, "hosts": ("", "b")}], ids=str)
def test_weights_loaded_for_evaluation_stay_local(pace: Pace, job_options: dict[str, Any]) -> None:
    """Worker 1 loads averaged weights and restores its own before worker 0 does."""

    def body(run: Any) -> tuple[float, float]:
        model: Any = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 5.0)
        _, _, loader = run.wrap(model, optim.SGD(model.parameters(), lr=1.0), DataLoader(TensorDataset(_INPUTS)))
        seen = 0.0
        for rank in (1, 0):
            if run.rank == rank:
                own = copy.deepcopy(model.state_dict())
                model.load_state_dict({"weight": torch.full((1, 1), 3.0)})
                with torch.no_grad():
                    assert len(list(loader)) > 1
                seen = model.weight.item()
                model.load_state_dict(own)
            run.barrier()
        return seen, model.weight.item()

    assert run_job(body, workers=2, pace=pace, **job_options) == [(3.0, 5.0)] * 2
