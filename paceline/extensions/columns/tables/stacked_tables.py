"""Finds the repeated headers and titles in a file of several tables, and warns of rows that may be notes."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import pairwise, takewhile
from statistics import median
from typing import Any

import numpy as np

from paceline.extensions.columns.tables.non_data_rows import (
    NUMERIC_CELL_PATTERN,
    frame_to_text_rows,
    is_mostly_numeric_column,
    regex_match_mask,
)
from paceline.extensions.columns.tables.table_header import NUM_SAMPLED_ROWS

_WORD_PATTERN = re.compile(r"[^\W\d]")
_MIN_WORDS_IN_NOTE = 3


def find_repeated_headers(frame: Any, names: Sequence[str]) -> tuple[list[int], list[int]]:
    """Returns the positions of the rows that repeat the header, and of those with its names in another order."""
    header = ["" if name.startswith("Unnamed: ") else _normalize_name(name) for name in names]
    frame = frame.iloc[:, : len(header)]
    word = next(filter(_WORD_PATTERN.search, header), None)
    # In a single column of words, the column's name may be one of them.
    if word is None or (len(header) == 1 and not _find_numeric_columns(frame)):
        return [], []
    pattern = rf'\ufeff?"?{re.escape(word)}(\.\d+)?"?'
    candidates = frame[np.any([regex_match_mask(column, pattern) for _, column in frame.items()], axis=0)]
    repeated = []
    reordered = []
    for position, row in zip(candidates.index, frame_to_text_rows(candidates), strict=True):
        cells = [_normalize_name(cell) for cell in row]
        if cells == header:
            repeated.append(position)
        elif sorted(cells) == sorted(header):
            reordered.append(position)
    if found := repeated + reordered:
        other_rows = frame.drop(index=found)
        if other_rows.eq(frame.loc[found[0]]).any().all():  # the names are also values of their columns
            return [], []
    return repeated, reordered


def _normalize_name(cell: str) -> str:
    """Removes a file's byte order mark, and pandas's suffixes: .1 of a duplicate name, and .0 of a year."""
    return re.sub(r"\.\d+$", "", cell.strip('\ufeff"')).lower()


def _find_numeric_columns(frame: Any) -> set[int]:
    columns = zip(*frame_to_text_rows(frame.head(NUM_SAMPLED_ROWS)), strict=True)
    return {index for index, cells in enumerate(columns) if is_mostly_numeric_column(cells)}


def find_titles(frame: Any, headers: Sequence[int], num_title_rows: int) -> dict[int, str]:
    """Finds the single texts above repeated headers that follow an empty row, stand in a numeric column, or are where
    the first table has its title. Returns position -> text."""
    if not headers:
        return {}
    num_cells = (frame.notna() & ~frame.isin([""])).sum(axis=1).to_numpy()  # columns read as text have ""
    sparse = frame[num_cells == 1]
    row_by_position = dict(zip(sparse.index, frame_to_text_rows(sparse), strict=True))
    numeric_columns = _find_numeric_columns(frame)
    titles = {}
    for previous, header in pairwise([-1, *headers]):
        is_after_gap = False
        for position in reversed([*takewhile(lambda above: num_cells[above] < 2, range(header - 1, previous, -1))]):
            is_after_gap |= not num_cells[position]
            for column, cell in enumerate(row_by_position.get(position, ())):
                is_set_off = is_after_gap or column in numeric_columns or header - position <= num_title_rows
                if cell and is_set_off and not NUMERIC_CELL_PATTERN.fullmatch(cell):
                    titles[position] = cell
    return titles


def find_suspected_footnotes(frame: Any, headers: Sequence[int], empty_rows: Collection[int]) -> dict[int, str]:
    """Finds each table's last rows that have empty cells and look like footnotes. They may also be incomplete data.
    ``frame``: the rows that are kept. Returns position -> text."""
    if frame.empty:
        return {}
    num_cells = (frame.notna() & ~frame.isin([""])).sum(axis=1).to_numpy()  # columns read as text have ""
    is_short = num_cells < min(num_cells[0], np.percentile(num_cells, 75))
    columns = zip(*frame_to_text_rows(frame[~is_short].head(NUM_SAMPLED_ROWS)), strict=True)
    has_phrases = [median(len(cell.split()) for cell in cells) > 1 for cells in columns]
    gaps = empty_rows if 2 * len(empty_rows) < len(frame) else ()  # not in a double-spaced file
    below_gaps = frame.index[1:][np.diff(frame.index) > 1]
    position_below_only_gap = below_gaps[0] if len(below_gaps) == 1 else None
    notes = {}
    for start, stop in pairwise([0, *frame.index.searchsorted(headers), len(frame)]):
        last_rows = range(stop - 1, max(start, stop - NUM_SAMPLED_ROWS), -1)
        if not (num_short := len([*takewhile(is_short.__getitem__, last_rows)])):
            continue
        rows = frame.iloc[stop - num_short : stop]
        is_note = False
        for position, row in zip(rows.index, frame_to_text_rows(rows), strict=True):
            column, cell = next(((index, cell) for index, cell in enumerate(row) if cell), (0, ""))
            is_alone = not any(row[column + 1 :])
            is_phrase = len(cell.split()) >= _MIN_WORDS_IN_NOTE or ":" in cell
            # In a table of two columns, a sentence alone is usually a sample without its label.
            is_prose = is_phrase and (not has_phrases[column] or (is_alone and len(row) > 2))
            is_set_off = position - 1 in gaps or (is_alone and stop < len(frame))
            is_note |= bool(cell) and not NUMERIC_CELL_PATTERN.fullmatch(cell) and (is_prose or is_set_off)
            is_note |= bool(cell) and is_alone and position == position_below_only_gap  # a stray value
            if is_note:
                notes[position] = cell
    return notes
