"""Reads one sheet of a spreadsheet file, such as an Excel or LibreOffice workbook."""

from __future__ import annotations

import io
import re
import zipfile
import zlib
from collections.abc import Iterator
from html import unescape
from typing import Any, cast
from xml.etree import ElementTree

import pandas as pd

from paceline.errors import ConfigError, HostError
from paceline.extensions.columns.tables.merged_cells import MergedRange, fill_merged_rows, find_merged_ranges
from paceline.extensions.columns.tables.stray_cells import (
    parse_column_letters,
    remove_strays_from_frame,
    remove_strays_from_xml,
    stray_cells_warning,
)
from paceline.extensions.columns.tables.table_header import NUM_SAMPLED_ROWS, find_header, parse_first_rows

_XML_PREFIX_PATTERN = r"(?:\w+:)?"  # pattern of an optional XML namespace prefix
# Matches a formula cell in a sheet's XML; groups: attributes, formula, cached result.
_FORMULA_CELL_PATTERN = re.compile(
    rf"<{_XML_PREFIX_PATTERN}c\b([^>]*)>\s*<{_XML_PREFIX_PATTERN}f\b[^>]*?(?:/>|>([^<]*)</{_XML_PREFIX_PATTERN}f>)\s*(?:<{_XML_PREFIX_PATTERN}v>([^<]*)<)?"
)


def sheet_to_tsv(data: bytes, sheet: str, source: str) -> tuple[bytes, list[str], list[MergedRange]]:
    """Returns one sheet as tab-separated text: the sheet named ``sheet``, or by default the first visible one with a
    table.

    Also returns a list of warnings (for example, that other visible sheets are not empty) and the sheet's merged cells.
    """
    try:
        import python_calamine
    except ImportError as error:
        raise HostError(f"{source} is a workbook", fix="pip install 'paceline[columns]'") from error
    if data.startswith(b"\xd0\xcf\x11\xe0") and "EncryptedPackage".encode("utf-16-le") in data:
        raise _password_protected_error(source)
    try:
        book = pd.ExcelFile(io.BytesIO(data), engine="calamine")
    except python_calamine.PasswordError as error:
        raise _password_protected_error(source) from error
    except python_calamine.CalamineError as error:
        if b"opendocument.spreadsheet" in data[:200]:  # calamine parses these sheets at once, and hides the cause
            raise _unreadable_sheet_error(source, error) from error
        raise ConfigError(f"{source} is damaged, or no workbook: {error}", fix="save it again in Excel") from error
    if sheet and sheet not in book.sheet_names:
        raise ConfigError(f"{source} has no sheet {sheet!r}", why=f"its sheets are {', '.join(book.sheet_names[:30])}")
    try:
        data, strays_by_sheet = _remove_far_strays(data, [sheet] if sheet else book.sheet_names, source)
    except (zipfile.BadZipFile, zlib.error) as error:
        raise ConfigError(f"{source} is damaged: {error}", fix="copy or download it again") from error
    if strays_by_sheet:
        book = pd.ExcelFile(io.BytesIO(data), engine="calamine")
    try:
        name, notice = (sheet, "") if sheet else _choose_default_sheet(book.book, book.sheet_names, source)
        cells = pd.read_excel(book, sheet_name=name, header=None, dtype=object, keep_default_na=False)
    except python_calamine.CalamineError as error:
        raise _unreadable_sheet_error(source, error) from error
    for row, column, formula in _find_unevaluated_formulas(data, name):
        if row >= len(cells) or column >= cells.shape[1]:
            cells = cells.reindex(index=range(max(row + 1, len(cells))), columns=range(max(column + 1, cells.shape[1])))
        cells.iat[row, column] = formula
    cells, strays = remove_strays_from_frame(cells)
    notices = [notice, stray_cells_warning([*strays, *strays_by_sheet.get(name, [])], source)]
    if ranges := find_merged_ranges(book.book, data, name, cells):
        header_index, _ = find_header(parse_first_rows(_to_tsv(cells.head(NUM_SAMPLED_ROWS)), "\t"), source)
        cells, notice = fill_merged_rows(cells, ranges, header_index, source)
        notices.append(notice)
    return _to_tsv(cells).encode(), list(filter(None, notices)), ranges


def _remove_far_strays(data: bytes, sheets: list[str], source: str) -> tuple[bytes, dict[str, list[str]]]:
    """Returns an .xlsx workbook without the stray cells that make these sheets large, and their names by sheet."""
    paths = {name: path for name, path in _find_xlsx_sheet_paths(data).items() if name in sheets}
    if not paths:
        return data, {}
    strays_by_sheet = {}
    xml_by_path = {}
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for name, path in paths.items():
            xml, strays = remove_strays_from_xml(archive.read(path), f"sheet {name!r} of {source}")
            if strays:
                strays_by_sheet[name] = strays
                xml_by_path[path] = xml
        if not strays_by_sheet:
            return data, {}
        with zipfile.ZipFile(cleaned := io.BytesIO(), "w") as copy:
            for path in archive.namelist():
                copy.writestr(path, xml_by_path.get(path) or archive.read(path))
    return cleaned.getvalue(), strays_by_sheet


def _to_tsv(cells: Any) -> str:
    return cast(str, cells.map(_append_zero_to_float).to_csv(header=False, index=False, sep="\t"))


def _unreadable_sheet_error(source: str, error: Exception) -> ConfigError:
    return ConfigError(
        f"{source} has a sheet that cannot be read: {error}",
        why="the sheet has a stray cell far from its table, or is damaged",
        fix="press Ctrl+End in each sheet, and delete that cell if it is stray; or save the workbook as .xlsx",
    )


def _password_protected_error(source: str) -> ConfigError:
    return ConfigError(f"{source} has a password", fix="save it without a password in Excel")


def _choose_default_sheet(book: Any, names: list[str], source: str) -> tuple[str, str]:
    """Chooses the sheet to read: the first visible one with several rows and columns, or else the first non-empty one.
    Returns its name, and a warning that lists the other visible non-empty sheets ("" if there are none)."""
    from python_calamine import SheetVisibleEnum

    is_visible = {sheet.name: sheet.visible == SheetVisibleEnum.Visible for sheet in book.sheets_metadata}
    sheets = (book.get_sheet_by_name(name, load_merged_cells=False) for name in names)
    sizes = {sheet.name: (sheet.height, sheet.width) for sheet in sheets if sheet.height}
    visible = [name for name in sizes if is_visible[name]]
    tables = [name for name in visible if min(sizes[name]) > 1]
    chosen = next(iter([*tables, *visible, *sizes, *names]))
    other_sheets = [name for name in visible if name != chosen]
    listed_names = ", ".join(map(repr, other_sheets[:10])) + ", ..." * (len(other_sheets) > 10)
    return (
        chosen,
        f"{source}: sheet {chosen!r} is read. Name another with sheet_name=: {listed_names}" if other_sheets else "",
    )


def _find_unevaluated_formulas(data: bytes, sheet: str) -> Iterator[tuple[int, int, str]]:
    """Yields (row, column, formula text) for each formula without a cached result. Such formulas occur in files that a
    library has written and Excel has never opened."""
    if (path := _find_xlsx_sheet_paths(data).get(sheet)) is None:
        return
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        workbook_xml = archive.read("xl/workbook.xml")
        text = archive.read(path).decode("utf-8-sig", "replace")
    formula_cells = _FORMULA_CELL_PATTERN.findall(text)
    # The library XlsxWriter stores 0 as every formula's result, and flags the file for recalculation by Excel.
    needs_recalculation = b"fullCalcOnLoad" in workbook_xml and all(
        result in ("", "0") for _, _, result in formula_cells
    )
    for attributes, formula, result in formula_cells:
        cell_reference = re.search(r"\br=[\"']([A-Z]+)(\d+)", attributes)
        if cell_reference and (needs_recalculation or not (result or re.search(r"\bt=[\"']str", attributes))):
            yield int(cell_reference[2]) - 1, parse_column_letters(cell_reference[1]), f"={unescape(formula)}"


def _find_xlsx_sheet_paths(data: bytes) -> dict[str, str]:
    """Returns each sheet's path in the archive, by the sheet's name. Returns none for formats other than .xlsx."""
    if not data.startswith(b"PK"):
        return {}
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        entries = archive.namelist()
        if "xl/workbook.xml" not in entries:
            return {}
        sheets = _find_xml_elements(archive.read("xl/workbook.xml"), "sheet")
        links = _find_xml_elements(archive.read("xl/_rels/workbook.xml.rels"), "Relationship")
    targets = {_get_xml_attribute(link, "Id"): _get_xml_attribute(link, "Target") for link in links}
    paths = {}
    for sheet in sheets:
        target = targets.get(_get_xml_attribute(sheet, "id"), "")
        if (path := target.lstrip("/") if target.startswith("/") else f"xl/{target}") in entries:
            paths[_get_xml_attribute(sheet, "name")] = path
    return paths


def _find_xml_elements(text: bytes, name: str) -> list[ElementTree.Element]:
    return [element for element in ElementTree.fromstring(text).iter() if element.tag.rpartition("}")[2] == name]


def _get_xml_attribute(element: ElementTree.Element, name: str) -> str:
    return next((value for key, value in element.items() if key.rpartition("}")[2] == name), "")


def _append_zero_to_float(cell: Any) -> Any:
    """Appends a zero to a float's digits (1.234 becomes 1.2340), so that its decimal point is not later mistaken for a
    thousands separator. Returns other cells unchanged."""
    return f"{cell!r}0" if isinstance(cell, float) and "." in repr(cell) and "e" not in repr(cell) else cell
