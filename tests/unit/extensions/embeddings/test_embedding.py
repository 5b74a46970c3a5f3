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


class ReferenceEmbedding(nn.Module):
    """The same lookups in tables of known size, which begin with the values of ``dynamic``."""

    def __init__(self, dynamic: paceline.Embedding, *, sparse: bool) -> None:
        super().__init__()
        self.table = nn.Embedding.from_pretrained(
            dynamic.window.row_source.read(IDS)[0].clone(), freeze=False, sparse=sparse
        )

    def forward(self, indices: Tensor) -> Tensor:
        return self.table(indices)


def bags(table: nn.Module, indices: Tensor, weights: Tensor) -> Tensor:
    if isinstance(table, ReferenceEmbedding):
        w = table.table.weight
        return F.embedding_bag(indices, w, mode="sum", per_sample_weights=weights, sparse=table.table.sparse)
    return (table(IDS[indices]) * weights[..., None]).sum(1)


def train(table: nn.Module, optimizer: optim.Optimizer, steps: int = 12, *, clip: float = 0.0, all_ids: bool = False):
    """Two lookups and a weighted bag a step. Every other step accumulates the gradients of two batches."""
    generator = torch.Generator().manual_seed(1)
    as_ids = (lambda indices: indices) if isinstance(table, ReferenceEmbedding) else IDS.__getitem__
    for step in range(steps):
        optimizer.zero_grad(set_to_none=step % 3 > 0)
        for _ in range(1 + step % 2):
            indices = torch.randint(len(IDS), (2, 9), generator=generator)
            if all_ids:
                indices = torch.randperm(len(IDS), generator=generator).view(2, -1)
            many = torch.randint(len(IDS), (indices.shape[1], 3), generator=generator)
            weights = torch.rand(many.shape, dtype=torch.float64, generator=generator)
            out = table(as_ids(indices[0])) * table(as_ids(indices[1])) + bags(table, many, weights)
            (out - 1).square().sum().backward()
        if clip:
            nn.utils.clip_grad_norm_(table.parameters(), clip)
        with sparse_gradients.no_invariant_checks():
            optimizer.step()


def assert_matches_torch(make: Callable[[Any], optim.Optimizer], *, sparse: bool = True, **options: Any) -> None:
    dynamic = paceline.Embedding(DIM, dtype=torch.float64)
    reference = ReferenceEmbedding(dynamic, sparse=sparse)
    before = reference.table.weight.detach().clone()
    train(dynamic, make(dynamic.parameters()), **options)
    train(reference, make(reference.parameters()), **options)
    found = reference.table.weight.detach()
    assert (found - before).abs().max() > 1e-3
    torch.testing.assert_close(dynamic.window.row_source.read(IDS)[0], found, rtol=0, atol=1e-12)


SPARSE = {
    "sgd": lambda p: optim.SGD(p, lr=0.05),
    "adagrad": lambda p: optim.Adagrad(p, lr=0.1, initial_accumulator_value=0.1),
    "sparse_adam": lambda p: optim.SparseAdam(p, lr=0.01),
    "row_adagrad": lambda p: paceline.RowAdagrad(p, lr=0.1),
}


@pytest.mark.parametrize("name", SPARSE)
def test_embedding_matches_torch_sparse(name: str) -> None:
    assert_matches_torch(SPARSE[name])


def test_embedding_matches_torch_sparse_without_compiled_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup_kernels, "native_library", None)
    assert_matches_torch(SPARSE["adagrad"])


@pytest.mark.parametrize("kind", [optim.Adam, optim.AdamW, optim.RMSprop, optim.NAdam])
def test_embedding_matches_torch_dense_if_steps_use_all_ids(kind: type[optim.Optimizer]) -> None:
    assert_matches_torch(lambda p: kind(p, lr=0.01, weight_decay=0.1), sparse=False, all_ids=True)


def test_embedding_matches_torch_dense_with_clipping() -> None:
    assert_matches_torch(SPARSE["sgd"], sparse=False, clip=0.5)


def test_closure_and_two_optimizers_update_correct_rows() -> None:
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

    dynamic = paceline.Embedding(DIM, dtype=torch.float64)
    reference = ReferenceEmbedding(dynamic, sparse=True)
    train_twice(dynamic, IDS[:5])
    train_twice(reference, torch.arange(5))
    torch.testing.assert_close(
        dynamic.window.row_source.read(IDS)[0], reference.table.weight.detach(), rtol=0, atol=1e-12
    )


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_bags_and_padding_match_torch(mode: str) -> None:
    dynamic = paceline.EmbeddingBag(DIM, mode=mode, padding_idx=-1, dtype=torch.float64)
    known = torch.tensor([7, 8, 9, -1])
    reference = nn.EmbeddingBag.from_pretrained(
        dynamic.window.row_source.read(known)[0].clone(), freeze=False, mode=mode, padding_idx=3, sparse=mode != "max"
    )
    optimizers = [optim.SGD(module.parameters(), lr=0.5) for module in (dynamic, reference)]
    indices, offsets = torch.tensor([0, 3, 1, 2, 2, 3]), torch.tensor([0, 2, 2, 5])
    for ids, begins in ((indices, offsets), (indices.view(3, 2), None), (indices[:0], torch.tensor([0]))):
        got, expected = dynamic(known[ids], begins), reference(ids, begins)
        torch.testing.assert_close(got, expected, rtol=0, atol=1e-12)
        for loss, optimizer in zip((got, expected), optimizers, strict=True):
            optimizer.zero_grad()
            loss.square().sum().backward()
            optimizer.step()
    torch.testing.assert_close(
        dynamic.window.row_source.read(known[:3])[0], reference.weight.detach()[:3], rtol=0, atol=1e-12
    )
    assert len(dynamic.window.row_source) == 3  # none for padding


def test_only_training_creates_rows() -> None:
    table = paceline.Embedding(DIM)
    with torch.no_grad():
        first = table(IDS)
    table(IDS[:4]).sum().backward()
    assert len(table.window.row_source) == 0
    assert torch.equal(first, table(IDS))
    assert first.abs().max() <= 0.05
    assert len(first.unique(dim=0)) == len(IDS)
    optim.SGD(table.parameters(), lr=1.0).step()
    assert len(table.window.row_source) == 4


def test_training_resumes_from_state_dict() -> None:
    def make() -> tuple[nn.Module, optim.Optimizer]:
        model = paceline.Embedding(DIM, dtype=torch.float64)
        return model, optim.Adam(model.parameters(), lr=0.01)

    model, optimizer = make()
    train(model, optimizer, 5)
    saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    train(model, optimizer, 5)
    expected = model.window.row_source.read(IDS)[0]
    for again, resumed_optimizer in (make(), (model, optimizer)):
        weights, state = copy.deepcopy(saved)  # optimizers change what they have loaded
        again.load_state_dict(weights)
        resumed_optimizer.load_state_dict(state)
        train(again, resumed_optimizer, 5)
        assert torch.equal(again.window.row_source.read(IDS)[0], expected)


def test_equal_texts_have_equal_ids() -> None:
    found = paceline.ids([["u17", "用户"], ["u17", ""]])
    assert found.shape == (2, 2)
    assert found[0, 0] == found[1, 0] == 2360014526931474285
    assert len(found.unique()) == 3
    with pytest.raises(ConfigError, match="takes texts"):
        paceline.ids(["u17", None])


def test_text_input_errors_suggest_matching_fix() -> None:
    for texts, fix in (["u17", 17], "torch.tensor"), (["u17", torch.nan], "empty cells"), ([["a"], ["b", "c"]], "pad"):
        with pytest.raises(ConfigError, match=fix):
            paceline.ids(texts)
    with pytest.raises(ConfigError, match=r"table\(paceline.ids"):
        paceline.Embedding(DIM)(("u17", "u18"))  # as a DataLoader collates texts
    with pytest.raises(ConfigError, match=r"int\(paceline.ids"):
        paceline.Embedding(DIM, padding_idx="")


def test_embedding_rejects_unsupported_use() -> None:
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


def test_weight_penalty_is_rejected() -> None:
    table = paceline.Embedding(DIM)
    table(IDS[:3]).sum().backward()
    table.zero_grad()
    with pytest.raises(ConfigError, match="uses the weight"):
        (table(IDS[3:]).sum() + table.weight.square().sum()).backward()


@pytest.mark.long
def test_table_may_exceed_process_memory_limit() -> None:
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
print(len(table.window.row_source) * 2 * 64 * 4 >> 20)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "292\n"), done.stderr
