"""Runs with ``run.wrap`` equal one process after a kill and a resume, however the size makes their state travel."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from paceline.starters.copies.store_commits import BLOCK_BYTES
from tests.support.thresholds.runs import TIMEOUT_S, Case, prepare_training

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

# The gradient check before epoch 6 runs after both restarts.
FAULTS = {"kill_epoch": 4, "stop_epoch": 5, "optimizer": "adam"}
CASES = {
    "1_host_29KB": Case(1, "29KB", **FAULTS),
    "1_host_74MB": Case(1, "74MB", **FAULTS),
    "2_hosts_29KB": Case(2, "29KB", **FAULTS),
    "2_hosts_74MB": Case(2, "74MB", **FAULTS),
    "3_hosts_18MB": Case(3, "18MB", **FAULTS),
    "5_hosts_144KB": Case(5, "144KB", **FAULTS),
}


@pytest.mark.parametrize("name", CASES)
def test_kill_and_resume_match_one_process(name: str, tmp_path: Path) -> None:
    with prepare_training(CASES[name], tmp_path) as training:
        training.run()
        training.resume()
        training.check()
        assert "skips the finished epochs" not in training.read_events()


def test_resume_that_skips_epochs_matches_one_process(tmp_path: Path) -> None:
    with prepare_training(Case(2, "144KB", epochs=21, stop_epoch=19), tmp_path) as training:
        training.run()
        training.resume()
        training.check()
        assert "skips the finished epochs" in training.read_events()


@pytest.mark.parametrize("size", ["4MB", "18MB"])
def test_frozen_layers_match_one_process_after_kill_and_resume(size: str, tmp_path: Path) -> None:
    with prepare_training(Case(1, size, is_frozen=True, **FAULTS), tmp_path) as training:
        training.run()
        training.resume()
        training.check()
        assert ("shared_frozen" in training.paths) == (size == "18MB")


@pytest.mark.parametrize("size", ["29KB", "18MB"])
def test_stop_within_period_matches_averaged_models(size: str, tmp_path: Path) -> None:
    case = Case(2, size, steps_per_epoch=4, local_steps=4, stop_epoch=4)
    with prepare_training(case, tmp_path) as training:
        training.run()
        assert (max(training.checkpoints) / "parts-1.json").exists() == (size == "18MB")
        training.resume()
        training.check()


@pytest.mark.parametrize("draws", [4, 5])
def test_own_sampler_draws_each_sample_equally_often_after_kill_and_resume(draws: int, tmp_path: Path) -> None:
    """A sampler that yields over four times the data set is not listed, but read batch by batch."""
    with prepare_training(Case(1, "29KB", draws=draws, **FAULTS), tmp_path) as training:
        training.run()
        training.resume()
        training.check()


@pytest.mark.parametrize("size", ["4MB", "18MB"])
def test_resume_from_store_matches_one_process(size: str, tmp_path: Path) -> None:
    store = tmp_path / "store"
    with prepare_training(Case(1, size, optimizer="adam", stop_epoch=5), tmp_path) as training:
        training.run("--copy-to", store.as_uri())
        has_full_block = any(path.stat().st_size >= BLOCK_BYTES for path in store.rglob("*"))
        assert has_full_block == (size == "18MB")
        shutil.rmtree(tmp_path / "work/runs")
        assert "continues after step 14" in training.resume(store.as_uri()).out
        training.check()


def test_automatic_checkpoint_survives_killed_launcher(tmp_path: Path) -> None:
    with prepare_training(Case(1, "18MB", epochs=21, optimizer="adam"), tmp_path) as training:
        (training.shared / "slow").touch()
        running = training.start()
        training.wait(running, lambda: bool(training.checkpoints))
        running.signal(signal.SIGKILL)
        training.end(running, -signal.SIGKILL)
        (training.shared / "slow").unlink()
        training.resume()
        training.check()
