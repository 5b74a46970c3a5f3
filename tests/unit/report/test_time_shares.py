"""Claims about the shares of time that plots and tables read from metrics.jsonl."""

import json
from pathlib import Path

import pytest

from paceline.report.metric_series import read_metric_series


@pytest.mark.parametrize(
    ("network", "shares"),
    [({}, {"computing": 0.2, "exchanging": 0.7}), ({"network_s": 6}, {"computing": 0.3, "network": 0.6})],
    ids=["older run", "several machines"],
)
def test_time_shares_count_network_once(tmp_path: Path, network: dict[str, int], shares: dict[str, float]) -> None:
    line = {"step": 1, "epoch": 1, "time_s": 10, "loss": 1, "samples": 8}
    path = tmp_path / "metrics.jsonl"
    path.write_text(json.dumps(line | {"computing_s": 2, "waiting_s": 1, "exchanging_s": 7} | network) + "\n")
    assert read_metric_series(path).compute_exchange_wait_fractions() == shares | {"waiting": 0.1}
