"""Claims about the size of the admission sketch."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from msgspec.structs import replace

import paceline
from paceline.errors import ConfigError
from paceline.extensions.embeddings import admission_sketch
from paceline.extensions.embeddings.table_spec import MAX_DISTINCT_IDS
from tests.support.embeddings.stores import SPEC, OneTable, live_row_bytes, restore_stores, train

SMALL = replace(SPEC, admission_threshold=3, distinct_ids=1000)


def test_sketch_warns_once_at_5_percent_early_admissions() -> None:
    table, size = paceline.Embedding(1, admit=2, distinct_ids=160_000), 10_000
    optimizer = torch.optim.SGD(table.parameters(), lr=0.1)

    def step(number: int) -> float:
        before = len(table.window.row_source)
        optimizer.zero_grad()
        table(torch.arange(size) + number * size).sum().backward()
        optimizer.step()
        return (len(table.window.row_source) - before) / size

    assert 0.03 < max(map(step, range(15))) < 0.05
    with pytest.warns(UserWarning, match="distinct_ids=1_600_000") as caught:
        shares = [*map(step, range(15, 22))]
    assert len(caught) == 1
    assert shares[-1] > 0.07


@pytest.mark.parametrize(("before", "after"), [(1000, 400_000), (400_000, 1000)])
def test_sketch_counts_survive_resize_and_resharding(before: int, after: int) -> None:
    straight, old = OneTable(SMALL), OneTable(replace(SMALL, distinct_ids=before))
    train([straight], range(1, 7))
    train([old], range(1, 4))
    new = restore_stores([old], [OneTable(replace(SMALL, distinct_ids=after)) for _ in range(2)])
    train(new, range(4, 7))
    assert live_row_bytes(*new) == live_row_bytes(straight)


def test_saved_counter_takes_one_bit_with_admit_2() -> None:
    sketch, ids = np.zeros(admission_sketch.num_counters(SMALL), np.uint8), np.arange(200_000)
    admission_sketch.apply_counter_updates(
        sketch, admission_sketch.estimate_counts_and_updates(sketch[None], 0 * ids, ids, ids % 9 + 1, 2)[1]
    )
    assert len(admission_sketch.encode_sketch(sketch)) < 1.1 * len(sketch) / 8


def test_largest_sketch_fits_in_message() -> None:
    assert admission_sketch.num_counters(replace(SMALL, distinct_ids=MAX_DISTINCT_IDS)) == 1 << 31


@pytest.mark.parametrize("wrong", [0, 1e8, MAX_DISTINCT_IDS + 1])
def test_invalid_distinct_ids_is_rejected(wrong: int) -> None:
    with pytest.raises(ConfigError, match="distinct_ids"):
        paceline.Embedding(4, admit=2, distinct_ids=wrong)
