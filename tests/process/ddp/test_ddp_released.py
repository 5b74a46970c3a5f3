"""A script for torchrun that the released version has stopped is resumed, and ends as it does under torchrun."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.ddp.commands import LIBRARY_SCRIPTS, Oracle, assert_matches_torchrun, copy_script
from tests.support.paths import ROOT
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]

RELEASE = "0da4e716"


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the package and the test scripts as they were released."""
    directory = tmp_path_factory.mktemp("release")
    command = ["git", "archive", RELEASE, "paceline", "tests/support/ddp/scripts"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the commit {RELEASE}")
    subprocess.run(["tar", "x", "-C", directory], input=archive.stdout, check=True)
    return directory


@pytest.mark.parametrize("script", ["ddp_loop.py", "gan.py", "codebook.py", "grad_scaler.py", *LIBRARY_SCRIPTS])
def test_run_of_released_version_resumes(script: str, release: Path, runner: Runner, oracle: Oracle) -> None:
    copy_script(runner.cwd, script)
    runner.write(script, (release / "tests/support/ddp/scripts" / script).read_text())
    imported = runner.python("-c", "import paceline; print(paceline.__file__)", PYTHONPATH=str(release))
    assert Path(imported.out.strip()).is_relative_to(release)
    options = ("--workers", "2", "--steps", "14", "--checkpoint-every", "14")
    stopped = runner.start_run(script, *options, PYTHONPATH=str(release), HF_HUB_OFFLINE="1").end()
    assert (stopped.code, stopped.summary["steps"]) == (0, 14), stopped.err
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "1000"), oracle(script))
