"""Claims about streams of shards in whole runs: each sample is read once and counts once, whatever happens."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.support.processes.runner import CommandResult, Runner
from tests.support.processes.shard_streams import (
    NUM_SAMPLES,
    assert_each_sample_once,
    discarded_reads_per_epoch,
    reads_per_epoch,
    write_job,
)

long, slow = pytest.mark.long, pytest.mark.slow


def paceline(runner: Runner, command: str, **variables: str) -> CommandResult:
    return start(runner, command, **variables).end()


def start(runner: Runner, command: str, **variables: str):
    write_job(runner)
    verb, *options = command.split()
    script = ["--check-first-step", "off", "train.py"] if verb == "run" else []
    return runner.start("-m", "paceline", verb, *options, *script, **variables)


@pytest.mark.parametrize(
    ("options", "processes"),
    [
        ("--workers 2", 0),
        pytest.param("--workers 2 --pace async", 2, marks=slow),
        pytest.param("--workers 3", 2, marks=long),
        pytest.param("--workers 3 --pace bounded:2", 0, marks=long),
        pytest.param("--workers 3 --pace quorum:2", 0, marks=long),
        pytest.param("--workers 2 --pace async:4", 0, marks=long),
        pytest.param("--workers 2 --servers 1", 0, marks=long),
        pytest.param("--workers 3 --min-workers 2 --restarts 0", 0, marks=long),
        pytest.param("--workers 3 --min-workers 2 --restarts 0 --pace async", 2, marks=long),
    ],
)
def test_replacement_rereads_only_open_shards(runner: Runner, options: str, processes: int) -> None:
    """Without snapshots of variables, since a replacement replays the batches after the last one."""
    assert_each_sample_once(
        paceline(runner, f"run {options} --save-variables 0", KILL="1:30", PROCESSES=str(processes))
    )
    assert (runner.cwd / "KILL-1:30").exists()
    assert reads_per_epoch(runner.cwd) < 1.05


@long
def test_local_steps_train_on_each_sample_once(runner: Runner) -> None:
    """Averages of parameters do not count, so the run's own count of samples is the witness."""
    ended = paceline(runner, "run --workers 2 --pace local:4 --save-variables 0", KILL="1:30")
    assert (ended.code, ended.summary["samples"]) == (0, 2 * NUM_SAMPLES), ended.err
    assert reads_per_epoch(runner.cwd) < 1.05


@pytest.mark.parametrize(
    ("first", "second", "changes"),
    [
        pytest.param("--workers 3", "--workers 2", {"BATCH": "17"}, marks=slow),
        pytest.param("--workers 2", "", {}, marks=long),
        pytest.param("--workers 2", "", {"BATCH": "17"}, marks=long),
        pytest.param("--workers 2", "", {"PROCESSES": "2"}, marks=long),
        pytest.param("--workers 2 --pace async", "", {}, marks=long),
        pytest.param("--workers 2 --pace async", "--workers 3 --pace sync", {}, marks=long),
        pytest.param("--workers 1", "--workers 3 --pace async", {}, marks=long),
    ],
)
def test_resume_continues_in_the_open_shards(runner: Runner, first: str, second: str, changes: dict[str, str]) -> None:
    assert paceline(runner, f"run {first}", STOP="0:25").code != 0
    assert_each_sample_once(paceline(runner, f"resume {second}", KILL="1:20", **changes))
    assert discarded_reads_per_epoch(runner.cwd) < 0.15  # the open shards of three workers and a replacement


@pytest.mark.long
def test_resume_without_saved_variables_replays_nothing(runner: Runner) -> None:
    assert paceline(runner, "run --workers 2 --save-variables 0", STOP="0:50").code != 0
    assert_each_sample_once(paceline(runner, "resume"))
    assert reads_per_epoch(runner.cwd) < 1.1  # a replay would make it 1.2


@long
def test_faster_worker_claims_more_shards(runner: Runner) -> None:
    assert_each_sample_once(paceline(runner, "run --workers 2 --pace async", SLOW_RANK="1"))
    assert (runner.cwd / "batches-0").stat().st_size > (runner.cwd / "batches-1").stat().st_size


@long
@pytest.mark.parametrize(("pace", "before", "after"), [("sync", 2, 3), ("async", 2, 3), ("async", 3, 2)])
def test_scale_loses_no_sample(runner: Runner, pace: str, before: int, after: int) -> None:
    os.mkfifo(runner.cwd / "pipe")
    running = start(runner, f"run --workers {before} --max-workers 3 --pace {pace}", WAIT="0:5", SLOW_RANK="0")
    running.wait_for_output("it waits")
    assert runner.paceline("scale", "--workers", str(after)).code == 0
    (runner.cwd / "pipe").write_text("")
    assert_each_sample_once(running.end())
    assert discarded_reads_per_epoch(runner.cwd) < 0.05


@pytest.mark.long
def test_resume_with_another_number_of_shards_is_refused(runner: Runner) -> None:
    paceline(runner, "run --workers 2", STOP="0:25")
    ended = paceline(runner, "resume", SHARDS="151")
    assert ended.code != 0
    assert "it has 151 shards, and had 150" in ended.err
    assert_each_sample_once(paceline(runner, "resume"))


@long
@pytest.mark.parametrize("pace", ["sync", "async"])
def test_resume_of_a_changed_whole_stream_is_refused(runner: Runner, pace: str) -> None:
    first = paceline(runner, f"run --workers 2 --pace {pace}", STOP="0:25", SHARDS="1")
    assert "since it has fewer shards than there are workers" in first.out + first.err
    ended = paceline(runner, "resume", SHARDS="40")
    assert ended.code != 0
    assert "is not the stream with which this epoch began" in ended.err
    allowed = paceline(runner, "resume --allow-changes", SHARDS="40")
    assert (allowed.code, "repeats some samples" in allowed.out + allowed.err) == (0, True)


@long
def test_own_data_with_other_workers_warns_that_the_epoch_begins_again(runner: Runner) -> None:
    paceline(runner, "run --workers 2 --data own", STOP="0:25", BATCH="100")
    ended = paceline(runner, "resume --workers 3", BATCH="100")
    assert "the interrupted epoch begins again" in ended.out + ended.err


def write_parquet(path: Path, numbers: range) -> None:
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table({"number": numbers}), path.with_suffix(".parquet"))


def write_tar(path: Path, numbers: range) -> None:
    with tarfile.open(path.with_suffix(".tar"), "w") as archive:
        for number in numbers:
            member = tarfile.TarInfo(f"{number}.txt")
            member.size = len(text := str(number).encode())
            archive.addfile(member, io.BytesIO(text))


@long
@pytest.mark.parametrize("processes", ["0", "2"])
@pytest.mark.parametrize(("library", "write"), [("datasets", write_parquet), ("webdataset", write_tar)])
def test_library_stream_survives_kill_and_resume(runner: Runner, library: str, write, processes: str) -> None:
    pytest.importorskip(library, reason=f"{library} is not installed (make ci installs it)")
    (runner.cwd / "data").mkdir()
    for start_number in range(0, NUM_SAMPLES, 50):
        write(runner.cwd / "data" / f"{start_number:05}", range(start_number, start_number + 50))
    variables = {"KIND": library, "PROCESSES": processes, "HF_HUB_OFFLINE": "1", "HF_HOME": str(runner.cwd / "home")}
    paceline(runner, "run --workers 2", KILL="1:10", STOP="0:40", **variables)
    assert_each_sample_once(paceline(runner, "resume --workers 3", **variables))
    assert discarded_reads_per_epoch(runner.cwd) < 0.15
