"""Claims about the comparison of the machines' inputs."""

from __future__ import annotations

import math
from typing import Any

import pytest

from paceline.protocol.input_comparison import MAX_DELAY_S, InputComparison
from paceline.protocol.messages import DatasetSamples, InputFingerprints, InputsRead

FIRST = InputFingerprints({"a.csv": "1", "best.pt": ""}, {"SLOPE": [b"5"]}, {"lib": "5"})
OTHER = InputFingerprints({"a.csv": "2", "best.pt": "7"}, {"SLOPE": []}, {"lib": "1"})


def report(comparison: InputComparison, rank: int, host: str, found: InputFingerprints = FIRST, **fields: Any) -> str:
    comparison.add_report(rank, host, InputsRead(host, host, "python", b"", found, **fields), FIRST, 0.0)
    return "|".join(comparison.pop_warnings(0.0))


def samples(*values: float, length: int = 9) -> dict[int, DatasetSamples]:
    return {0: DatasetSamples(length, [{0: value} for value in values])}


@pytest.fixture
def comparison() -> InputComparison:
    return InputComparison("laptop", 2, can_forward=True)


def test_one_warning_names_all_machines_and_is_not_repeated(comparison: InputComparison) -> None:
    assert not report(comparison, 1, "b", OTHER)
    assert report(comparison, 0, "a", OTHER).splitlines() == [
        "warning: on a, b, the inputs are not those that laptop started with: the file a.csv; "
        "the variable SLOPE (not set there); the package lib (1, not 5)",
        "why:     the machines train one model, so it learns from a mix of their inputs",
        "fix:     start again with --include-files a.csv --env SLOPE",
        "         on a, b: python -m pip install lib==5",
    ]
    assert not report(comparison, 1, "b", OTHER)
    assert report(comparison, 2, "late", OTHER).startswith("warning: on late, ")


@pytest.mark.parametrize(
    ("version", "is_patch"),
    [("2.4.1", True), ("2.4", True), ("2.4.6.post1", True), ("2.5.6", False), ("2.40.6", False), ("3.4.6", False)],
)
def test_other_patch_version_is_only_logged(version: str, is_patch: bool) -> None:
    comparison = InputComparison("laptop", 1, can_forward=True)
    found, expected = (InputFingerprints({}, {}, {"numpy": each}) for each in (version, "2.4.6"))
    comparison.add_report(0, "a", InputsRead("a", "a", "python", b"", found), expected, 0.0)
    assert len(comparison.pop_warnings(0.0)) == (not is_patch)
    assert comparison.pop_details() == [f"a has the package numpy ({version}, not 2.4.6)"] * is_patch


@pytest.mark.parametrize("now_s", [MAX_DELAY_S, math.inf])
def test_warning_needs_no_first_step(comparison: InputComparison, now_s: float) -> None:
    assert not report(comparison, 1, "b", OTHER, is_complete=False)
    assert len(comparison.pop_warnings(now_s)) == 1


@pytest.mark.parametrize(
    ("names", "included"),
    [
        (["~/data/1.txt", "~/data/2.txt", "~/data/3.txt", "~/other/4.txt"], "~/data"),
        (["../images/cat/1.png", "../images/cat/2.png", "../images/dog/1.png"], "../images"),
        (["a.csv", "b.csv", "c.csv"], "a.csv"),
        (["data/labels.csv", "data/1.png", "data/2.png"], "data/labels.csv"),
    ],
)
def test_fix_names_folder_of_samples(names: list[str], included: str) -> None:
    comparison = InputComparison("laptop", 1, can_forward=True)
    expected = InputFingerprints(dict.fromkeys(names, "1"))
    found = InputsRead("id", "b", "python", b"", InputFingerprints(expected.files | {names[0]: "2"}), is_complete=True)
    comparison.add_report(0, "b", found, expected, 0.0)
    assert comparison.pop_warnings(0.0)[0].endswith(f"start again with --include-files {included}")


def test_file_that_first_machine_lacks_is_compared_between_workers(comparison: InputComparison) -> None:
    report(comparison, 1, "b", InputFingerprints({"x": "2", "shard1": "1"}))
    text = report(comparison, 0, "a", InputFingerprints({"x": "1", "shard0": "0"}))
    assert "on b, the inputs are not those that laptop started with: the file x (compared with a)\n" in text
    assert "--include-files" not in text


@pytest.mark.parametrize("is_read_by_other", [False, True])
def test_recent_file_counts_if_other_machine_only_reads_it(comparison: InputComparison, is_read_by_other: bool) -> None:
    report(comparison, 0, "a", FIRST if is_read_by_other else InputFingerprints())
    assert ("a.csv" in report(comparison, 1, "b", OTHER, recent_files=["a.csv"])) == is_read_by_other


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (samples(2, 3, 1), "other samples at 3 of 3 indices"),
        (samples(1, 2, 3, length=8), "8 samples, not 9"),
        (samples(1.000001, 2.000001, 3.000001), "deferred"),
    ],
)
def test_different_samples_replace_vaguer_warning(comparison: InputComparison, other: Any, expected: str) -> None:
    report(comparison, 0, "a", datasets=samples(1, 2, 3))
    comparison.defer_data_warning("deferred")
    (text,) = report(comparison, 1, "b", datasets=other).split("|")
    assert expected in text


def test_samples_that_differ_within_machine_blame_no_machine(comparison: InputComparison) -> None:
    for rank, host in ((2, "b"), (1, "a"), (0, "a")):
        assert not report(comparison, rank, host, datasets=samples(rank, rank, rank))
