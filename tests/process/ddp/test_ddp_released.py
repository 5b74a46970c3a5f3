"""A script for torchrun that a released version has stopped is resumed, and ends as it does under torchrun."""

from __future__ import annotations

import pytest

from tests.support.ddp.commands import LIBRARY_SCRIPTS, Oracle, assert_matches_torchrun, copy_script
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner
from tests.support.released_version import COMMITS, Release

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.mark.parametrize("version", COMMITS)
@pytest.mark.parametrize("script", ["ddp_loop.py", "gan.py", "codebook.py", "grad_scaler.py", *LIBRARY_SCRIPTS])
def test_run_of_released_version_resumes(
    script: str, version: str, release: Release, runner: Runner, oracle: Oracle
) -> None:
    copy_script(runner.cwd, script)
    runner.write(script, (release(version) / "tests/support/ddp/scripts" / script).read_text())
    options = ("--workers", "2", "--steps", "14", "--checkpoint-every", "14")
    stopped = runner.start_run(script, *options, PYTHONPATH=str(release(version)), HF_HUB_OFFLINE="1").end()
    assert (stopped.code, stopped.summary["steps"]) == (0, 14), stopped.err
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "1000"), oracle(script))
