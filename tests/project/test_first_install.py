"""Claims about the first `make`, which installs packages and says how far it is."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.paths import ROOT

# pip removes files while their sizes are added up, and is done when the second sum is there.
COMMANDS = {
    "sleep": "",
    "du": 'echo "7 .venv"; echo "du: cannot access a file that pip has removed" >&2; echo >>sums; exit 1',
    "python": "exec 3<>sums; read -t 30 <&3 && read -t 30 <&3 && echo installed",
}


def test_install_survives_files_removed_by_pip(tmp_path: Path) -> None:
    for name, does in COMMANDS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{does}\n")
        (tmp_path / name).chmod(0o755)
    os.mkfifo(tmp_path / "sums")
    command = [
        "make",
        "--no-print-directory",
        "-f",
        str(ROOT / "Makefile"),
        f"BIN={tmp_path}",
        "--eval",
        "install: ; @$(INSTALL)",
        "install",
    ]
    path = f"{tmp_path}:{os.environ['PATH']}"
    done = subprocess.run(command, cwd=tmp_path, env={**os.environ, "PATH": path}, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines()[-1] == "installed"
