"""Claims that the figures of ``benchmarks.rows`` rest on: all ways train the same job, and none is handicapped."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec

import pytest
import torch
from torch import Tensor, nn

from benchmarks.workloads.deepfm import IDS, ClickData, DeepFM
from paceline.extensions.embeddings.id_prefetch import BatchIdPredictor
from tests.support.paths import ROOT


class WatchedTable(nn.Module):
    """Shows its ids to a predictor, as a ``paceline.Embedding`` does in a run."""

    def __init__(self, number: int, predictor: BatchIdPredictor) -> None:
        super().__init__()
        self.number, self.predictor, self.ids = number, predictor, torch.empty(0)

    def forward(self, ids: Tensor) -> Tensor:
        self.predictor.learn_id_location(self.number, ids)
        self.ids = ids
        return torch.zeros(*ids.shape, 4)


@pytest.mark.parametrize("count", [1, 2, IDS])
def test_ids_of_next_batch_are_predicted(count: int) -> None:
    data, predictor = ClickData(100_000, count, 4), BatchIdPredictor()
    tables = [WatchedTable(number, predictor) for number in range(count)]
    model, first, second = DeepFM(tables, 4), data.batch(0), data.batch(1)
    predictor.on_batch(first)
    model(*first[:2])
    predicted = predictor.predict_ids(second)
    model(*second[:2])
    assert [ids.tolist() for _, ids in predicted] == [table.ids.tolist() for table in tables]


def test_computed_ids_are_the_same_rows_and_cannot_be_predicted() -> None:
    plain = ClickData(100_000, 2, 4)
    data, predictor = replace(plain, modulus=plain.table_rows), BatchIdPredictor()
    tables = [WatchedTable(number, predictor) for number in range(2)]
    predictor.on_batch(batch := data.batch(0))
    DeepFM(tables, 4, data.modulus)(*batch[:2])
    assert predictor.predict_ids(data.batch(1)) == []
    assert torch.equal(torch.cat([table.ids for table in tables], 1), plain.batch(0)[0])


def test_batches_reach_nearly_all_rows() -> None:
    data = ClickData(10_000, 1, 4)
    ids = torch.cat([data.batch(number)[0] for number in range(50)]).unique()
    assert ids.max() < data.rows
    assert len(ids) > 0.99 * data.rows


@pytest.mark.long
def test_benchmark_prints_a_line_for_each_way() -> None:
    ways = ["torch-sync", "paceline-one-process", "paceline-sync"]
    ways += ["fbgemm-one-process"] * bool(find_spec("fbgemm_gpu"))
    options = "--rows", "1e4", "--tables", "2", "--rounds", "2", "--seconds", "0.1", "--ways", ",".join(ways)
    command = [sys.executable, "-m", "benchmarks.rows", *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert [line.split()[0] for line in ended.stdout.splitlines()[-len(ways) :]] == ways, ended.stdout
