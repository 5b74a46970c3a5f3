"""The claim that a script finds itself and its surroundings as ``python`` gives them."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PRINT_ENVIRONMENT = """
import os, sys
print(__name__, __file__, __package__, __spec__ and (__spec__.name, __spec__.origin), type(__loader__).__name__)
print(sys.argv, sys.path[0], sys.modules["__main__"].__dict__ is globals(), __builtins__.len([]))
"""
LIKE_PYTHON = (
    "import sys; from paceline.core.process.main_module import run_as_main; run_as_main(sys.argv[1], sys.argv[2:])"
)


@pytest.mark.parametrize(
    "command",
    ["train.py --lr 1", "-m train --lr 1", "-m package.train", "-m package", "package x", "train.zip", "link.py"],
)
def test_script_environment_matches_plain_python(command: str, tmp_path: Path) -> None:
    (tmp_path / "package").mkdir()
    for name in ("train.py", "package/train.py", "package/__main__.py"):
        (tmp_path / name).write_text(PRINT_ENVIRONMENT)
    (tmp_path / "link.py").symlink_to("package/train.py")
    with zipfile.ZipFile(tmp_path / "train.zip", "w") as archive:
        archive.writestr("__main__.py", PRINT_ENVIRONMENT)

    def run_python(*command: str) -> str:
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.run(
            [sys.executable, *command], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
        ).stdout

    actual = run_python("-P", "-c", LIKE_PYTHON, *command.split())
    assert actual == run_python(*command.split())
    assert actual.startswith("__main__ ")
