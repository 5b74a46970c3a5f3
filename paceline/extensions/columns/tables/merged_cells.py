"""Handles a workbook's merged cells. A merged range stores its value only in its first cell."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from xml.etree import ElementTree

import numpy as np
import pandas as pd

_ODS_TABLE_NAMESPACE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"


class MergedRange(NamedTuple):
    """The rows [top, bottom) and the columns [left, right) of a merged cell, counted from 0."""

    top: int
    bottom: int
    left: int
    right: int


def find_merged_ranges(book: Any, data: bytes, sheet: str, cells: Any) -> list[MergedRange]:
    """Returns a sheet's merged cells that have a value. ``book``: the workbook that calamine has parsed from the file's
    bytes ``data``. ``cells``: the sheet as a data frame."""
    corners = _read_merged_cell_ranges(book, sheet)
    ranges = (
        _find_ods_merged_ranges(data, sheet)
        if corners is None
        else (MergedRange(top, bottom + 1, left, right + 1) for (top, left), (bottom, right) in corners)
    )
    values = cells.to_numpy()
    height, width = values.shape
    return [area for area in ranges if area.top < height and area.left < width and values[area.top, area.left] != ""]


def fill_merged_rows(cells: Any, ranges: Sequence[MergedRange], header_index: int, source: str) -> tuple[Any, str]:
    """Copies each merged cell's value into all rows that it spans. Returns the cells, and a warning or "".

    Rows that are merged with the header (row ``header_index``) are emptied. A row without a value of its own stays
    empty, since it only serves to make the row above taller.
    """
    values = cells.fillna("").to_numpy(dtype=object, copy=True)
    is_empty = values == ""
    has_own_value = ~is_empty.all(axis=1)
    is_in_header = np.zeros(len(values), bool)
    for top, bottom, left, _ in ranges:
        for row in range(top + 1, min(bottom, len(values))):
            if not is_empty[row, left]:  # in .ods files written by pandas, a merged range may be too long
                break
            if row >= header_index and has_own_value[row]:
                values[row, left] = values[top, left]
                is_in_header[row] |= top <= header_index < row
    warning = ""
    if len(further_rows := np.flatnonzero(is_in_header)):
        lines = ", ".join(str(row + 1) for row in further_rows[:3]) + ", ..." * (len(further_rows) > 3)
        warning = f"{source} is read without line {lines}: merged cells make it a part of the header, and no data"
        values[further_rows] = ""
    return pd.DataFrame(values, dtype=object), warning


def merged_columns_warning(
    ranges: Sequence[MergedRange], frame: Any, header_index: int, names: list[str], source: str
) -> str:
    """Returns a warning if a merged cell spans several columns of the table ``frame``, or else "". Such a cell may be a
    heading, a value that applies to each column, or the columns' sum. Titles and notes do not count."""
    if not ranges:
        return ""
    is_read = [name in frame for name in names]
    # Two signs of a header with several rows: column names repeat (pandas numbers them), or the first row contains only
    # the name of a pivot table's index.
    is_grouped = [name.rpartition(".")[0] in frame for name in names]
    has_index_name = bool((frame.iloc[:1, 1:].astype(object).fillna("") == "").all(axis=None))
    for top, _, left, right in sorted(ranges):
        if (num_columns := sum(is_read[left:right])) < 2:
            continue
        where = f"line {top + 1:,} of {source} has a cell that is merged across columns"
        is_group = num_columns < frame.shape[1] and (has_index_name or any(is_grouped[left:right]))
        if top == header_index or (top == header_index - 1 and is_group):
            fix = "name each column there, and delete the other header rows"
            return f"{where}. Only line {header_index + 1:,} is read as the header: {fix}"
        if top - header_index - 1 in frame.index:
            return f"{where}. Only column {names[left]!r} gets its value: unmerge such cells, or delete headings"
    return ""


def _read_merged_cell_ranges(book: Any, sheet: str) -> Any:
    """Returns the top-left and bottom-right (row, column) of each merged range. Returns None for file formats whose
    merged ranges calamine cannot read, such as .ods."""
    import python_calamine

    try:
        return book.get_sheet_by_name(sheet, load_merged_cells=True).merged_cell_ranges
    except python_calamine.MergedCellsNotSupported:
        return None


def _find_ods_merged_ranges(data: bytes, sheet: str) -> Iterator[MergedRange]:
    """Yields the merged cells of a LibreOffice sheet, which calamine does not report. Yields none for other formats."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        content = archive.read("content.xml") if "content.xml" in archive.namelist() else b""
    if b"-spanned" not in content:
        return

    def count(element: ElementTree.Element, name: str) -> int:
        # pandas writes a count of 0 when it means 1.
        return max(1, int(element.get(f"{_ODS_TABLE_NAMESPACE}number-{name}", 1)))

    is_in_sheet = False
    top = 0
    for event, element in ElementTree.iterparse(io.BytesIO(content), ("start", "end")):
        tag = element.tag.removeprefix(_ODS_TABLE_NAMESPACE)
        if (event, tag) == ("start", "table"):
            is_in_sheet = element.get(f"{_ODS_TABLE_NAMESPACE}name") == sheet
            top = 0
        elif (event, tag) == ("end", "table-row"):
            left = 0
            for cell in element if is_in_sheet else ():
                height = count(cell, "rows-spanned")
                width = count(cell, "columns-spanned")
                if height * width > 1:
                    yield MergedRange(top, top + height, left, left + width)
                left += count(cell, "columns-repeated")
            top += count(element, "rows-repeated")
            element.clear()
