"""What a script asks is seen before it is answered, and what worker 0 prints before its line ends."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

ASKS = """
import paceline

run = paceline.init()
answer = input("overwrite? ")
print(f"answer {answer}")
"""


@pytest.mark.slow
def test_input_prompt_is_shown_and_answer_reaches_all_workers(runner: Runner) -> None:
    runner.write("asks.py", ASKS)
    with subprocess.Popen(
        [sys.executable, "-m", "paceline", "run", "--quiet", "asks.py"],
        cwd=runner.cwd,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as run:
        assert run.stdin is not None
        assert run.stdout is not None
        assert run.stdout.read(len("overwrite? ")) == "overwrite? "
        run.stdin.write("yes\n")
        run.stdin.flush()
        assert run.stdout.read() == "answer yes\n"
    assert run.returncode == 0
    (log,) = runner.cwd.glob("runs/*/logs/worker-1.log")
    assert log.read_text() == "overwrite? answer yes\n"
