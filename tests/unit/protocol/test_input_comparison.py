"""Claims about the verdicts on the machines' inputs."""

from __future__ import annotations

from typing import Any

import pytest

from paceline.core.process.input_fingerprints import is_local_variable
from paceline.protocol.input_comparison import MAX_FETCHES, InputComparison, Report
from paceline.protocol.messages import DatasetSamples, InputFingerprints, InputsRead

FIRST = InputFingerprints({"a.csv": "1", "/opt/font": "1"}, {"SLOPE": [b"5"], "DATA": [b"/a"]}, {"lib": "5"})
EXPECTED = InputFingerprints(FIRST.files | {"best.pt": ""}, FIRST.variables, local_variables=["DATA"])


def start(num_workers: int = 2, *, may_differ_by_rank: bool = False) -> InputComparison:
    return InputComparison(
        "laptop", num_workers, lambda _: EXPECTED, can_forward=True, may_differ_by_rank=may_differ_by_rank
    )


def report(
    comparison: InputComparison, rank: int, host: str, found: InputFingerprints = FIRST, **fields: Any
) -> dict[int, str]:
    """Returns the answered ranks, each with "ok", "fetch" or its refusal."""
    comparison.add_report(Report(rank, host, InputsRead(host, host, b"", found, **fields)))
    return pop_verdicts(comparison)


def pop_verdicts(comparison: InputComparison) -> dict[int, str]:
    return {
        rank: str(verdict.refusal.as_error()) if verdict.refusal else "fetch" if verdict.should_fetch else "ok"
        for rank, verdict in comparison.pop_verdicts()
    }


def samples(*values: float, length: int = 9, num_fetches: int = MAX_FETCHES, **fields: Any) -> dict[str, Any]:
    datasets = {0: DatasetSamples(length, [{0: value} for value in values], **fields)}
    return {"datasets": datasets, "num_loaders": 1, "num_fetches": num_fetches, "is_complete": False}


def test_other_file_and_variable_are_refused_once_first_machine_has_reported() -> None:
    comparison = start()
    assert report(comparison, 1, "b", InputFingerprints({"a.csv": "2"}, {"SLOPE": []}, {"lib": "1"})) == {}
    verdicts = report(comparison, 0, "laptop")
    assert verdicts[0] == "ok"
    assert verdicts[1].splitlines() == [
        "b has other inputs than the first machine",
        "why:   the file a.csv; the variable SLOPE (not set there)",
        "fix:   start again with --include-files a.csv --env SLOPE; if each machine has its own data, add --data own",
    ]


def test_first_machine_waits_for_nobody_and_nobody_for_ended_worker() -> None:
    comparison = start(3)
    assert (report(comparison, 0, "laptop"), report(comparison, 1, "b")) == ({0: "ok"}, {})
    comparison.stop_waiting_for_worker(2)
    assert pop_verdicts(comparison) == {1: "ok"}


@pytest.mark.parametrize(
    "found",
    [
        InputFingerprints(packages={"lib": "1"}),
        InputFingerprints(variables={"DATA": [b"/b"]}),
        InputFingerprints({"/opt/font": "2", "best.pt": "7", "shard1": "1"}),
    ],
)
def test_what_may_differ_keeps_no_machine_out_while_samples_agree(found: InputFingerprints) -> None:
    comparison = start()
    report(comparison, 0, "laptop", **samples(1, 2, 3))
    assert report(comparison, 1, "b", found, **samples(1.0001, 2.0001, 3.0001)) == {1: "ok"}
    assert {notice.kind for notice in comparison.pop_notices()} == {"detail"}


@pytest.mark.parametrize(
    ("name", "value", "is_local"),
    [
        *(("WANDB_API_KEY", "1", True), ("NUM_WORKERS", "8", True), ("DATA_DIR", None, True), ("X", "/data", True)),
        *(("SLOPE", "3", False), ("LOSS_WEIGHT", None, False), ("MAX_TOKENS", "9", False)),
    ],
)
def test_credentials_paths_and_hardware_may_differ(name: str, value: str | None, is_local: bool) -> None:
    assert is_local_variable(name, value) == is_local


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (samples(1, 2, 0, num_fetches=0), "fetch"),
        (samples(has_failed=True, num_fetches=1), "fetch"),
        (samples(0, 0, 0, folders=["scans"]), "start again with --include-files scans;"),
        (samples(2, 3, 1), "other samples at 3 of 3 indices"),
        (samples(1, 2, 3, length=8, num_fetches=0), "8 samples, not 9"),
    ],
)
def test_machine_with_other_samples_fetches_and_then_stays_out(other: dict[str, Any], expected: str) -> None:
    comparison = start()
    report(comparison, 1, "laptop", **samples(1, 2, 3))
    assert expected in report(comparison, 0, "b", **other)[0]


def test_augmentation_of_other_library_version_keeps_no_machine_out() -> None:
    comparison = start()
    report(comparison, 0, "laptop", **samples(1, 2, 3, seeded_keys=[0]))
    found = InputFingerprints(packages={"lib": "6"})
    assert report(comparison, 1, "b", found, **samples(4, 5, 6, seeded_keys=[0])) == {1: "ok"}


@pytest.mark.parametrize(("seed", "is_accepted"), [(0, False), (1, True)])
def test_rank_of_torchrun_script_with_own_seed_may_have_other_samples(seed: int, is_accepted: bool) -> None:
    comparison = start(may_differ_by_rank=True)
    report(comparison, 0, "laptop", **samples(1, 2, 3, seeds=(0,)))
    assert (report(comparison, 1, "b", **samples(4, 5, 6, seeds=(seed,)))[1] == "ok") == is_accepted


def test_samples_that_differ_within_machine_blame_no_machine() -> None:
    comparison = start(3)
    verdicts = {}
    for rank, host in ((2, "b"), (1, "laptop"), (0, "laptop")):
        verdicts |= report(comparison, rank, host, **samples(rank, rank, rank))
    assert verdicts == dict.fromkeys(range(3), "ok")


def test_later_machine_is_compared_with_start_of_run() -> None:
    comparison = start(1)
    report(comparison, 0, "laptop", **samples(1, 2, 3) | {"is_complete": True})
    comparison.stop_waiting_for_worker(0)
    assert "other samples" in report(comparison, 1, "b", **samples(4, 5, 6))[1]


def test_file_that_script_only_names_keeps_no_machine_out() -> None:
    comparison = start()
    report(comparison, 0, "laptop")
    assert report(comparison, 1, "b", InputFingerprints({"a.csv": "2"}), named_files=["a.csv"]) == {1: "ok"}
    assert "a.csv" in comparison.pop_notices()[0].text


def test_coordinator_without_worker_is_reference_for_files() -> None:
    assert "the file a.csv" in report(start(1), 0, "b", InputFingerprints({"a.csv": "2"}))[0]
