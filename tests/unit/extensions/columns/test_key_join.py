"""Rows are matched by keys as a dictionary would, and as a person would where types or spellings differ."""

from __future__ import annotations

from datetime import UTC, date, datetime
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline.errors import ConfigError
from paceline.extensions.columns.key_join import KeyIndex, Keys

HOURS = np.array(["2013-01-01T05", "2013-01-01T06", "2013-01-02T05"], "datetime64[h]")

cells = st.one_of(st.none(), st.integers(-3, 3), st.sampled_from(["EWR", "JFK", "é", "a\0", "a", ""]))
tables = st.integers(1, 3).flatmap(
    lambda width: st.tuples(*[st.lists(st.tuples(*[cells] * width), min_size=1, max_size=30)] * 2)
)


def columns(rows: list[tuple[Any, ...]], kind: type) -> list[list[Any]]:
    return [
        [value if isinstance(value, kind) and value != "" else None for value in column]
        for column in zip(*rows, strict=True)
    ]


@given(tables, st.sampled_from([int, str]))
def test_key_lookup_matches_dict(both: tuple[list[tuple[Any, ...]], ...], kind: type) -> None:
    asked, others = (columns(rows, kind) for rows in both)
    row_of: dict[tuple[Any, ...], int] = {}
    for row, key in enumerate(zip(*others, strict=True)):
        row_of.setdefault(key, row)
    kept = sorted(row_of.values())
    index = KeyIndex(Keys.from_columns([[column[row] for row in kept] for column in others]))
    expected = [
        kept.index(row_of[key]) if key in row_of and None not in key else -1 for key in zip(*asked, strict=True)
    ]
    keys = Keys.from_columns(asked)
    sent = Keys.from_tensors(keys.column_kinds, keys.to_tensors())
    assert index.find_rows(keys).row_indices.tolist() == expected
    assert index.find_rows(sent).row_indices.tolist() == index.find_rows(keys).row_indices.tolist()


@pytest.mark.parametrize(
    ("asked", "others", "rows", "message"),
    [
        ([7, 8], [7.0, 8.0], [0, 1], "holds integers here and fractions in weather"),
        (["007", "8"], [8, 7], [1, 0], '"007" here is 7 there'),
        ([7, 70], ["7", "007", "70"], [0, 2], "compared as text"),
        (["2013-01-01T05:00:00Z", "2013-01-02 05:00"], HOURS, [0, 2], "compared as times"),
        (["1/1/2013", "1/31/2013"], [date(2013, 1, 31), date(2013, 1, 1)], [1, 0], "compared as times"),
        (["jfk ", "EWR"], ["JFK"], [0, -1], "letter case"),
        ([datetime(2013, 1, 1, 5, tzinfo=UTC)], HOURS, [0], ""),
        (["a", "b"], ["a", "b"], [0, 1], ""),
        (["P1", "p2", " P3"], ["P1", "P2", "P3"], [0, 1, 2], '"p2" here is "P2" there'),
        (["A", "a", "07", "x"], ["A", "7"], [0, 0, 1, -1], '"07" here is "7" there'),
        (["2013-01-01", "1/31/2013"], ["2013-01-01", "2013-01-31"], [0, 1], "compared as times"),
        ([2**53 + 1, None], [2**53, 2**53 + 1], [1, -1], "1 of 2 rows have no match in weather, such as (missing)."),
        ([1], HOURS, [-1], "no value in common with weather: 1 here, 2013-01-01 05:00"),
    ],
)
def test_key_lookup_normalizes_keys_and_reports_conversion(
    asked: Any, others: Any, rows: list[int], message: str
) -> None:
    found = KeyIndex(Keys.from_columns([others]), "weather").find_rows(Keys.from_columns([asked]))
    assert found.row_indices.tolist() == rows
    assert message in found.notice if message else not found.notice


@pytest.mark.parametrize(
    "column",
    [
        [3, 1, 2],
        (3, 1, 2),
        np.array([3, 1, 2], np.int32),
        torch.tensor([3, 1, 2]),
        [np.int64(3), 1, 2],
        [True + 2, True, 2],
    ],
)
def test_integer_keys_match_across_column_types(column: Any) -> None:
    found = KeyIndex(Keys.from_columns(np.array([1, 2, 3]))).find_rows(Keys.from_columns([column]))
    assert (found.row_indices.tolist(), found.notice) == ([2, 0, 1], "")


def test_unmatched_rows_are_reported_with_examples() -> None:
    index = KeyIndex(Keys.from_columns([["EWR", "JFK"], HOURS[:2]]), "weather")
    found = index.find_rows(Keys.from_columns([["EWR", "JFK", "EWR", "JFK"], HOURS[[0, 0, 1, 1]]]))
    assert found.row_indices.tolist() == [0, -1, -1, 1]
    assert found.notice == (
        '2 of 4 rows have no match in weather, such as ("JFK", 2013-01-01 05:00), ("EWR", 2013-01-01 06:00).'
    )


def test_duplicate_keys_are_rejected_with_examples() -> None:
    with pytest.raises(ConfigError, match='2 keys of planes belong to several rows, such as "a", "b"\n') as caught:
        KeyIndex(Keys.from_columns([["a", "b", "a", "b", "c", None, None]]), "planes")
    assert caught.value.fix


def test_key_columns_of_different_lengths_are_rejected() -> None:
    with pytest.raises(ConfigError, match="2 and 1 rows"):
        Keys.from_columns([[1, 2], [1]])
    with pytest.raises(ConfigError, match="1 columns here and 2 in weather"):
        KeyIndex(Keys.from_columns([[1], [2]]), "weather").find_rows(Keys.from_columns([[1]]))


@pytest.mark.parametrize(
    ("place", "tensor"),
    [
        (0, torch.tensor([0, 2])),
        (0, torch.tensor([0, -2])),
        (0, torch.tensor([0.0, 1.0])),
        (0, torch.tensor([[0, 1]])),
        (1, torch.tensor([0, 1])),
        (1, torch.tensor([0, 9, 2])),
        (1, torch.tensor([], dtype=torch.int64)),
        (2, torch.tensor([255, 98], dtype=torch.uint8)),
        (2, torch.tensor([97, 97], dtype=torch.uint8)),
        (2, torch.tensor([97], dtype=torch.uint8)),
    ],
)
def test_damaged_key_tensors_are_rejected(place: int, tensor: torch.Tensor) -> None:
    keys = Keys.from_columns([["a", "b"]])
    sent = keys.to_tensors()
    sent[place] = tensor
    with pytest.raises(ConfigError, match="damaged"):
        Keys.from_tensors(keys.column_kinds, sent)
    with pytest.raises(ConfigError, match="damaged"):
        Keys.from_tensors(["pickle"], sent)
