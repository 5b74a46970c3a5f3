"""The released version, for tests that resume what it has saved."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

RELEASE = "0da4e716"


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the package and the test scripts as they were released. Put it in PYTHONPATH."""
    directory = tmp_path_factory.mktemp("release")
    command = ["git", "archive", RELEASE, "paceline", "tests/support/ddp/scripts"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the commit {RELEASE}")
    subprocess.run(["tar", "x", "-C", directory], input=archive.stdout, check=True)
    command = [sys.executable, "-c", "import paceline; print(paceline.__file__)"]
    imported = subprocess.check_output(command, cwd=directory.parent, env={"PYTHONPATH": str(directory)}, text=True)
    assert Path(imported.strip()).is_relative_to(directory)
    return directory
