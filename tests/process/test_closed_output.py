"""Claims about trainings whose output nobody reads any more: they end as others do."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.printing_script import TRAIN

CASES = {
    "closed": "{command} >&- 2>&-",
    "full": "{command} >/dev/full",
    "the reader has enough": "{command} | head -1",
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("line", CASES.values(), ids=CASES)
def test_training_survives_closed_output(tmp_path: Path, line: str) -> None:
    (tmp_path / "train.py").write_text(TRAIN)
    command = f"{sys.executable} -m paceline run --workers 2 train.py"
    shell = ["bash", "-c", f"set -o pipefail; {line.format(command=command)}"]
    done = subprocess.run(shell, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (summary,) = tmp_path.glob("runs/*/summary.json")
    assert json.loads(summary.read_text())["status"] == "done"
