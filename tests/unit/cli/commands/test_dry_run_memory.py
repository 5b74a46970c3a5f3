"""Planning the memory of a run never hangs."""

from __future__ import annotations

from pathlib import Path

from paceline.cli.commands.dry_run_memory import plan
from paceline.config import Job
from paceline.core.process.entrypoint import Script


def test_a_script_that_never_trains_is_ended_at_the_limit(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("while True: pass")
    planned = plan(Job("train", workers=1, layout="pipeline:2"), Script(script), limit_s=0.1)
    assert planned.note == "the script did not reach its first backward pass within 0.1 s"
    assert (planned.needs, planned.exit_code) == ((), 0)
