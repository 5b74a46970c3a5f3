"""Claims about ``paceline simulate``: it shows larger numbers only if it reproduces what was measured."""

import json
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import msgspec
import numpy as np
import pytest

from paceline.cli.main import run_command_line
from paceline.cli.planning.step_timings import read_measured_runs
from paceline.config import Job, config_file
from paceline.errors import UsageError
from paceline.events import Metric, RunInfo, Wrapped
from paceline.report.run_directories import read_run_directory

Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Write:
    """Writes a run whose workers take the seconds in ``computing``, a row for each step. The machine has 2 cores."""
    monkeypatch.chdir(tmp_path)

    def written(computing: np.ndarray, batch: int = 32, **options: object) -> Path:
        workers = computing.shape[1]
        job = Job(**{"name": "train", "workers": workers, "threads": 1, **options})  # type: ignore[arg-type]
        directory = tmp_path / "runs" / f"train-{workers}w"
        directory.mkdir(parents=True)
        info = RunInfo(
            run=directory.name, status="done", argv=[], seed=0, pace=str(job.pace), workers=workers, servers=0
        )
        info.machines = [{"host": "here", "cores": 2}]
        (directory / "run.json").write_bytes(msgspec.json.encode(info))
        (directory / "config.toml").write_text(config_file.dump_config(job, "train.py", ("--lr", "0.1")))
        (directory / "events.jsonl").write_bytes(msgspec.json.encode(Wrapped(0.0, 1_000_000, 8_000_000, "SGD")) + b"\n")
        lines = [
            Metric(step, 1, float(step), None, batch * workers, fmean(row), max(row) - fmean(row), 0.01)
            for step, row in enumerate(computing.tolist(), 1)
        ]
        (directory / "metrics.jsonl").write_bytes(b"".join(msgspec.json.encode(line) + b"\n" for line in lines))
        return directory

    return written


def steps(workers: int, slower: float = 1.0) -> np.ndarray:
    return slower * np.random.default_rng(workers).gamma(25.0, 0.004, (500, workers))


def test_step_times_of_two_workers_are_recovered_from_means(write: Write) -> None:
    computing = steps(2)
    (run,) = read_measured_runs([read_run_directory(write(computing))])
    assert run.step_trace is not None
    assert np.sort(run.step_trace.computing_s) == pytest.approx(np.sort(computing[50:], axis=None), rel=0.01)
    assert (run.step_trace.exchanging_s, run.step_trace.batch_size) == pytest.approx((0.01, 32))


@pytest.mark.slow
def test_simulate_extrapolates_if_measurements_are_reproduced(write: Write, capsys: pytest.CaptureFixture[str]) -> None:
    for workers in (1, 2):
        write(steps(workers))
    write(steps(4).reshape(-1, 2, 2).sum(1).repeat(2, axis=1))  # 4 workers on 2 cores: each takes as long as its core
    assert run_command_line(["simulate", "1w", "2w", "4w", "--workers", "100,1000", "--pace", "sync,async"]) == 0
    out = capsys.readouterr().out
    assert "simulated from 2 measured workers" in out
    assert "this version runs at most 256 workers" in out
    assert [line.split()[:2] for line in out.splitlines() if line.startswith(("sync", "async"))] == [
        ["sync", "100"], ["sync", "1,000"], ["async", "100"], ["async", "1,000"],
    ]  # fmt: skip
    run_command_line(["simulate", "1w", "2w", "4w", "--json"])
    report = json.loads(capsys.readouterr().out)
    assert report["trusted"]
    assert len(report["simulated"]) == 12
    for check in report["checks"]:
        assert check["simulated_samples_per_s"] == pytest.approx(check["measured_samples_per_s"], rel=0.1)


@pytest.mark.slow
def test_simulate_defaults_to_latest_runs_of_script(write: Write, capsys: pytest.CaptureFixture[str]) -> None:
    write(steps(1))
    write(steps(2), seed=3)
    write(steps(3), threads=2)
    write(steps(4).reshape(-1, 2, 2).sum(1).repeat(2, axis=1))
    assert run_command_line(["simulate", "--json"]) == 0
    assert [check["workers"] for check in json.loads(capsys.readouterr().out)["checks"]] == [4, 2, 1]


def test_simulate_rejects_runs_with_different_batch_sizes(write: Write) -> None:
    runs = [read_run_directory(write(steps(1), 64)), read_run_directory(write(steps(2), 32))]
    with pytest.raises(UsageError, match="batches of different size"):
        read_measured_runs(runs)


def test_simulate_does_not_extrapolate_if_measurement_is_far_off(
    write: Write, capsys: pytest.CaptureFixture[str]
) -> None:
    write(steps(1, slower=0.5))
    write(steps(2))
    run_command_line(["simulate", "1w", "2w"])
    out = capsys.readouterr().out
    assert "cannot be trusted" in out
    assert "1,000" not in out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--workers 10,0", "paceline simulate --workers 10,100,1000,10000"),
        ("--pace quorum:2", "paceline simulate --pace sync,async,local:16"),
        ("--slow 3x", "paceline simulate --slow 2%:3x"),
        ("--rate 10", "paceline simulate --rate 10gbit"),
        ("4w", "paceline compare --pace sync --workers 1,2,4 --threads 1 train.py --lr 0.1"),
        ("1w 2w", "the runs have different threads"),
        ("1w 3w", "has balance True, which cannot be simulated"),
    ],
)
def test_simulate_errors_suggest_working_command(
    arguments: str, message: str, write: Write, capsys: pytest.CaptureFixture[str]
) -> None:
    write(steps(1))
    write(steps(2), threads=2)
    write(steps(3), balance=True)
    write(steps(4))
    assert run_command_line(["simulate", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
