"""The job of ``benchmarks.rows``: DeepFM (Guo et al., IJCAI 2017) on made-up clicks in the shape of Criteo's, with 26
ids and 13 numbers a sample. Its tables are either one module each, or FBGEMM's table-batched embeddings."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader

SAMPLES, IDS, NUMBERS = 512, 26, 13  # samples of a worker's batch; ids and numeric inputs of a sample
EPOCH_BATCHES = 100_000
INITIAL_VALUE = 0.01  # of all rows; random values would take most of the time of a large table's start
FBGEMM_INSTALL = "pip install --no-deps fbgemm-gpu-cpu==1.8.0"  # each release needs its own torch; this one 2.13
_LEARNING_RATE, _EPS, _CLICK_RATE = 0.02, 1e-10, 0.25
_NUMBER_BATCHES = 16
Batch = tuple[Tensor, Tensor, Tensor]  # ids [samples, IDS], numbers [samples, NUMBERS], clicks [samples]


@dataclass(frozen=True)
class ClickData:
    """``rows``: of all tables together. Row k of a table is looked up with a probability proportional to about 1 / k
    (Zipf's law). With fewer than 26 ``tables``, neighbouring features share a table. ``modulus``: 0 if the batch has
    the ids; else it has larger numbers, and the model looks up their remainders. ``samples``: of a batch."""

    rows: int
    tables: int
    width: int
    modulus: int = 0
    samples: int = SAMPLES

    @property
    def table_rows(self) -> int:
        return self.rows // self.tables

    def batch(self, number: int, id_factor: int = 1) -> Batch:
        """Returns a batch whose ids are row numbers times ``id_factor``, plus ``modulus``. Ids are drawn anew for each
        ``number``: stored batches would repeat, and keep their rows in the CPU's cache or within a memory limit."""
        random = np.random.default_rng(number)
        clicks = (random.random(self.samples) < _CLICK_RATE).astype(np.float32)
        exponents = random.random((self.samples, IDS))
        exponents *= np.log(self.table_rows)
        ids = np.exp(exponents, out=exponents).astype(np.int64)
        ids *= id_factor
        ids += self.modulus
        return torch.from_numpy(ids), _numbers(number % _NUMBER_BATCHES, self.samples), torch.from_numpy(clicks)

    def distinct_rows(self, batches: int = 1) -> float:
        """Returns the mean number of distinct rows in that many batches together."""
        trials, total = 10, 0
        for first in range(0, trials * batches, batches):
            ids = torch.cat([self.batch(first + offset)[0] for offset in range(batches)])
            total += sum(len(table_ids.unique()) for table_ids in ids.chunk(self.tables, 1))
        return total / trials

    def loader(self, id_factor: int, batches: int = EPOCH_BATCHES) -> DataLoader[Any]:
        numbers: Any = range(batches)
        return DataLoader(numbers, collate_fn=lambda indices: self.batch(indices[0], id_factor))


@cache
def _numbers(seed: int, samples: int) -> Tensor:
    return torch.from_numpy(np.random.default_rng(seed).random((samples, NUMBERS), np.float32))


class DeepFM(nn.Module):
    """The first value of each row is also its first-order weight, so that a feature needs only one table."""

    def __init__(self, tables: Iterable[nn.Module], width: int, modulus: int = 0) -> None:
        super().__init__()
        self._modulus = modulus
        self.tables = nn.ModuleList(tables)
        torch.manual_seed(0)  # the same MLP with any kind of table
        self.deep = nn.Sequential(
            nn.Linear(IDS * width + NUMBERS, 64), nn.ReLU(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 1)
        )

    def forward(self, ids: Tensor, numbers: Tensor) -> Any:
        rows = self.look_up(ids % self._modulus if self._modulus else ids)
        sums = rows.sum(1)
        pairs = (sums.square().sum(1) - rows.square().sum((1, 2))) / 2
        return sums[:, 0] + pairs + self.deep(torch.cat([rows.flatten(1), numbers], 1)).squeeze(1)

    def look_up(self, ids: Tensor) -> Any:
        """Returns [samples, IDS, width]."""
        ids_by_table = ids.chunk(len(self.tables), 1)
        rows = [table(table_ids) for table, table_ids in zip(self.tables, ids_by_table, strict=True)]
        return torch.cat(rows, 1) if len(rows) > 1 else rows[0]

    def make_optimizer(self) -> optim.Optimizer:
        return optim.Adagrad(self.parameters(), lr=_LEARNING_RATE, eps=_EPS)


def train_step(model: nn.Module, optimizer: optim.Optimizer, batch: Batch) -> None:
    ids, numbers, clicks = batch
    optimizer.zero_grad()
    nn.functional.binary_cross_entropy_with_logits(model(ids, numbers), clicks).backward()
    optimizer.step()


def torch_deepfm(data: ClickData) -> DeepFM:
    """Returns the model with ``nn.Embedding(sparse=True)``."""
    weights = (torch.full((data.table_rows, data.width), INITIAL_VALUE) for _ in range(data.tables))
    tables = (nn.Embedding(data.table_rows, data.width, sparse=True, _weight=weight) for weight in weights)
    return DeepFM(tables, data.width, data.modulus)


class FbgemmDeepFM(DeepFM):
    """Looks up all tables in one operator, whose backward pass also takes Adagrad's step. It gets what it is made
    for: one tensor of ids, feature by feature, and offsets that are built once.

    Raises ImportError without FBGEMM, and OSError if it is for another torch."""

    def __init__(self, data: ClickData) -> None:
        from fbgemm_gpu import split_table_batched_embeddings_ops_training as fbgemm

        table = data.table_rows, data.width, fbgemm.EmbeddingLocation.HOST, fbgemm.ComputeDevice.CPU
        batched = fbgemm.SplitTableBatchedEmbeddingBagsCodegen(
            [table] * data.tables,
            feature_table_map=[feature * data.tables // IDS for feature in range(IDS)],
            optimizer=fbgemm.OptimType.EXACT_ADAGRAD,
            learning_rate=_LEARNING_RATE,
            eps=_EPS,
        )
        for weight in batched.split_embedding_weights():
            weight.fill_(INITIAL_VALUE)
        super().__init__([batched], data.width, data.modulus)
        self._offsets = torch.arange(IDS * data.samples + 1)  # each bag has one id

    def look_up(self, ids: Tensor) -> Any:
        return self.tables[0](ids.T.flatten(), self._offsets).view(len(ids), IDS, -1)

    def make_optimizer(self) -> optim.Optimizer:
        return optim.Adagrad(self.deep.parameters(), lr=_LEARNING_RATE, eps=_EPS)


def fbgemm_difference(tables: int, width: int) -> float:
    """Trains small tables for three steps with FBGEMM and with ``nn.Embedding``. Returns the mean difference of their
    outputs, relative to the mean output. Raises like ``FbgemmDeepFM``."""
    data, outputs = ClickData(10_000, tables, width), []
    for model in (FbgemmDeepFM(data), torch_deepfm(data)):
        optimizer = model.make_optimizer()
        with torch.sparse.check_sparse_tensor_invariants(enable=False):  # else torch warns that it does not check
            for number in range(3):
                train_step(model, optimizer, data.batch(number))
        outputs.append(model(*data.batch(0)[:2]).detach())
    return float((outputs[0] - outputs[1]).abs().mean() / outputs[1].abs().mean())
