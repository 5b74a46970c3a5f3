"""Repeated headers, titles and notes are left out or named. Rows with missing values stay, without a warning."""

import warnings

import pytest

import paceline

HEADER = "place,heat,label\n"
ROWS = {
    "numbers": "".join(f"{day},{20 + day},{'yes' if day % 2 else 'no'}\n" for day in range(1, 7)),
    "names": "".join(f"town{day},{20 + day},{'yes' if day % 2 else 'no'}\n" for day in range(1, 7)),
    "texts": "".join(f"town{day},warm,{'yes' if day % 2 else 'no'}\n" for day in range(1, 7)),
}
each_table = pytest.mark.parametrize("rows", ROWS.values(), ids=ROWS)


@pytest.fixture
def read(tmp_path):
    def read(text):
        (tmp_path / "table.csv").write_text(text)
        with warnings.catch_warnings(record=True, action="always") as caught:
            table = paceline.read_table(tmp_path / "table.csv")
        return {name: table[name].tolist() for name in table.names}, "\n".join(str(each.message) for each in caught)

    return read


@pytest.mark.slow
@each_table
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (HEADER, HEADER),
        (HEADER, '\ufeff"place","heat","label"\n'),
        (HEADER, ",,\nSouth,,\nby the sea,,\n,,\n" + HEADER.upper()),
        ("North\n" + HEADER, "South\n" + HEADER),
        ("place,heat,heat\n", "place,heat,heat\n"),
        (",2020,label\n", "\n,2020,label\n"),
    ],
)
def test_stacked_tables_read_like_one(rows, first, second, read) -> None:
    table, warning = read(first + rows + second + rows + second + rows)
    assert table == read(first + 3 * rows)[0]
    assert "is read without 2 repeated headers" in warning


def test_header_in_another_order_is_named(read) -> None:
    _, warning = read(HEADER + ROWS["numbers"] + "heat,place,label\n" + ROWS["numbers"])
    assert "line 8 of table.csv has the header's names in another order" in warning


@pytest.mark.slow
@each_table
@pytest.mark.parametrize(
    "notes",
    [
        "\nSource: office\nValues are rounded\nand may change\n",
        "Source: office\nValues are rounded\nand may change\n",
        "Values are rounded\nThey may change later\n",
        "\nPrepared by,Ann\nPrinted on,2024-01-02\nAll rights reserved\n",
        "\nSource: office\n2024-01-02\nPage 1 of 1\n",
        "\nNotes\n1,Estimated by the office\n2,Revised in March\n",
    ],
)
def test_notes_are_left_out_or_named(rows, notes, read) -> None:
    table, warning = read(HEADER + rows + notes)
    assert len(table["place"]) >= 6
    assert all(repr(line.split(",")[0]) in warning for line in notes.strip().splitlines())


def test_single_name_above_repeated_header_stays_and_is_named(read) -> None:
    table, warning = read(HEADER + ROWS["names"] + "Southport,,\n" + HEADER + ROWS["names"])
    assert len(table["place"]) == 13
    assert "'Southport'" in warning


@pytest.mark.parametrize(
    "text",
    [
        "a,b\nA,C\nA,B\nC,B\nB,A\n",
        "word\napple\nword\npear\n",
        HEADER + ROWS["numbers"] + "7,27,\n8,,\n",
        HEADER + ROWS["names"] + "Bad Ems,,\nplace,21,\n",
        "text,label\nit was fine,yes\nnot at all,no\nthis has no label yet,\n",
    ],
)
def test_data_stays_without_warning(text, read) -> None:
    table, warning = read(text)
    assert {len(column) for column in table.values()} == {text.count("\n") - 1}
    assert not warning
