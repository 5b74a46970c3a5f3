"""Scripts without ``run.wrap`` on a real GPU. With several GPUs, the restarted script takes another one."""

from __future__ import annotations

import pytest

from tests.support.device.plain_script import assert_survives_kill
from tests.support.processes.runner import Runner


@pytest.mark.parametrize("features", ["", "custom", "edit unfreeze"])
def test_killed_script_ends_as_under_python(runner: Runner, features: str) -> None:
    assert_survives_kill(runner, ["cuda", *features.split()])
