"""Claims about the count of samples that decides which of two coordinators continues."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from paceline.events import Metric, Started
from paceline.starters.agent.agent_messages import TrainingProgress
from paceline.starters.agent.progress_counter import ProgressCounter


@pytest.mark.parametrize("resume_step", [0, 7, 20_000, 25_000])
def test_progress_counts_each_step_once_and_is_never_partial(tmp_path: Path, resume_step: int) -> None:
    metrics = [Metric(step, 1, 0.0, None, 8, 0.1, 0.0, 0.0) for step in range(1, resume_step + 4)]
    (tmp_path / "metrics.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(metrics))
    counter = ProgressCounter(tmp_path)
    assert counter.poll() is None
    for record in (Started("", [], resume_step), *metrics[resume_step:]):
        counter.add_record(record)
    assert {counter.poll() for _ in range(10)} - {None} == {TrainingProgress(len(metrics), 8 * len(metrics))}
