"""Loaders with ``prefetch_hook`` read one batch ahead. Each sample still counts once, through kills and resumes."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.processes import kills
from tests.support.processes.runner import Runner

SAMPLES, EPOCHS, KILLS = 600, 2, 4
WRAP = "optimizer, loader = run.wrap(optimizer, loader)\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "loaders"),
    [
        ("--pace async --assign lease", 0),
        ("--pace async --assign lease", 1),
        ("--pace sync", 0),
        ("--pace quorum:1", 0),
    ],
)
def test_prefetch_counts_each_sample_once_per_epoch(options: str, loaders: int, runner: Runner) -> None:
    assert WRAP in kills.SCRIPT
    script = kills.SCRIPT.replace(WRAP, f"{WRAP}loader._paceline.prefetch_hook = len\n")
    if loaders:
        script = script.replace(
            "shuffle=True)", f"shuffle=True, num_workers={loaders}, multiprocessing_context='fork')"
        )
    runner.write("counting.py", kills.COUNTING_MODULE)
    arguments = [str(SAMPLES), str(EPOCHS), str(KILLS), "0.03", "1", "launcher"]
    given = ["--restarts", "1000", "--workers", "2", "--checkpoint-every", "10", *options.split()]
    ended = runner.run(script, *given, args=arguments)
    while ended.code == -signal.SIGKILL:  # the fourth kill is the launcher's
        ended = runner.paceline("resume", "--json", str(ended.directory))
    assert ended.code == 0, ended.err
    assert (ended.directory / "kill-0").exists()
    assert json.loads((ended.directory / "counts.json").read_text()) == [EPOCHS] * SAMPLES
