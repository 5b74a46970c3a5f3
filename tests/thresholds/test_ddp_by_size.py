"""Unchanged scripts for DDP equal one process after a kill and a resume, whatever their history keeps at that size."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.thresholds.runs import TIMEOUT_S, Case, prepare_training

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

DDP = {"is_ddp": True, "kill_epoch": 4, "stop_epoch": 5, "optimizer": "adam"}
CASES = {
    "1_host_4MB": Case(1, "4MB", **DDP),
    "1_host_74MB": Case(1, "74MB", **DDP),
    "2_hosts_18MB": Case(2, "18MB", **DDP),
}
READING_CASES = {
    "1_host_29KB": Case(1, "29KB", reads_gradients=True, **DDP),
    "1_host_144KB": Case(1, "144KB", reads_gradients=True, **DDP),
    "2_hosts_4MB": Case(2, "4MB", reads_gradients=True, **DDP),
}


@pytest.mark.parametrize("name", CASES)
def test_ddp_script_matches_one_process(name: str, tmp_path: Path) -> None:
    with prepare_training(CASES[name], tmp_path) as training:
        training.run()
        training.resume()
        training.check()
        assert "averages_in_backward" not in training.paths
        assert ("mapped_gradients" in training.paths) == (name == "1_host_74MB")


@pytest.mark.parametrize("name", READING_CASES)
def test_read_gradients_match_one_process(name: str, tmp_path: Path) -> None:
    with prepare_training(READING_CASES[name], tmp_path) as training:
        training.run()
        training.resume()
        training.check()
        assert "averages_in_backward" in training.paths
