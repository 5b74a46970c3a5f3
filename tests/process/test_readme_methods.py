"""Each command for one machine in the README's table trains its example, exactly as it is written there."""

from __future__ import annotations

import shlex

import pytest

from tests.support import readme
from tests.support.processes.runner import Runner

PROGRAMS = {"paceline": ["-m", "paceline"], "python": []}
COMMANDS = readme.table_commands(readme.ENGLISH.read_text(encoding="utf-8"))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.timeout(300)
@pytest.mark.parametrize("command", [command for command in COMMANDS if "--open" not in command])
def test_readme_table_command_trains(command: str, runner: Runner) -> None:
    (runner.cwd / "examples").symlink_to(readme.ROOT / "examples")
    program, *arguments = shlex.split(command)
    ended = runner.python(*PROGRAMS[program], *arguments)
    output = f"{ended.out}\n{ended.err}"
    assert ended.code == 0, output
    assert "warning:" not in output
    if program == "paceline":
        assert (ended.summary["status"], ended.summary["steps"] > 0) == ("done", True), output
