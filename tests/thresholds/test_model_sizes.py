"""Undisturbed runs with default options equal one process, on each path that a size or a number of hosts chooses."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.thresholds.runs import TIMEOUT_S, Case, prepare_training

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

# On one host, the gradient check forks after epoch 20. On several, sending during backward pauses in epoch 7, and
# resumes before the end.
PAST_EPOCH_20 = {"epochs": 21, "steps_per_epoch": 6}
# Each case, and the paths that it must take.
CASES = {
    "1_host_4MB": (Case(1, "4MB", optimizer="rmsprop", **PAST_EPOCH_20), ""),
    "1_host_74MB": (Case(1, "74MB", has_lone_step=True), "mapped_gradients"),
    "2_hosts_118KB": (Case(2, "118KB", optimizer="rmsprop", **PAST_EPOCH_20), "reducers"),
    "2_hosts_144KB": (Case(2, "144KB", **PAST_EPOCH_20), "hooks reducers"),
    "2_hosts_74MB": (Case(2, "74MB"), "hooks reducers"),
    "3_hosts_29KB": (Case(3, "29KB", **PAST_EPOCH_20), "reducers"),
    "3_hosts_74MB": (Case(3, "74MB", steps_per_epoch=2, has_lone_step=True), "hooks reducers"),
    "4_hosts_4MB": (Case(4, "4MB"), "hooks reducers"),
    "5_hosts_29KB": (Case(5, "29KB"), "reducers"),
    "5_hosts_144KB": (Case(5, "144KB", **PAST_EPOCH_20), "hooks schedule"),
    "5_hosts_18MB": (Case(5, "18MB", steps_per_epoch=2), "hooks schedule"),
}


@pytest.mark.parametrize("name", CASES)
def test_run_matches_one_process(name: str, tmp_path: Path) -> None:
    case, paths = CASES[name]
    with prepare_training(case, tmp_path) as training:
        training.run()
        training.check()
        assert training.paths == set(paths.split())
