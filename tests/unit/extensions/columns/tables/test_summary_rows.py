"""Sums and means without a label are not taken for data in silence, and data that resembles them stays."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import paceline
from tests.support.workbook import workbook

NAMED = "city,sales,rate\nUlm,10,0.5\nBonn,25,1.25\nKiel,30,2.5\nJena,18,0.2\n"
NUMBERS = "sales,rate\n10,0.5\n25,1.25\n30,2.5\n18,0.2\n"

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def read(directory: Path, data: str | bytes) -> Any:
    (path := directory / "table").write_bytes(data.encode() if isinstance(data, str) else data)
    return paceline.read_table(path)


@pytest.mark.parametrize(
    "data",
    [
        NAMED + ",20.75,1.11\n",
        NAMED + ",83,4.45\n,20.8,1.1125\n,8.69,1.02\n,30,2.5\n",
        NAMED + "Total,83,4.45\n,20.75,\n\nSource: city office\n",
        (NAMED + ",83,4.45\n,20.75,1.11\n").replace(",", ";").replace(".", ","),
        (NAMED + ",83,4.45\n,20.75,1.11\n").replace("\n", "\r"),
        NAMED + ",20.75,per city\n,83,in all\n",
        NUMBERS + "\n83,1.11\n",
        pytest.param(
            workbook(data=[["sales"], [10], [25], [30], [18], [], ["=SUM(A2:A5) -> 83"], ["=AVERAGE(A2:A5) -> 20.75"]]),
            id="workbook",
        ),
    ],
)
def test_summary_rows_that_are_set_apart_are_left_out(tmp_path: Path, data: str | bytes) -> None:
    with pytest.warns(UserWarning, match="no data"):
        assert read(tmp_path, data).sales.tolist() == [10, 25, 30, 18]


@pytest.mark.parametrize(
    "text", [NUMBERS + "83,4.45\n", NUMBERS + "83,4.45\n20.75,1.11\n", NAMED + "-,83,4.45\n", NAMED + ",30,2.5\n"]
)
def test_summary_rows_that_may_be_data_are_kept_and_named(tmp_path: Path, text: str) -> None:
    with pytest.warns(UserWarning, match="line 6 of table is read as data, but looks like a summary"):
        assert len(read(tmp_path, text)) == text.count("\n") - 1


@pytest.mark.parametrize(
    "text",
    [
        NAMED + "Hof,20.75,1.1125\n",  # missing values, filled with the means
        NAMED + ",12,0.7\n",
        NUMBERS + "83,0.7\n",
        "n\n1\n2\n3\n6\n",
        "a,b\n0,5\n0,5\n0,5\n0,5\n",
        "stars,votes\n1,2\n3,4\n5,3\n3,3\n",
        "city,port,a,b\nUlm,0,5,9\nBonn,0,9,1\nKiel,1,20,8\n,1,14,2\n",
    ],
)
def test_data_resembling_summary_is_kept(tmp_path: Path, text: str) -> None:
    assert len(read(tmp_path, text)) == text.count("\n") - 1
