"""Tables as offices save them: each column decides how it is read, and rows that are no data are left out."""

from __future__ import annotations

import io
import re
import sqlite3
import warnings
import zipfile
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paceline
from paceline.errors import ConfigError
from tests.support.workbook import workbook


def read(directory: Path, data: str | bytes, **options: Any) -> Any:
    path = directory / "table"
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    return paceline.read_table(path, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('pay,answers,size\n"1,234","1,2",1.5\n"500",3,2\n', [1234, 500]),
        ("pay;size\n1.234;3,1\n500;3,2\n", [1234, 500]),  # another column shows the decimal mark
        ("pay;sum\n1.234;1.003,1\n2.500;3,2\n", [1234, 2500]),
        ("size,n\n1.234,1\n0.125,2\n12.5,3\n", [1.234, 0.125, 12.5]),
        ("size,part\n1.234,0.125\n2.345,0.500\n", [1.234, 2.345]),
        ("weight\tph\n1,250\t7.1\n0,750\t7.25\n", [1.25, 0.75]),
        ("version,n\n3.1,1\n3.10,2\n", ["3.1", "3.10"]),
        ("price,n\n3.10,1\n3.25,2\n", [3.1, 3.25]),
        ("size\tn\n1.234\t0.5\n2.345\t0.7\n", [1.234, 2.345]),
        ("size;pay\n2,5;1.234,50\n3;12\n", [2.5, 3]),
        ('balance\n"-1.234,50"\n"+80,00"\n', [-1234.5, 80]),  # of a bank that separates fields by commas
        ('answers,size\n"1,2",1.5\n3,2\n', ["1,2", "3"]),
        ("size;n\n1.234;0.5\n2.51;2\n", [1.234, 2.51]),
        ("size\tn\n1.234\t1\n2.51\t2\n", [1.234, 2.51]),
        ("people,n\n12 345,1\n640 480,2\n", [12345, 640480]),
        ("size,n\n640 480,1\n800 600,2\n", ["640 480", "800 600"]),
        ("people;n\n12\u2019345;1\n640\u2019480;2\n", [12345, 640480]),
        ("pay,n\n\uff11\uff12\uff0e\uff15,1\n#DIV/0!,2\n", [12.5, np.nan]),
        ("room,n\n1E3,1\n10E2,2\n", ["1E3", "10E2"]),
        ("rate,n\n1e+03,1\n1.5E2,2\n", [1000, 150]),
        ("pressure,n\n1012.5,1\n1e3,2\n", [1012.5, 1000]),  # as R writes 1000
        ("phone,n\n+4930123456,1\n", ["+4930123456"]),
        ("country,n\nNA,1\nDE,\n,3\n", ["NA", "DE", ""]),
        ("name,n\nNull,1\nNone,2\nKim,3\n", ["Null", "None", "Kim"]),
        ("city,n\nBad\u00a0Ems,1\nBad Ems,2\n", ["Bad Ems", "Bad Ems"]),
        ("code,n\nN123,1\nNA,2\n", ["N123", ""]),
        ("is_late,n\nTRUE,1\nNA,2\n", [1, np.nan]),
        ("born,n\n1998/05/14,1\n2040/5/1,2\n", ["1998-05-14", "2040-05-01"]),
    ],
)
def test_column_format_is_inferred_per_column(tmp_path: Path, text: str, expected: list[Any]) -> None:
    table = read(tmp_path, text)
    column = table[table.names[0]]
    if column.dtype.kind == "M":
        column = column.astype("datetime64[D]").astype(str)
    np.testing.assert_array_equal(column, expected)


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("pay;part\n1.234;3,1\n2.500;3.2\n", {"decimal": ","}, [1234, 2500]),
        ("people;begins\n1.234;10.15\n2.500;9.30\n", {"decimal": ","}, [1234, 2500]),  # a time shows no decimal mark
        ("people\tbegins\n1.234\t10.15\n987\t9.30\n", {"decimal": ","}, [1234, 987]),
        ("people,begins\n1.234,10.15\n987,9.30\n", {"decimal": ","}, [1234, 987]),
        ("people   n\n 1.234   1\n   987   2\n", {"decimal": ","}, [1234, 987]),
        ("temp,n\n1.234,1.000\n12.480,2.000\n", {"decimal": "."}, [1.234, 12.48]),
        ("temp|n\n21.375|1\n", {"decimal": "."}, [21.375]),
        ("weight\tn\n1,250\t1\n3,750\t2\n", {"decimal": ","}, [1.25, 3.75]),
        ('weight,n\n"1,250",1\n"3,750",2\n', {"decimal": ","}, [1.25, 3.75]),
        ("latitude;price\n52.520;1,5\n52.511;2,25\n", {"decimal": "."}, [52.52, 52.511]),
        ("pay;n\n1,234 \u20ac;1\n", {"decimal": "."}, [1234]),
        ("rate,n\n1.5,1\n-,2\n", {"na_values": ["-"]}, [1.5, np.nan]),
        ('rate,n\n"1,5",1.5\nnd,2\n', {"decimal": ",", "na_values": ["nd"]}, [1.5, np.nan]),
        ("people,n\n640 480,1\n", {"thousands": " "}, [640480]),
    ],
)
def test_ambiguous_number_error_names_option(
    tmp_path: Path, text: str, options: dict[str, Any], expected: list[float]
) -> None:
    name = re.split(r"\W", text)[0]
    option = ", ".join(f"{option}={value!r}" for option, value in options.items())
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, text).floats(name)
    assert option in str(caught.value)
    np.testing.assert_array_equal(read(tmp_path, text, **options).floats(name), expected)


def test_possible_list_is_refused_until_script_or_file_shows_number(tmp_path: Path) -> None:
    text = 'temp,n\n"1,5",1\n7,2\n'
    with pytest.raises(ConfigError, match=r"(?s)'1,5' in column 'temp' can be read in two ways.*decimal=','"):
        read(tmp_path, text)["temp"]
    assert read(tmp_path, text).n.tolist() == [1, 2]
    assert read(tmp_path, text).floats("temp").tolist() == read(tmp_path, text, decimal=",").temp.tolist() == [1.5, 7]
    assert read(tmp_path, text, decimal=".").temp.tolist() == ["1,5", "7"]
    assert read(tmp_path, text + '"3,05",3\n').temp.tolist() == [1.5, 7, 3.05]


@pytest.mark.parametrize("options", [{"decimal": "."}, {"dtype": {"size": str}}])
@pytest.mark.filterwarnings("error")
def test_explicit_option_resolves_three_decimals(tmp_path: Path, options: dict[str, Any]) -> None:
    assert float(read(tmp_path, "size,n\n1.234,1\n2.345,2\n", **options)["size"][0]) == 1.234


@pytest.mark.parametrize(
    "cells", ["$1,234.50\t-$2.00", "1.234,50 \u20ac\t-2,00 \u20ac", "1\u00a0234,5 %\t-2 %", "EUR 1,234.50\t(EUR 2.00)"]
)
def test_amounts_with_same_unit_are_numeric_inputs(tmp_path: Path, cells: str) -> None:
    table = read(tmp_path, "pay\tn\n" + cells.replace("\t", "\t1\n") + "\t2\n")
    assert table.pay.tolist() == [cell.replace("\u00a0", " ") for cell in cells.split("\t")]
    assert table.floats("pay").tolist() == [1234.5, -2]


def test_ambiguous_date_error_names_option(tmp_path: Path) -> None:
    text = "day,n\n01/02/2024,1\n"
    with pytest.raises(ConfigError, match="dayfirst=True"):
        read(tmp_path, text)["day"]
    assert str(read(tmp_path, text, dayfirst=True).day[0])[:10] == "2024-02-01"
    assert str(read(tmp_path, text, dayfirst=False).day[0])[:10] == "2024-01-02"


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "city,sales\nUlm,10\nBonn,25\nKiel,30\nTotal,65\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\nSumme,65\nDurchschnitt,21.7\n",
        "city,sales\nInsgesamt,65\nUlm,10\nBonn,25\nKiel,30\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\n,65\n",
        "city,sales\n,-\n,1000\nUlm,10\nBonn,25\nKiel,30\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\n\nFrom the city's office\n* provisional\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\nSource: city office\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\n=======\nRemarks\nKiel is estimated\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\nFootnotes\n1 - Estimated.\n",
        "city,sales\nUlm,10\n# counted again, by hand\nBonn,25\nKiel,30\n",
        "sales,city\n10,Ulm\n#12,Jena\n25,Bonn\n30,Kiel\n",
        "area,city,sales\nS,Ulm,10\nS,Bonn,25\nTotal,,35\nN,Kiel,30\nTotal,,30\nTotal,,65\n",
        "city,sales\nUlm,10\nBonn,25\nSouth Total,35\nKiel,30\nSubtotal,30\nGrand Total,65\n",
        "city,sales\nTotal South,35\nUlm,10\nBonn,25\nTotal North,30\nKiel,30\n",
        "area,city,sales\n1,Ulm,10\n1,Bonn,25\n1,Summe,35\n2,Kiel,30\n2,Summe,30\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\nLegend\np,provisional\nx,confidential\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\np:,provisional\n*,estimated\n(x),confidential\n",
        "city,sales\nUlm,10\nBonn,25\nKiel,30\np = provisional\nSource:,city office\n",
        "city,sales,kind\nUlm,10,1\nBonn,25,2\nKiel,30,1\n\nCodes\nport,1\ninland,2\n",
        "city,sales,kind\nUlm,10,1\nBonn,25,2\nKiel,30,1\nLegend:,1,port\n,2,inland\n",
        "kind,city,sales\n1,Ulm,10\n2,Bonn,25\n1,Kiel,30\nSource: city office\nKey:\n1,port\n2,inland\n",
        'city,sales\nWhere?,How many?\n"{""ImportId"":""a""}","{""ImportId"":""b""}"\nUlm,10\nBonn,25\nKiel,30\n',
        "id,sent,city,sales\n,,Response,Open-Ended Response\n1,5,Ulm,10\n2,5,Bonn,25\n3,6,Kiel,30\n",
        "city  sales\n----  -----\nUlm      10\nBonn     25\nKiel     30\n",
    ],
)
def test_total_unit_and_note_rows_are_dropped(tmp_path: Path, text: str) -> None:
    with pytest.warns(UserWarning, match="no data"):
        table = read(tmp_path, text)
    assert (table.city.tolist(), table.sales.tolist()) == (["Ulm", "Bonn", "Kiel"], [10, 25, 30])


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("city,sales\nUlm,10\nBonn,20\nKiel,30\n", 3),  # 10 + 20 = 30
        ("city,sales\nUlm,-\nBonn,20\nKiel,\n", 3),
        ("sex,year,n\nf,1,1\nf,2,2\nm,1,3\nm,2,3\ntotal,1,4\ntotal,2,5\n", 6),
        ("city,sales\n\nUlm,1\n\nBonn,2\n\nKiel,\n", 3),
        ("tweet,label\n@kim hello,1\nno,0\n@lea why,\n", 3),
        ("film,year\nHeat,1995\nGhost,1990\nTotal Recall,1990\nUp,2009\n", 4),
        ("colour,n\n#fff,1\n#000,2\nred,3\n", 3),
        ("depth,n\n1,1\n#REF!,2\n3,3\n", 3),
        ("country,2019,2020\nPeru,1,2\nChad,3,4\n", 2),
        ("film,year\nHeat,1995\nGhost,1990\nLegend,\nUp,2009\n", 4),
        ("film,year,stars\nHeat,1995,4\nGhost,1990,3\nLegend,,\nUp,2009,\n", 4),
        ("word,kind\ndoor,noun\nrun,verb\nkey,\nred,adjective\n", 4),
        ("city,land,sales\nUlm,BW,1\nBonn,NW,2\nKiel,SH\n", 3),
        ("city,sales\nUlm,1\nBonn,2\nKiel,unknown\n", 3),
        ("item,text,points\na),one,1\nb),two,2\nc),three,\n", 3),
        ("name,age,size,kg\nAda,unknown,not measured,n/a\nBen,1,2,3\nCem,4,5,6\nDan,7,8,9\n", 4),
        ("name,math,art\nAda,sick,late\nBen,1,2\nCem,4,5\nDan,7,8\n", 4),
        ("text,reply,stars\nIs it good?,Why not?,3\nFine,Yes,2\nBad,No,1\nSlow,No,1\n", 4),
        ("question,answer\nWhy?,Because\nStop,No\nGo,Yes\nRun,No\n", 4),
        ("id,batch,kind\n,,Response\n1,1,Request\n2,1,Response\n", 3),
        ("wind\n5\nNA\n7\nNA\n", 4),
    ],
)
@pytest.mark.filterwarnings("error")
def test_data_rows_resembling_totals_units_or_notes_are_kept(tmp_path: Path, text: str, count: int) -> None:
    assert len(read(tmp_path, text)) == count


@pytest.mark.parametrize(
    "rows",
    [
        "id,Q1,Q2\nNumber,How old are you?,Your town\nR1,20,Ulm\nR2,31,Bonn\nR3,45,Ulm\n",
        "id,Q1,Q2\nNumber,Do you smoke?,Do you run?\nR1,yes,no\nR2,no,no\nR3,no,yes\n",
        "id,Q1,Q2\nNumber,Age in years,Height\nR1,20,170\nR2,31,181\nR3,45,165\n",
    ],
)
def test_first_row_that_may_be_a_header_is_kept_and_named(tmp_path: Path, rows: str) -> None:
    with pytest.warns(UserWarning, match="line 3 of table is read as data, but looks like a further header row"):
        assert len(read(tmp_path, f"# Wave 1\n{rows}")) == 4


def test_legend_above_the_table_is_no_header(tmp_path: Path) -> None:
    table = read(tmp_path, "Legend:,,\np:,provisional,\nx:,confidential,\n,,\ncity,sales,flag\nUlm,10,p\nBonn,25,x\n")
    assert (table.names, table.sales.tolist()) == (["city", "sales", "flag"], [10, 25])


@pytest.mark.parametrize("above", ["# Station 7, Berlin\n", "# Station 7\n", "Station,Berlin\nHeight,34\n"])
def test_header_is_found_below_description(tmp_path: Path, above: str) -> None:
    table = read(tmp_path, f"{above}day,temp\n2024-01-01,12.5\n2024-01-02,13.5\n")
    assert (table.names, table.temp.tolist()) == (["day", "temp"], [12.5, 13.5])


@pytest.mark.parametrize("header", ["id,age,dose", "id,age,dose,"])
@pytest.mark.parametrize("end", [",", ",,,"])
def test_trailing_separators_shift_no_column(tmp_path: Path, header: str, end: str) -> None:
    table = read(tmp_path, f"{header}\n1,34,2{end}\n2,51,3{end}\n")
    assert (table.names, table.age.tolist()) == (["id", "age", "dose"], [34, 51])


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("city", ["臺北市信義區", "الرياض", "Санкт-Петербург"])
def test_reads_excel_unicode_text(tmp_path: Path, encoding: str, city: str) -> None:
    table = read(tmp_path, f"city\tnote\r\n{city}\t{city}\r\n".encode(encoding))
    assert table.city.tolist() == [city]


def test_workbook_reads_visible_sheet_with_table(tmp_path: Path) -> None:
    codes: list[list[str | float]] = [["code", "text"], [7, "x"]]
    notes: list[list[str | float]] = [["Figures are provisional"]]
    data: list[list[str | float]] = [["city", "sales"], ["Ulm", 1.234]]
    with pytest.warns(UserWarning, match=r"sheet 'data' is read.*sheet_name=: 'notes'"):
        table = read(tmp_path, workbook(hidden="codes", codes=codes, notes=notes, data=data))
    assert (table.city.tolist(), table.sales.tolist()) == (["Ulm"], [1.234])
    assert read(tmp_path, workbook(hidden="codes", codes=codes, data=data), sheet_name="codes").code.tolist() == [7]


@pytest.mark.parametrize(
    ("rows", "merged"),
    [
        ([["shop", "n"], ["N", 1], ["", 2], ["", 3], ["S", 4]], "A2:A3"),
        ([["Sales"], ["shop", "n"], ["N", 1], ["", 2], ["", 3], ["S", 4]], "A1:B1 A3:A4 A6:A1048576 H9:I9"),
        ([["shop", "n"], ["N", 1], ["", 2], [], ["", 3], ["S", 4]], "A2:A4 B3:B4"),  # one record in two rows
        ([["shop", "", "n"], ["N", "", 1], ["", "", 2], ["", "", 3], ["S", "", 4]], "A1:B1 A2:B3 A5:B5"),
    ],
)
@pytest.mark.filterwarnings("error", "ignore:The default load_merged_cells")  # pandas 3.1 omits this argument
def test_merged_cell_fills_each_row(tmp_path: Path, rows: list[list[str | float]], merged: str) -> None:
    table = read(tmp_path, workbook(merged=merged, data=rows))
    assert (table.names, table.shop.tolist(), table.n.tolist()) == (["shop", "n"], ["N", "N", "", "S"], [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("rows", "merged", "message"),
    [
        ([["shop", "May", "June"], ["N", 1, 2], ["S", 7], ["W", 3, 4]], "B3:C3", "line 3 .* Only column 'May'"),
        ([["shop", "sold"], ["", 2020, 2021], ["N", 1, 2], ["S", 3, 4]], "B1:C1", "Only line 1 is read as the header"),
        (
            [["", "sold", "", "lost"], ["shop", "May", "June", "May", "June"], ["N", 1, 2, 3, 4]],
            "B1:C1 D1:E1",
            "line 1 .* Only line 2 is read as the header",
        ),
        (  # as pandas writes the result of groupby().agg()
            [["", "sold", "", ""], ["", "min", "max", "sum"], ["shop"], ["N", 1, 2, 3], ["S", 4, 5, 9]],
            "B1:D1",
            "line 1 .* Only line 2 is read as the header",
        ),
    ],
)
def test_cell_merged_across_columns_is_named(
    tmp_path: Path, rows: list[list[str | float]], merged: str, message: str
) -> None:
    with pytest.warns(UserWarning, match=message):
        read(tmp_path, workbook(merged=merged, data=rows))


def test_row_merged_with_the_header_is_no_data(tmp_path: Path) -> None:
    rows: list[list[str | float]] = [["shop", "sold"], ["", 2020], ["N", 1], ["S", 3]]
    with pytest.warns(UserWarning, match="without line 2: merged cells"):
        assert read(tmp_path, workbook(merged="A1:A2", data=rows)).sold.tolist() == [1, 3]


def test_workbook_keeps_na_string(tmp_path: Path) -> None:
    assert read(tmp_path, workbook(data=[["country", "n"], ["NA", 1], ["DE", 2]])).country.tolist() == ["NA", "DE"]


def test_formula_without_result_is_not_missing_value(tmp_path: Path) -> None:
    rows: list[list[str | float]] = [["price", "sum"], [2, "=A2*3"], [4, "=A3*3"], ["Total", "=SUM(B2:B3)"]]
    with warnings.catch_warnings(action="ignore"):  # of the row of totals
        table = read(tmp_path, workbook(data=rows))
        assert table.price.tolist() == [2, 4]
        with pytest.raises(ConfigError, match=r"'=A2\*3' in column 'sum' is no number.*line 2(.|\n)*open the workbook"):
            table.numbers("sum")
        zeros = workbook(calculates=True, data=[["price", "sum"], [2, "=A2*3 -> 0"]])  # as XlsxWriter writes them
        assert read(tmp_path, zeros)["sum"].tolist() == ["=A2*3"]
    assert read(tmp_path, workbook(data=[["price", "sum"], [2, "=A2*3 -> 6"]]))["sum"].tolist() == [6]


def test_password_protected_workbook_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has a password"):
        read(tmp_path, bytes.fromhex("d0cf11e0a1b11ae1") + bytes(504) + "EncryptedPackage".encode("utf-16-le"))


def test_reads_libreoffice_workbook(tmp_path: Path) -> None:
    space = "urn:oasis:names:tc:opendocument:xmlns"
    names = " ".join(f'xmlns:{name}="{space}:{name}:1.0"' for name in ("office", "table", "text"))
    cell = '<table:table-cell office:value-type="string"><text:p>{}</text:p></table:table-cell>'
    row = f"<table:table-row>{2 * cell}</table:table-row>"
    rows = (3 * row).format("city", "code", "Ulm", "007", "Bonn", "12E5")
    rows += '<table:table-row table:number-rows-repeated="2"><table:table-cell/></table:table-row>'
    spans = 'table:number-rows-spanned="6" table:number-columns-spanned="0"'  # as pandas writes a span of 2 by 1
    rows += row.format("Kiel", "K1").replace("office:", f"{spans} office:", 1)
    rows += f"<table:table-row><table:covered-table-cell/>{cell.format('K2')}</table:table-row>"
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr(
            "content.xml",
            f"<office:document-content {names}><office:body><office:spreadsheet>"
            f'<table:table table:name="one">{rows}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )
    table = read(tmp_path, data.getvalue())
    assert (table.city.tolist(), table.code.tolist()) == (["Ulm", "Bonn", "Kiel", "Kiel"], ["007", "12E5", "K1", "K2"])


def test_sqlite_codes_and_blobs_are_not_numbers(tmp_path: Path) -> None:
    path = tmp_path / "rooms.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute('create table rooms (room text, "the photo" blob)')
        database.executemany("insert into rooms values (?, ?)", [("1E3", b"\1"), ("10E2", None)])
        database.commit()
    table = paceline.read_table(path)
    assert table.room.tolist() == ["1E3", "10E2"]
    with pytest.raises(ConfigError, match=r"'the photo' of rooms.db is of type BLOB"):
        table["the photo"]


@pytest.mark.parametrize("text", ["71,1.82,Ada\n64,1.70,Ben\n", "Ada;71\nBen;64\n", "2024-01-01,Ada\n2024-01-02,Ben\n"])
def test_header_resembling_data_warns(tmp_path: Path, text: str) -> None:
    with pytest.warns(UserWarning, match="line 1 of table is read as the header, but looks like data"):
        read(tmp_path, text)


@pytest.mark.parametrize(
    "text", ["town    heat\nBad Ems   20.5\nUlm    9\n", "# July\r\n  n heat\r\n  1 20,5\r\n  2    9\r\n"]
)
def test_reads_space_aligned_columns(tmp_path: Path, text: str) -> None:
    assert read(tmp_path, text).heat.tolist() == [20.5, 9]


def test_possible_space_separator_warns(tmp_path: Path) -> None:
    text = "depth heat\n1 20.5\n2 9\n"
    with pytest.warns(UserWarning, match="one column.*sep="):
        read(tmp_path, text)
    assert read(tmp_path, text, sep=r"\s+").heat.tolist() == [20.5, 9]
    with pytest.raises(ConfigError, match="line 4 of table has 1 fields"):
        read(tmp_path, text + "  7\n", sep=r"\s+")


def test_codes_that_may_be_dates_are_refused(tmp_path: Path) -> None:
    text = "goods,n\n01.11.11,1\n01.11.12,2\n"
    with pytest.raises(ConfigError, match=r"(?s)a date or a code.*dayfirst=True.*dtype="):
        read(tmp_path, text)["goods"]
    assert read(tmp_path, text, dtype={"goods": str}).goods.tolist() == ["01.11.11", "01.11.12"]
