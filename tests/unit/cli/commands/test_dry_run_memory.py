"""Planning the memory of a run never hangs."""

from __future__ import annotations

from pathlib import Path

from paceline.cli.commands.dry_run_memory import estimate_memory
from paceline.config import Job
from paceline.core.process.entrypoint import Script


def test_memory_estimate_times_out_if_script_never_trains(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("while True: pass")
    planned = estimate_memory(Job("train", workers=1, layout="pipeline:2"), Script(script), timeout_s=0.1)
    assert planned.incomplete_reason == "the script did not reach its first backward pass within 0.1 s"
    assert (planned.estimates, planned.exit_code) == ((), 0)
