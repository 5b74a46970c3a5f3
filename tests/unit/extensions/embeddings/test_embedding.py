"""``paceline.Embedding`` has the same rows after the same steps as ``nn.Embedding`` on the ids that occur."""

import copy
import io
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn, optim

import paceline
from paceline.core.params import sparse_gradients
from paceline.errors import ConfigError
from paceline.extensions.embeddings import lookup_kernels

torch.manual_seed(3)
IDS = torch.cat([torch.randint(-(2**63), 2**63 - 1, (60,)), torch.tensor([0, -1, -(2**63), 2**63 - 1])])
DIM = 4


class Known(nn.Module):
    """The same lookups in tables of known size, which begin with the values of ``ours``."""

    def __init__(self, ours: paceline.Embedding, *, sparse: bool) -> None:
        super().__init__()
        self.table = nn.Embedding.from_pretrained(ours.window.rows.read(IDS)[0].clone(), freeze=False, sparse=sparse)

    def forward(self, places: Tensor) -> Tensor:
        return self.table(places)


def bags(table: nn.Module, places: Tensor, weights: Tensor) -> Tensor:
    if isinstance(table, Known):
        w = table.table.weight
        return F.embedding_bag(places, w, mode="sum", per_sample_weights=weights, sparse=table.table.sparse)
    return (table(IDS[places]) * weights[..., None]).sum(1)


def train(table: nn.Module, optimizer: optim.Optimizer, steps: int = 12, *, clip: float = 0.0, all_ids: bool = False):
    """Two lookups and a weighted bag a step. Every other step accumulates the gradients of two batches."""
    generator = torch.Generator().manual_seed(1)
    as_ids = (lambda places: places) if isinstance(table, Known) else IDS.__getitem__
    for step in range(steps):
        optimizer.zero_grad(set_to_none=step % 3 > 0)
        for _ in range(1 + step % 2):
            places = torch.randint(len(IDS), (2, 9), generator=generator)
            if all_ids:
                places = torch.randperm(len(IDS), generator=generator).view(2, -1)
            many = torch.randint(len(IDS), (places.shape[1], 3), generator=generator)
            weights = torch.rand(many.shape, dtype=torch.float64, generator=generator)
            out = table(as_ids(places[0])) * table(as_ids(places[1])) + bags(table, many, weights)
            (out - 1).square().sum().backward()
        if clip:
            nn.utils.clip_grad_norm_(table.parameters(), clip)
        with sparse_gradients.unchecked():
            optimizer.step()


def compare(make: Callable[[Any], optim.Optimizer], *, sparse: bool = True, **how: Any) -> None:
    ours = paceline.Embedding(DIM, dtype=torch.float64)
    theirs = Known(ours, sparse=sparse)
    before = theirs.table.weight.detach().clone()
    train(ours, make(ours.parameters()), **how)
    train(theirs, make(theirs.parameters()), **how)
    found = theirs.table.weight.detach()
    assert (found - before).abs().max() > 1e-3
    torch.testing.assert_close(ours.window.rows.read(IDS)[0], found, rtol=0, atol=1e-12)


SPARSE = {
    "sgd": lambda p: optim.SGD(p, lr=0.05),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1, initial_accumulator_value=0.1),
    "sparse_adam": lambda p: optim.SparseAdam(p, lr=0.01),
    "row_adagrad": lambda p: paceline.RowAdagrad(p, lr=0.1),
}


@pytest.mark.parametrize("name", SPARSE)
def test_equals_a_sparse_embedding(name: str) -> None:
    compare(SPARSE[name])


def test_equals_a_sparse_embedding_without_compiled_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup_kernels, "native", None)
    compare(SPARSE["adagrad"])


@pytest.mark.parametrize("kind", [optim.Adam, optim.AdamW, optim.RMSprop, optim.NAdam])
def test_equals_a_dense_embedding_if_each_step_has_all_ids(kind: type[optim.Optimizer]) -> None:
    compare(lambda p: kind(p, lr=0.01, weight_decay=0.1), sparse=False, all_ids=True)


def test_equals_a_dense_embedding_with_clipped_gradients() -> None:
    compare(SPARSE["sgd"], sparse=False, clip=0.5)


def test_a_closure_and_two_optimizers_step_the_right_rows() -> None:
    def train_twice(table: nn.Module, ids: Tensor) -> None:
        first = optim.Adagrad(table.parameters(), lr=0.1)
        for _ in range(3):

            def closure() -> Tensor:
                first.zero_grad()
                loss = table(ids).square().sum()
                loss.backward()
                return loss

            assert first.step(closure) > 0
        second = optim.Adagrad(table.parameters(), lr=0.1)
        second.step()

    ours = paceline.Embedding(DIM, dtype=torch.float64)
    theirs = Known(ours, sparse=True)
    train_twice(ours, IDS[:5])
    train_twice(theirs, torch.arange(5))
    torch.testing.assert_close(ours.window.rows.read(IDS)[0], theirs.table.weight.detach(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_bags_and_padding_equal_torchs(mode: str) -> None:
    ours = paceline.EmbeddingBag(DIM, mode=mode, padding_idx=-1, dtype=torch.float64)
    known = torch.tensor([7, 8, 9, -1])
    theirs = nn.EmbeddingBag.from_pretrained(
        ours.window.rows.read(known)[0].clone(), freeze=False, mode=mode, padding_idx=3, sparse=mode != "max"
    )
    optimizers = [optim.SGD(one.parameters(), lr=0.5) for one in (ours, theirs)]
    places, offsets = torch.tensor([0, 3, 1, 2, 2, 3]), torch.tensor([0, 2, 2, 5])
    for ids, begins in ((places, offsets), (places.view(3, 2), None), (places[:0], torch.tensor([0]))):
        got, expected = ours(known[ids], begins), theirs(ids, begins)
        torch.testing.assert_close(got, expected, rtol=0, atol=1e-12)
        for loss, optimizer in zip((got, expected), optimizers, strict=True):
            optimizer.zero_grad()
            loss.square().sum().backward()
            optimizer.step()
    torch.testing.assert_close(ours.window.rows.read(known[:3])[0], theirs.weight.detach()[:3], rtol=0, atol=1e-12)
    assert len(ours.window.rows) == 3  # none for padding


def test_only_training_creates_rows() -> None:
    table = paceline.Embedding(DIM)
    with torch.no_grad():
        first = table(IDS)
    table(IDS[:4]).sum().backward()
    assert len(table.window.rows) == 0
    assert torch.equal(first, table(IDS))
    assert first.abs().max() <= 0.05
    assert len(first.unique(dim=0)) == len(IDS)
    optim.SGD(table.parameters(), lr=1.0).step()
    assert len(table.window.rows) == 4


def test_training_goes_on_from_a_saved_state() -> None:
    def make() -> tuple[nn.Module, optim.Optimizer]:
        model = paceline.Embedding(DIM, dtype=torch.float64)
        return model, optim.Adam(model.parameters(), lr=0.01)

    model, optimizer = make()
    train(model, optimizer, 5)
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, 5)
    expected = model.window.rows.read(IDS)[0]
    for again, its in (make(), (model, optimizer)):
        weights, state = copy.deepcopy(saved)  # optimizers change what they have loaded
        again.load_state_dict(weights)
        its.load_state_dict(state)
        train(again, its, 5)
        assert torch.equal(again.window.rows.read(IDS)[0], expected)


def test_equal_texts_have_equal_ids() -> None:
    found = paceline.ids([["u17", "用户"], ["u17", ""]])
    assert found.shape == (2, 2)
    assert found[0, 0] == found[1, 0] == 2360014526931474285
    assert len(found.unique()) == 3
    with pytest.raises(ConfigError, match="takes texts"):
        paceline.ids(["u17", None])


def test_mistakes_with_texts_get_a_fix_that_fits() -> None:
    for texts, fix in (["u17", 17], "torch.tensor"), (["u17", torch.nan], "empty cells"), ([["a"], ["b", "c"]], "pad"):
        with pytest.raises(ConfigError, match=fix):
            paceline.ids(texts)
    with pytest.raises(ConfigError, match=r"table\(paceline.ids"):
        paceline.Embedding(DIM)(("u17", "u18"))  # as a DataLoader collates texts
    with pytest.raises(ConfigError, match=r"int\(paceline.ids"):
        paceline.Embedding(DIM, padding_idx="")


def test_what_cannot_work_is_refused() -> None:
    table = paceline.Embedding(DIM)
    table(IDS).sum().backward()
    with pytest.raises(ConfigError, match="ASGD cannot step"):
        optim.ASGD(table.parameters()).step()
    with pytest.raises(ConfigError, match="must be integers"):
        table(torch.rand(3))
    with pytest.raises(ConfigError, match="cannot be copied"):
        copy.deepcopy(table)
    with pytest.raises(ConfigError, match="cannot be copied or pickled"):
        torch.save(nn.Sequential(table), io.BytesIO())  # noqa: TID251
    with pytest.raises(ConfigError, match=r"paceline.EmbeddingBag\(16\)"):
        paceline.EmbeddingBag(1000, 16)
    saved = optim.Adam(table.parameters())
    saved.step()
    half = paceline.Embedding(DIM)
    adam = optim.Adam(half.parameters())
    adam.load_state_dict(saved.state_dict())
    half(IDS[:3]).sum().backward()
    with pytest.raises(ConfigError, match="load both"):
        adam.step()


def test_a_penalty_on_the_weight_is_refused() -> None:
    table = paceline.Embedding(DIM)
    table(IDS[:3]).sum().backward()
    table.zero_grad()
    with pytest.raises(ConfigError, match="uses the weight"):
        (table(IDS[3:]).sum() + table.weight.square().sum()).backward()


def test_rows_that_have_left_the_memory_are_read_again() -> None:
    both = []
    for drops in (False, True):
        torch.manual_seed(5)
        table = paceline.Embedding(DIM, dtype=torch.float64)
        optimizer = optim.Adagrad(table.parameters(), lr=0.1)
        for _ in range(3):
            train(table, optimizer, 2)
            if drops:
                table.window.rows.store.drop_from_memory()
        both.append(table.window.rows.read(IDS)[0])
    assert torch.equal(*both)


@pytest.mark.long
def test_a_table_may_be_larger_than_the_memory_that_the_process_may_have() -> None:
    code = """
import resource, torch, paceline
from pathlib import Path
table = paceline.Embedding(64)
optimizer = torch.optim.Adagrad(table.parameters(), lr=0.1)
def train(first):
    optimizer.zero_grad()
    table(torch.arange(first, first + 10_000)).square().sum().backward()
    optimizer.step()
train(0)
used = int(Path("/proc/self/status").read_text().split("VmData:")[1].split()[0]) << 10
resource.setrlimit(resource.RLIMIT_DATA, (used + (64 << 20),) * 2)  # all memory but mapped files
for step in range(1, 60):
    train(step * 10_000)
print(len(table.window.rows) * 2 * 64 * 4 >> 20)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "292\n"), done.stderr
