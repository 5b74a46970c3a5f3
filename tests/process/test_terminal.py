"""Claims about what `paceline run` shows on a real pseudo-terminal."""

import json
import os
import re
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.harness.pseudo_terminal import PseudoTerminal

pytestmark = [pytest.mark.slow, pytest.mark.no_fork_server]

SCRIPT = """
import torch
import paceline

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.randn(200_000, 4))
model, optimizer, loader = paceline.init().wrap(model, optimizer, loader)
for epoch in range(500):
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
"""


def read_until(terminal: PseudoTerminal, pattern: str) -> None:
    while not re.search(pattern, terminal.text):
        assert terminal.read(), terminal.text


def test_terminal_shows_workers_until_ctrl_c_erases_them(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "paceline", "run", "--restarts", "0", "--min-workers", "1", "train.py"]
    with closing(PseudoTerminal(command, tmp_path)) as terminal:
        read_until(terminal, r"epoch 1/500 .*  ETA .*\n.*waiting(\n +[01]  localhost  (computes|waits) +\d.* %.*){2}")
        processes = json.loads(next(tmp_path.glob("runs/*/run.json")).read_text())["processes"]
        os.kill(next(each["pid"] for each in processes if each["rank"] == 1), signal.SIGKILL)
        read_until(terminal, r"1  localhost  lost")
        terminal.type("\x03")
        while terminal.read():
            pass
        assert terminal.process.returncode == 130
        assert not re.search(r"localhost|ETA|\^C", terminal.text)
