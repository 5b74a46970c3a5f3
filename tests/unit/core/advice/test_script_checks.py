"""Claims about the warnings for scripts that differ between workers."""

from __future__ import annotations

import os

import pytest

from paceline.core.advice.script_checks import ScriptChecks
from paceline.core.steps.metrics import Row
from paceline.protocol.messages import Failed, Finished, GradientFingerprint, SameSamples, Steps, WeightsLoaded, Writes


def steps(*epochs: int) -> Steps:
    return Steps(b"".join(Row(epoch=epoch).pack() for epoch in epochs))


def test_a_warning_comes_once_if_a_worker_trains_for_more_epochs_than_another() -> None:
    checks = ScriptChecks()
    said = [checks.compare(0, steps(1, 2)), checks.compare(1, steps(1)), checks.compare(1, Finished())]
    assert said == [""] * 3
    assert checks.compare(0, steps(2)).startswith("warning: worker 1 stopped after epoch 1, and worker 0 trains on")
    assert checks.compare(0, steps(3)) == ""


def test_no_warning_comes_if_a_worker_finishes_the_epoch_that_another_has_left() -> None:
    checks = ScriptChecks()
    said = [checks.compare(1, steps(3)), checks.compare(1, Finished()), checks.compare(0, steps(2, 3))]
    assert said == [""] * 3


def test_workers_that_load_different_weights_at_one_line_are_reported_once() -> None:
    checks = ScriptChecks()
    assert checks.compare(1, WeightsLoaded(7, 1, 111, "train.py:52")) == ""
    assert checks.compare(2, WeightsLoaded(7, 1, 111, "train.py:52")) == ""
    told = checks.compare(0, WeightsLoaded(7, 1, 222, "train.py:52"))
    assert told.startswith("warning: workers 0 and 1 load different weights into the model at train.py:52")
    assert checks.compare(0, WeightsLoaded(7, 2, 222, "train.py:52")) == ""
    assert checks.compare(1, WeightsLoaded(7, 2, 111, "train.py:52")) == ""


def test_weights_of_other_lines_and_times_are_not_compared() -> None:
    checks = ScriptChecks()
    given = [
        WeightsLoaded(7, 1, 1, "train.py:52"),
        WeightsLoaded(7, 2, 2, "train.py:52"),
        WeightsLoaded(8, 1, 3, "train.py:60"),
    ]
    assert [checks.compare(rank, loads) for rank in (0, 1) for loads in given] == [""] * 6


def test_workers_that_compute_the_same_gradients_are_reported() -> None:
    checks = ScriptChecks()
    assert [checks.compare(rank, GradientFingerprint(mark)) for rank, mark in ((0, 5), (2, 6), (0, 5))] == [""] * 3
    assert checks.compare(1, GradientFingerprint(6)).startswith("warning: workers 1 and 2 train on the same batches")


def test_a_data_set_that_ignores_the_index_is_named() -> None:
    checks = ScriptChecks()
    assert checks.compare(0, GradientFingerprint(5, from_loader=True)) == ""
    assert "the data set returns the same samples" in checks.compare(1, GradientFingerprint(5, from_loader=True))


def test_workers_that_compute_different_gradients_from_the_same_samples_are_reported() -> None:
    checks = ScriptChecks()
    given = [(0, 7, [1.0, 2.0]), (1, 7, [1.0, 2.001]), (1, 8, [3.0, 0.0])]  # rounding; other samples
    assert [checks.compare(rank, SameSamples(2, mark, gradient)) for rank, mark, gradient in given] == [""] * 3
    assert checks.compare(1, SameSamples(3, 7, [1.0, 2.5])) == ""  # an epoch later
    assert checks.compare(2, SameSamples(2, 7, [1.0, 2.5], noise=0.4)) == ""
    assert "workers 0 and 3 compute different gradients" in checks.compare(3, SameSamples(2, 7, [1.0, 2.5]))


def test_a_file_that_two_workers_write_is_reported_once() -> None:
    checks, file = ScriptChecks(), Writes(os.path.abspath("best.pt"))
    assert checks.compare(1, file) == ""
    assert checks.compare(1, file) == ""
    assert "workers 0 and 1 both write best.pt" in checks.compare(0, file)
    assert checks.compare(2, file) == ""


def test_files_that_one_worker_writes_are_not_reported() -> None:
    checks = ScriptChecks()
    assert [checks.compare(rank, Writes(f"/runs/part-{rank}.pt")) for rank in range(3)] == [""] * 3


def made(rank: int, path: str) -> ScriptChecks:
    """Returns what is known after this worker made a folder."""
    checks = ScriptChecks()
    checks.compare(rank, Writes(os.path.abspath(path), is_new=True, is_directory=True))
    return checks


@pytest.mark.parametrize(
    "said",
    ["exited with 'results exists already'", "raised FileExistsError: [Errno 17] File exists: './results/'"],
)
def test_an_error_about_a_folder_of_another_worker_names_that_worker(said: str) -> None:
    failed = made(0, "results").explain(1, Failed("ScriptError", f"worker 1: the script {said}"))
    assert failed.why.startswith("worker 0 made results in this run")
    assert "run.is_main" in failed.fix


def test_a_replacement_that_finds_the_folder_of_its_predecessor_is_told_so() -> None:
    checks, failed = made(0, "results"), Failed("ScriptError", "worker 0: the script exited with 'results exists'")
    assert checks.explain(0, failed) == failed
    checks.ended(0)
    assert checks.explain(0, failed).why.startswith("a worker that was replaced made results")


@pytest.mark.parametrize("said", ["no file results/a.csv", "results.csv is empty", "old/results exists", "no results2"])
def test_errors_about_other_files_are_left_as_they_are(said: str) -> None:
    failed = Failed("ScriptError", f"worker 1 raised ValueError: {said}")
    assert made(0, "results").explain(1, failed) == failed


def test_a_folder_that_two_workers_make_is_not_reported() -> None:
    directory = Writes(os.path.abspath("results"), is_directory=True)
    assert made(0, "results").compare(1, directory) == ""
