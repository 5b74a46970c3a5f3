"""Claims about the reasons that a run gives for figures that look like wasted time."""

from pathlib import Path

import msgspec
import pytest

from paceline.cli.terminal.slowdown_diagnosis import explain_missing_speedup, explain_waiting
from paceline.config import Job
from paceline.events import Summary
from tests.support.fake_engine import summary


def long_run(job: Job) -> Summary:
    return msgspec.structs.replace(summary(job, Path("runs/a"), steps=20_000), seconds=400.0)


@pytest.mark.parametrize(
    ("workers", "waiting", "seconds", "reason"),
    [
        (4, 0.1, 40.0, ""),
        (4, 0.5, 2.0, ""),
        (4, 0.5, 40.0, "4 workers share 2 cores: use --workers 2"),
        (2, 0.5, 20.0, "steps of 1.0 ms are too short for 2 workers: use a larger batch_size"),
        (2, 0.5, 400.0, "step times vary; is the machine busy?"),
    ],
)
def test_waiting_is_explained_with_fix(workers: int, waiting: float, seconds: float, reason: str) -> None:
    job = Job("train", workers=workers)
    end = msgspec.structs.replace(long_run(job), waiting=waiting, seconds=seconds)
    assert explain_waiting(job, end, cores=2) == reason


def test_slow_worker_is_named_despite_little_waiting() -> None:
    job = Job("train", workers=2)
    end = msgspec.structs.replace(long_run(job), waiting=0.1, slow_worker="worker 1 was slow")
    assert explain_waiting(job, end, cores=2) == "worker 1 was slow"


def test_waiting_for_lost_host_is_not_blamed_on_network() -> None:
    job = Job("train", workers=2, engine="ray")
    end = msgspec.structs.replace(long_run(job), waiting=0.3, network=0.4)
    assert "the network takes 40 %" in explain_waiting(job, end, cores=2)
    assert explain_waiting(job, end, cores=2, has_lost_worker=True) == ""
    assert explain_waiting(Job("train", workers=2), end, cores=2, has_lost_worker=True) == ""


def test_short_run_gets_no_advice_on_network() -> None:
    job = Job("train", workers=2, engine="ray")
    assert explain_waiting(job, msgspec.structs.replace(long_run(job), network=0.9, seconds=2.0), cores=2) == ""


def test_speed_below_one_process_is_explained() -> None:
    assert explain_missing_speedup(Job("text", workers=3), 0.5, cores=2) == "3 workers share 2 cores"
    assert "too small to gain" in explain_missing_speedup(Job("text", workers=2), 0.5, cores=2)
    assert "already keeps 2 cores busy" in explain_missing_speedup(Job("text", workers=2), 0.01, cores=2)


def test_uneven_batch_division_explains_waiting() -> None:
    job = Job("train", workers=2, batches_per_step=3)
    end = msgspec.structs.replace(long_run(job), waiting=0.3)
    assert explain_waiting(job, end, cores=2) == "a step of 3 batches cannot be divided equally among 2 workers"
