"""Claims about reading run directories, whole and damaged."""

import os
import platform
from pathlib import Path

import msgspec
import pytest

from paceline.errors import UsageError
from paceline.events import Metric, Process, RunInfo, Summary
from paceline.report.run_directories import MAX_TAIL_BYTES, find_run, list_runs, read_run_directory
from paceline.run_lock import lock_run_directory

INFO = RunInfo(run="a", status="running", argv=["paceline"], seed=0, pace="sync", workers=2, servers=0)
SUMMARY = Summary(
    run="a",
    status="done",
    pace="sync",
    workers=2,
    servers=0,
    steps=100,
    samples=3200,
    seconds=10.0,
    samples_per_s=320.0,
    loss=1.5,
    waiting=0.1,
    bytes_sent=0,
)


def write_run(folder: Path, name: str, *, steps: int = 0, summary: bool = False) -> Path:
    directory = folder / name
    directory.mkdir(parents=True)
    (directory / "run.json").write_bytes(msgspec.json.encode(INFO))
    metrics = [Metric(step, 1, step / 10, step / 10, 32, 0.1, 0.1, 0.1) for step in range(1, steps + 1)]
    lines = [msgspec.json.encode(each) + b"\n" for each in metrics]
    (directory / "metrics.jsonl").write_bytes(b"".join(lines))
    if summary:
        (directory / "summary.json").write_bytes(msgspec.json.encode(SUMMARY))
    return directory


def test_finished_run_is_read_from_summary(tmp_path: Path) -> None:
    run = read_run_directory(write_run(tmp_path, "a", steps=3, summary=True))
    assert (run.status, run.num_steps, run.latest_loss) == ("done", 100, 1.5)


def test_active_run_is_read_from_last_complete_line(tmp_path: Path) -> None:
    directory = write_run(tmp_path, "a", steps=3000)
    path = directory / "metrics.jsonl"
    assert path.stat().st_size > MAX_TAIL_BYTES
    path.write_bytes(path.read_bytes()[:-20])
    run = read_run_directory(directory)
    assert (run.status, run.num_steps, run.latest_loss) == ("running", 2999, 299.9)


@pytest.mark.parametrize("damage", [b"", b"{", b"\xff\xff", b'{"run": 3}', b"[]"])
def test_damaged_files_give_unreadable_status(tmp_path: Path, damage: bytes) -> None:
    directory = write_run(tmp_path, "a")
    for name in ("run.json", "summary.json", "metrics.jsonl", "events.jsonl"):
        (directory / name).write_bytes(damage)
    (run,) = list_runs(tmp_path)
    assert (run.status, run.num_steps, run.latest_loss) == ("unreadable", None, None)


def test_list_runs_sorts_by_creation(tmp_path: Path) -> None:
    for name in ("20260131-0900-a-sync-10", "20260131-0900-a-sync-2", "20260131-0900-a-sync", "20251231-2300-z"):
        write_run(tmp_path, name)
    (tmp_path / "notes").mkdir()
    (tmp_path / "file").touch()
    assert [run.name for run in list_runs(tmp_path)] == [
        "20251231-2300-z",
        "20260131-0900-a-sync",
        "20260131-0900-a-sync-2",
        "20260131-0900-a-sync-10",
    ]


def test_list_runs_is_empty_without_directory(tmp_path: Path) -> None:
    assert list_runs(tmp_path / "absent") == []


def test_find_run_by_name_path_substring_or_latest(tmp_path: Path) -> None:
    first, second = write_run(tmp_path, "20260131-0900-text"), write_run(tmp_path, "20260131-0901-linear")
    write_run(tmp_path, "20260131-0901-linear-2")
    assert find_run(tmp_path, "text").directory == first
    assert find_run(tmp_path, "20260131-0901-linear").directory == second
    assert find_run(tmp_path / "elsewhere", str(second)).directory == second
    assert find_run(tmp_path, None).name == "20260131-0901-linear-2"
    assert find_run(tmp_path, "last").name == "20260131-0901-linear-2"
    third = write_run(tmp_path, "20260130-0800-last")
    assert find_run(tmp_path, "last").directory == third


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("2026", "2 runs have '2026' in their name"),
        ("20260131-0900-tetx", "did you mean '20260131-0900-text'?"),
        ("zz", "runs list"),
    ],
)
def test_find_run_explains_missing_or_ambiguous_name(tmp_path: Path, query: str, message: str) -> None:
    write_run(tmp_path, "20260131-0900-text")
    write_run(tmp_path, "20260131-0901-linear")
    with pytest.raises(UsageError) as raised:
        find_run(tmp_path, query)
    assert message in str(raised.value)


@pytest.mark.parametrize(
    ("host", "status"), [(platform.node(), "lost"), ("elsewhere", "running")], ids=["here", "elsewhere"]
)
def test_unlocked_run_is_lost_only_on_same_host(host: str, status: str, tmp_path: Path) -> None:
    """Where that can be seen. The process ID may belong to another program by now."""
    directory = write_run(tmp_path, "a")
    info = msgspec.structs.replace(INFO, processes=[Process("front", 0, os.getpid(), host)])
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    assert read_run_directory(directory).status == status


def test_resumed_run_is_running_despite_old_summary(tmp_path: Path) -> None:
    directory = write_run(tmp_path, "a")
    info = msgspec.structs.replace(INFO, processes=[Process("front", 0, os.getpid(), platform.node())])
    (directory / "run.json").write_bytes(msgspec.json.encode(info))
    (directory / "summary.json").write_bytes(msgspec.json.encode(SUMMARY))
    with lock_run_directory(directory):
        assert read_run_directory(directory).status == "running"


def test_latest_run_within_same_minute_is_last_started(tmp_path: Path) -> None:
    for second, name in enumerate(["20260131-0900-train-sync", "20260131-0900-long-sync"]):
        settings = write_run(tmp_path, name) / "config.toml"
        settings.touch()
        os.utime(settings, (second, second))
    assert find_run(tmp_path, None).name == "20260131-0900-long-sync"
