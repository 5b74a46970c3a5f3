"""An Embedding trains where /var/tmp is read-only, as in a container with a read-only root file system."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.support.processes.runner import Runner

READ_ONLY = "unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o ro none /var/tmp && exec env -u TMPDIR "$@"', "sh"
SCRIPT = """
import torch

import paceline

torch.manual_seed(0)
table = paceline.Embedding(4)
optimizer = torch.optim.SGD(table.parameters(), lr=0.1)
table, optimizer, loader = paceline.init().wrap(table, optimizer, torch.utils.data.DataLoader(range(8), 4))
for ids in loader:
    table(ids).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("trained")
"""


@pytest.mark.long
@pytest.mark.parametrize("start", [(), ("-m", "paceline", "run", "--workers", "2")], ids=["alone", "workers"])
def test_rows_use_fallback_directory(start: tuple[str, ...], runner: Runner) -> None:
    if runner.cwd.is_relative_to("/var/tmp") or not shutil.which("unshare"):
        pytest.skip("cannot hide /var/tmp")
    if subprocess.run([*READ_ONLY, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    runner.write("train.py", SCRIPT)
    ended = runner.start_in(READ_ONLY, *start, "train.py").end()
    assert ended.code == 0, ended.err
    assert "trained" in ended.out
