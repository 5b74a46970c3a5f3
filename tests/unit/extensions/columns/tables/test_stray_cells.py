"""A workbook with a stray cell reads like a clean one, or a message names the cell."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline.errors import ConfigError
from tests.support.workbook import workbook

ROWS: list[list[str | float]] = [["city", "sales"], ["Ulm", 10], ["Bonn", 25], ["Kiel", 30]]

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def read(directory: Path, data: bytes, **options: Any) -> Any:
    (path := directory / "table.xlsx").write_bytes(data)
    return paceline.read_table(path, **options)


@pytest.mark.parametrize("strays", ["XFD1048576", "A1048576", "XFD1", "B2000", "H20", "C5", "F3", "AAA9000 Z50"])
def test_stray_cells_are_left_out_and_named(tmp_path: Path, strays: str) -> None:
    with pytest.warns(UserWarning, match=f"outside of its table: {strays.replace(' ', ', ')}$"):
        table = read(tmp_path, workbook(data=ROWS, strays=strays))
    assert (table.names, table.sales.tolist()) == (["city", "sales"], [10, 25, 30])


@pytest.mark.parametrize("stray", ["B6", "A50", "B50"])
def test_stray_cell_that_may_be_data_is_kept_and_named(tmp_path: Path, stray: str) -> None:
    with pytest.warns(UserWarning, match=f"line {stray[1:]} of table.xlsx is read as data"):
        assert len(read(tmp_path, workbook(data=ROWS, strays=stray))) == 4


def test_stray_cell_of_other_sheet_is_harmless(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="sheet 'data' is read"):
        assert len(read(tmp_path, workbook(data=ROWS, other=[["note"]], strays="XFD1048576"))) == 3


def test_stray_block_is_refused_by_name(tmp_path: Path) -> None:
    data = workbook(data=ROWS, other=ROWS, strays="XFC999998 XFD999998 XFC999999 XFD999999")
    with pytest.raises(ConfigError, match=r"sheet 'other' .* as far out as XFC999999 and XFD999998"):
        read(tmp_path, data, table="other")
    assert len(read(tmp_path, data, table="data")) == 3


def test_sparse_columns_and_distant_rows_are_kept(tmp_path: Path) -> None:
    table = read(tmp_path, workbook(data=[["city", "sales", "", "note"], *ROWS[1:]], strays="A3000 B3000"))
    assert (table.names, table.sales.tolist()) == (["city", "sales", "note"], [10, 25, 30, 7])


def test_stray_last_cell_of_libreoffice_sheet_is_explained(tmp_path: Path) -> None:
    names = " ".join(f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in ("office", "table"))
    cell = '<table:table-cell office:value-type="float" office:value="7"/>'
    content = (
        f'<office:document-content {names}><table:table table:name="data"><table:table-row>{cell}</table:table-row>'
        '<table:table-row table:number-rows-repeated="1048000"><table:table-cell/></table:table-row>'
        f'<table:table-row><table:table-cell table:number-columns-repeated="16000"/>{cell}</table:table-row>'
        "</table:table></office:document-content>"
    )
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr("content.xml", content)
    with pytest.raises(ConfigError, match="a stray cell far from its table"):
        read(tmp_path, data.getvalue())
