"""Claims about ``--workers auto`` and ``--pace auto``: what is chosen, and that it is measured only once."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from paceline.cli.main import run_command_line
from paceline.cli.planning import auto_config, benchmark, plan
from paceline.cli.run_command import resolve_and_run
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.events import Record, Summary
from tests.support.fake_engine import FakeEngine

OutputReader = Callable[[], str]


class FakeHost(FakeEngine):
    """Plays runs, at ``async`` that many times as fast as at ``sync``."""

    def __init__(self, speeds: dict[int, int], stale: float = 1.0) -> None:
        super().__init__(speeds=speeds)
        self.stale, self.sync, self.tried = stale, speeds, list[Job]()

    def __call__(self, job: Job, program: Script, *, watch: Callable[[Record], None], argv: Any) -> Summary:
        gain = self.stale if job.pace.applies_on_arrival else 1.0
        self.speeds = {workers: round(speed * gain) for workers, speed in self.sync.items()}
        return super().__call__(job, program, watch=watch, argv=argv)

    def run(self, *arguments: str, **flags: str) -> Job:
        """Returns the job of the run itself. The jobs of the trials before it are in ``tried``."""
        before = len(self.jobs)
        assert resolve_and_run(arguments or ["train.py"], flags, self) == 0
        *self.tried, job = self.jobs[before:]
        assert job.run_dir == Path("runs")
        assert all(other.run_dir != job.run_dir for other in self.tried)
        return job


@pytest.fixture(autouse=True)
def two_cores(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(benchmark, "cores_used_by_other_programs", lambda before, after: 0.0)
    monkeypatch.setattr(plan, "usable_cores", lambda: 2)
    monkeypatch.setattr(plan, "count_gpus", lambda: 0)
    monkeypatch.setattr(auto_config, "count_gpus", lambda: 0)
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import paceline")


@pytest.mark.slow
def test_auto_workers_is_measured_once_per_script_and_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    machine = FakeHost({1: 10, 2: 19})
    assert machine.run(workers="auto").workers == 2
    assert [(job.workers, str(job.pace)) for job in machine.tried] == [(count, "sync") for count in (1, 1, 2, 1)]
    (kept,) = Path("runs/plans").iterdir()
    why = "1.9× faster than one process at the same global batch"
    line = f"auto  --workers 2: {why} (kept in {kept}; delete it to measure again)\n"
    assert line in capsys.readouterr().out

    machine.sync = {1: 10, 2: 5}  # what was learnt does not change unasked
    assert machine.run(workers="auto", epochs="3").workers == 2
    assert not machine.tried
    assert capsys.readouterr().out.startswith(line)
    assert machine.run("train.py", "--lr", "1", workers="auto").workers == 1
    kept.write_text("damaged")
    assert machine.run(workers="auto").workers == 1


@pytest.mark.long
@pytest.mark.parametrize(("stale", "pace"), [(1.15, "sync"), (1.3, "async")])
def test_auto_pace_is_async_only_if_clearly_faster(stale: float, pace: str) -> None:
    machine = FakeHost({1: 10, 2: 17, 3: 17}, stale)
    both = machine.run(workers="auto", pace="auto")
    assert (both.workers, str(both.pace), both.assign) == (2, pace, "lease" if pace == "async" else "round_robin")
    alone = machine.run(workers="3", pace="auto")
    assert (alone.workers, str(alone.pace)) == (3, pace)
    assert [job.workers for job in machine.tried] == [3, 3]
    assert str(machine.run(workers="1", pace="auto").pace) == "sync"
    assert not machine.tried


@pytest.mark.slow
def test_auto_takes_one_process_if_workers_gain_only_by_larger_batch(capsys: pytest.CaptureFixture[str]) -> None:
    machine = FakeHost({1: 10, 2: 20})
    machine.large_batch_gain = 2.5
    assert machine.run(workers="auto").workers == 1
    assert machine.batch_factors == [1, 1, 1, 2, 1]
    assert (
        "one process is fastest: 2 workers are 0.8× as fast as one process at the same global batch; "
        "with 2 times the batch_size, one process trains 250 samples/s"
    ) in capsys.readouterr().out


@pytest.mark.slow
def test_auto_keeps_other_user_options() -> None:
    job = FakeHost({1: 10, 2: 19}).run(workers="auto", pace="bounded:4", servers="1", clip="2.0")
    assert (job.workers, str(job.pace), job.servers, job.clip) == (2, "bounded:4", 1, 2.0)


@pytest.mark.slow
def test_auto_workers_enables_adapt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Up to the measured one, or to the number of cores if nothing could be measured."""
    machine = FakeHost({1: 10, 2: 19})
    assert machine.run(workers="auto").adapt == "workers:2"
    assert {job.adapt for job in machine.tried} == {None}
    assert machine.run(workers="auto", servers="1", adapt="servers").adapt == "servers"
    assert machine.run(workers="auto", data="served").adapt is None
    assert machine.run(workers="2", pace="auto").adapt is None
    monkeypatch.setattr(benchmark, "cores_used_by_other_programs", lambda before, after: 1.4)
    assert machine.run("train.py", "--busy", workers="auto").adapt == "workers"


@pytest.mark.slow
def test_auto_uses_defaults_without_caching_on_busy_host(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "cores_used_by_other_programs", lambda before, after: 1.4)
    assert FakeHost({1: 10, 2: 5}).run(workers="auto").workers == 2
    assert "auto  --workers 2, not measured: other programs used 1.4 of 2 cores" in capsys.readouterr().out
    assert not Path("runs/plans").exists()


@pytest.mark.slow
def test_auto_starts_run_even_if_measurement_fails(capsys: pytest.CaptureFixture[str]) -> None:
    machine = FakeHost({1: 10, 2: 5})
    machine.steps = 2
    assert machine.run(workers="auto").workers == 2
    assert "auto  --workers 2, not measured: the script trained too few steps" in capsys.readouterr().out


def test_auto_is_skipped_by_dry_run_and_rejected_by_other_commands(capsys: pytest.CaptureFixture[str]) -> None:
    machine = FakeHost({1: 10, 2: 19})
    assert resolve_and_run(["train.py"], {"workers": "auto", "dry_run": True}, machine) == 0
    assert not machine.jobs
    assert "auto  --workers 2, not measured: --dry-run measures nothing" in capsys.readouterr().out
    assert run_command_line(["compare", "--workers", "auto", "train.py"]) == 2


@pytest.mark.slow
def test_auto_keeps_threads_and_pace_with_batches_per_step() -> None:
    engine = FakeHost({1: 10, 2: 10})
    assert engine.run(workers="auto").workers == 1
    job = engine.run(workers="auto", pace="auto", batches_per_step="4")
    assert {(trial.threads, str(trial.pace)) for trial in (*engine.tried, job)} == {(1, "sync")}
    assert engine.run(workers="auto", batches_per_step="4").threads == 1
    assert engine.tried  # the choice made without the option was not used
