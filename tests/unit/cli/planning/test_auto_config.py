"""Claims about ``--workers auto`` and ``--pace auto``: what is chosen, and that it is measured only once."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from paceline.cli.main import answer
from paceline.cli.planning import auto_config, benchmark, plan
from paceline.cli.run_command import resolve_and_run
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.events import Record, Summary
from tests.support.played import Played

Says = Callable[[], str]


class Machine(Played):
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
    monkeypatch.setattr(benchmark, "used_by_others", lambda before, after: 0.0)
    monkeypatch.setattr(plan, "usable_cores", lambda: 2)
    monkeypatch.setattr(plan, "count_gpus", lambda: 0)
    monkeypatch.setattr(auto_config, "count_gpus", lambda: 0)
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("")


@pytest.mark.slow
def test_number_of_workers_is_measured_once_for_a_script_and_its_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    machine = Machine({1: 10, 2: 19})
    assert machine.run(workers="auto").workers == 2
    assert [(job.workers, str(job.pace)) for job in machine.tried] == [(1, "sync"), (1, "sync"), (2, "sync")]
    (kept,) = Path("runs/plans").iterdir()
    line = f"auto  --workers 2: 1.9 times as fast as one process (kept in {kept}; delete it to measure again)\n"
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
def test_pace_is_async_only_if_clearly_faster(stale: float, pace: str) -> None:
    machine = Machine({1: 10, 2: 17, 3: 17}, stale)
    both = machine.run(workers="auto", pace="auto")
    assert (both.workers, str(both.pace), both.assign) == (2, pace, "lease" if pace == "async" else "round_robin")
    alone = machine.run(workers="3", pace="auto")
    assert (alone.workers, str(alone.pace)) == (3, pace)
    assert [job.workers for job in machine.tried] == [3, 3]
    assert str(machine.run(workers="1", pace="auto").pace) == "sync"
    assert not machine.tried


def test_other_options_stay_as_the_user_has_set_them() -> None:
    job = Machine({1: 10, 2: 19}).run(workers="auto", pace="bounded:4", servers="1", clip="2.0")
    assert (job.workers, str(job.pace), job.servers, job.clip) == (2, "bounded:4", 1, 2.0)


@pytest.mark.slow
def test_number_of_workers_may_then_change_during_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Up to the measured one, or to the number of cores if nothing could be measured."""
    machine = Machine({1: 10, 2: 19})
    assert machine.run(workers="auto").adapt == "workers:2"
    assert {job.adapt for job in machine.tried} == {None}
    assert machine.run(workers="auto", servers="1", adapt="servers").adapt == "servers"
    assert machine.run(workers="auto", data="served").adapt is None
    assert machine.run(workers="2", pace="auto").adapt is None
    monkeypatch.setattr(benchmark, "used_by_others", lambda before, after: 1.4)
    assert machine.run("train.py", "--busy", workers="auto").adapt == "workers"


def test_defaults_are_taken_and_not_kept_on_a_busy_machine(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "used_by_others", lambda before, after: 1.4)
    assert Machine({1: 10, 2: 5}).run(workers="auto").workers == 2
    assert "auto  --workers 2, not measured: other programs used 1.4 of 2 cores" in capsys.readouterr().out
    assert not Path("runs/plans").exists()


def test_run_begins_even_if_nothing_can_be_measured(capsys: pytest.CaptureFixture[str]) -> None:
    machine = Machine({1: 10, 2: 5})
    machine.steps = 2
    assert machine.run(workers="auto").workers == 2
    assert "auto  --workers 2, not measured: the script trained too few steps" in capsys.readouterr().out


def test_dry_run_measures_nothing_and_other_commands_know_no_auto(capsys: pytest.CaptureFixture[str]) -> None:
    machine = Machine({1: 10, 2: 19})
    assert resolve_and_run(["train.py"], {"workers": "auto", "dry_run": True}, machine) == 0
    assert not machine.jobs
    assert "auto  --workers 2, not measured: --dry-run measures nothing" in capsys.readouterr().out
    assert answer(["compare", "--workers", "auto", "train.py"]) == 2


@pytest.mark.slow
def test_with_batches_per_step_neither_threads_nor_the_pace_are_chosen() -> None:
    engine = Machine({1: 10, 2: 10})
    assert engine.run(workers="auto").workers == 1
    job = engine.run(workers="auto", pace="auto", batches_per_step="4")
    assert {(one.threads, str(one.pace)) for one in (*engine.tried, job)} == {(1, "sync")}
    assert engine.run(workers="auto", batches_per_step="4").threads == 1
    assert engine.tried  # the choice made without the option was not used
