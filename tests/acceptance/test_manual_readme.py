"""The README's three commands train on two machines, at a person's speed. The second machine is behind NAT."""

from __future__ import annotations

import shutil
import textwrap

import pytest

from tests.support import readme

pytestmark = pytest.mark.timeout(1200)
# With local steps, the manual asks for a barrier before the weights are saved.
LAST_LINES = """
import recording
run.barrier()
recording.record_weights(run.rank, model)
"""


def test_readme_commands_train_on_invited_machine(start_user) -> None:
    (commands,) = (lines for lines in readme.sessions(readme.ENGLISH.read_text("utf-8")) if "paceline join" in lines)
    run, invite, join = commands
    user = start_user(2, guests=[1])
    examples = shutil.copytree(readme.ROOT / "examples", user.project / "examples")
    shutil.copy(user.project / "recording.py", examples)
    with (user.project / run.split()[-1]).open("a") as script:
        script.write(LAST_LINES)

    running = user.type(run)
    user.pause()
    running.wait_for("paceline invite")
    user.invite(invite)
    pasted_text = "\n".join(textwrap.fill(line, 72) for line in user.terminals[-1].output.splitlines())
    user.pause()
    joined = user.join(1, pasted_text, join)
    running.end()
    joined.end()

    assert float(running.wait_for(r"test accuracy: ([\d.]+)")[1]) > 0.9
    joined.wait_for("this machine has trained on")
    # On a loaded computer, --auto may pause the second machine, and may try it again before the end.
    is_paused = "this machine is paused" in joined.output and not any(user.machines.homes[1].glob("weights-*"))
    user.read_equal_replicas([0] if is_paused else [0, 1])
    user.assert_quiet()
    user.type(user.read_fix(invite)).end()  # too late for another machine
