"""Admission, expiry and ``state_dict()`` of ``paceline.Embedding``, and the window that servers use."""

import copy
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

import paceline
from paceline.errors import ConfigError
from paceline.extensions.embeddings.active_rows import register_state_dict_hooks
from paceline.extensions.embeddings.local_rows import LocalRows
from paceline.extensions.embeddings.table_spec import parse_expiry
from tests.support.embeddings.stores import ID_POOL, OneTable, random_ids, restore_stores, snapshot_records


def train(table: nn.Module, optimizer: optim.Optimizer, numbers: range) -> None:
    for number in numbers:
        optimizer.zero_grad()
        (table(random_ids(number, 30, 60)) - 1).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("set_to_none", [True, False])
def test_admission_matches_table_with_shared_row(set_to_none: bool) -> None:
    torch.manual_seed(0)
    # ids[1] is padding.
    dynamic, ids = paceline.EmbeddingBag(3, admit=3, padding_idx=-1, dtype=torch.float64), ID_POOL[:30]
    rows = torch.cat([dynamic.window.row_source.read(ids)[0], dynamic.rare.detach()[None]])
    reference = nn.EmbeddingBag.from_pretrained(rows, freeze=False, padding_idx=1)
    optimizers = [optim.Adagrad(module.parameters(), lr=0.1) for module in (dynamic, reference)]
    seen = torch.zeros(30, dtype=torch.int64)
    for _ in range(10):
        is_rare = (seen < 3) & (ids != -1)
        for places in torch.randint(30, (2, 2, 4)):
            seen += places.flatten().bincount(minlength=30)
            (dynamic(ids[places]) - 1).square().sum().backward()
            (reference(torch.where(is_rare[places], 30, places)) - 1).square().sum().backward()
        with torch.no_grad():
            dynamic(ids[None])
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad(set_to_none)
    got = torch.cat([dynamic.window.row_source.read(ids)[0], dynamic.rare[None]])
    torch.testing.assert_close(got, reference.weight, rtol=0, atol=1e-12)
    assert len(dynamic.window.row_source) == ((seen >= 3) & (ids != -1)).sum()
    assert dynamic(ids[:0], torch.tensor([0])).tolist() == [[0, 0, 0]]
    assert not hasattr(paceline.Embedding(3, admit=1), "rare")


def test_active_rows_count_each_occurrence_once() -> None:
    table, lookups = paceline.Embedding(2, admit=2), []
    window, ids = table.window, torch.tensor([[5, 7], [5, 5]], dtype=torch.int32)
    window.lookup_callback = lookups.append
    loss = table(ids).sum()
    assert window.row_gradient() is None
    assert lookups[0] is ids
    loss.backward(retain_graph=True)
    loss.backward()
    table(torch.tensor([7, 8])).sum().backward()
    for _ in range(2):
        assert [array.tolist() for array in window.row_gradient()] == [[5, 7, 8], [3, 2, 1], []]
    window.after_step()
    assert window.row_gradient().counts.sum() == 0


def test_gradient_zeroed_through_data_keeps_no_rows() -> None:
    table = paceline.Embedding(2)
    optimizer = optim.Adam(table.parameters())
    train(table, optimizer, range(1))
    table.weight.grad.data.zero_()
    table(torch.tensor([7])).sum().backward()
    assert table.window.row_gradient().ids.tolist() == [7]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [optim.Adagrad, optim.NAdam, paceline.RowAdagrad])
@pytest.mark.parametrize("steps", [0, 6])
def test_state_dict_keeps_counts_last_use_and_admission(kind: Any, steps: int) -> None:
    def make() -> tuple[paceline.Embedding, optim.Optimizer]:
        table = paceline.Embedding(3, admit=2, expire=3)
        return table, kind(table.parameters(), lr=0.1)

    table, optimizer = make()
    train(table, optimizer, range(steps))
    weights, state = copy.deepcopy((table.state_dict(), optimizer.state_dict()))
    train(table, optimizer, range(6, 12))
    expected = table.state_dict()
    for again, resumed_optimizer in (make(), (table, optimizer)):
        again.load_state_dict(weights)
        resumed_optimizer.load_state_dict(copy.deepcopy(state))
        train(again, resumed_optimizer, range(6, 12))
        found = again.state_dict()
        for name in ("ids", "weight", "count", "last_step"):
            assert torch.equal(found[name][found["ids"].argsort()], expected[name][expected["ids"].argsort()])
        assert all(torch.equal(found[name], expected[name]) for name in ("rare", "sketch", "steps", "seed"))


class ShardedRowSource:
    """A ``RowSource`` of three stores."""

    def __init__(self, rows: LocalRows) -> None:
        self.spec, self.read = rows.spec, rows.read
        (whole := OneTable(rows.spec)).store = rows.store
        self.stores = restore_stores([whole], [OneTable(rows.spec) for _ in range(3)])

    def __len__(self) -> int:
        return sum(map(len, self.stores))

    def iter_partitions(self) -> Iterator[tuple[bytes, Iterator[Any]]]:
        for head, records in (snapshot_records(store.snapshot()) for store in self.stores):
            yield head, iter([records[:4], records[4:]])


def test_custom_row_source_is_saved_but_not_stepped() -> None:
    table, again = paceline.Embedding(3, expire=3), paceline.Embedding(3, expire=3)
    optimizer, resumed_optimizer = optim.SparseAdam(table.parameters()), optim.SparseAdam(again.parameters())
    train(table, optimizer, range(5))
    local, table.window.row_source = table.window.row_source, ShardedRowSource(table.window.row_source)
    register_state_dict_hooks(optimizer)
    again.load_state_dict(table.state_dict())
    resumed_optimizer.load_state_dict(optimizer.state_dict())
    train(table, optim.SGD(table.parameters()), range(1))
    assert local.metadata.num_steps == 5
    table.load_state_dict(again.state_dict())
    assert isinstance(table.window.row_source, LocalRows)
    table.window.row_source = local
    train(table, optimizer, range(5, 9))
    train(again, resumed_optimizer, range(5, 9))
    assert torch.equal(table(ID_POOL[:60]), again(ID_POOL[:60]))


def test_dtype_conversion_keeps_rows_and_state() -> None:
    table = paceline.Embedding(3)
    optimizer = optim.Adagrad(table.parameters())
    train(table, optimizer, range(2))
    rows, sums = table.state_dict()["weight"], optimizer.state_dict()["state"][0]["sum"]
    table.double()
    assert table.window.row_source.spec.dtype == "float64"
    assert torch.equal(table.state_dict()["weight"], rows.double())
    assert torch.equal(optimizer.state_dict()["state"][0]["sum"], sums.double())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ids": torch.tensor([1, 1])}, "id twice"),
        ({"ids": torch.rand(2)}, "int64"),
        ({"count": torch.ones(3)}, "shape"),
    ],
)
def test_invalid_state_dict_is_rejected(change: dict[str, Tensor], message: str) -> None:
    table = paceline.Embedding(3)
    table(torch.tensor([1, 2])).sum().backward()
    optim.SGD(table.parameters()).step()
    with pytest.raises(RuntimeError, match=message):
        table.load_state_dict(table.state_dict() | change)
    assert len(table.window.row_source) == 2


def test_shared_row_is_unexpected_key_without_admission() -> None:
    with pytest.raises(RuntimeError, match=r'Unexpected key.*"0\.rare"'):
        nn.Sequential(paceline.Embedding(3)).load_state_dict(nn.Sequential(paceline.Embedding(3, admit=2)).state_dict())


def test_subclass_parameters_are_loaded() -> None:
    class Scaled(paceline.Embedding):
        def __init__(self, gain: float) -> None:
            super().__init__(3)
            self.gain = nn.Parameter(torch.tensor(gain))

    table = Scaled(1.0)
    table.load_state_dict(Scaled(2.0).state_dict())
    assert table.gain == 2.0


def test_options_are_validated() -> None:
    found = [parse_expiry(expiry) for expiry in (None, 1000, "30 days", "12h", "1.5 Hours")]
    assert found == [(0, 0), (1000, 0), (0, 2_592_000), (0, 43_200), (0, 5400)]
    for expire in (0, -1, 2.5, True, "30", "3 m", "0 days", "soon", 2**70):
        with pytest.raises(ConfigError, match="expire"):
            paceline.Embedding(3, expire=expire)
    for admit in (-1, 256, 2.5):
        with pytest.raises(ConfigError, match="admit is"):
            paceline.Embedding(3, admit=admit)


@pytest.mark.long
def test_table_larger_than_memory_is_saved_and_loaded() -> None:
    code = """
import resource, torch, paceline
from pathlib import Path
def make():
    table = paceline.Embedding(64)
    return table, torch.optim.Adagrad(table.parameters(), lr=0.1)
def train(first):
    optimizer.zero_grad()
    table(torch.arange(first, first + 10_000)).square().sum().backward()
    optimizer.step()
table, optimizer = make()
train(0)
used = int(Path("/proc/self/status").read_text().split("VmData:")[1].split()[0]) << 10
resource.setrlimit(resource.RLIMIT_DATA, (used + (64 << 20),) * 2)  # all memory but mapped files
for step in range(1, 50):
    train(step * 10_000)
weights, state = table.state_dict(), optimizer.state_dict()
table, optimizer = make()
table.load_state_dict(weights)
optimizer.load_state_dict(state)
train(0)
print(len(table.window.row_source))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "500000\n"), done.stderr
