"""The tutorial's five steps print what it shows, at a person's speed. The second machine is behind NAT."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from tests.acceptance.terminals import Terminal
from tests.acceptance.user import FIRST_CHECKPOINT, User
from tests.support import readme

pytestmark = pytest.mark.timeout(1500)
QUICK_START, TUTORIAL = ((readme.ROOT / "docs" / name).read_text("utf-8") for name in ("quickstart.md", "tutorial.md"))
SHOWN = [line for kind in ("console", "text") for block in readme.blocks(TUTORIAL, kind) for line in block.splitlines()]
# The script records its weights after each epoch, and its steps leave the cores to the other tests.
ADDITIONS = {
    "import paceline\n": "import recording, time\ntorch.set_num_threads(1)\n",
    "optimizer.step()\n": "        time.sleep(0.04)\n",
    "scheduler.step()\n": "    recording.record_weights(epoch, model)\n",
}


def test_tutorial_matches_output_on_two_machines(start_user) -> None:
    run, join = (line.removeprefix("$ ") for line in SHOWN if line.startswith("$ "))
    resume, invite = readme.commands(TUTORIAL)
    user = start_user(2, guests=[1])
    (user.project / "train.py").write_text(edit_script())

    alone = user.type(run)
    user.pause()
    alone.wait_for("epoch 1: accuracy")
    user.type(re.search("`(kill .*?)PID`", TUTORIAL)[1] + find_second_worker(user)).end()
    user.pause()
    alone.wait_for("trains again")
    alone.wait_for(FIRST_CHECKPOINT)
    alone.press_ctrl_c()
    user.pause()
    alone.end(130)

    together = user.type(resume)
    user.pause()
    together.wait_for("paceline invite")
    invitation = user.invite(invite)
    user.pause()
    joined = user.join(1, invitation, join)
    joined.wait_for("this machine trains")
    user.pause()
    wait_for_equal_epoch(user, joined)

    user.machines.hosts[1].unplug()
    time.sleep(int(re.search(r"Disconnect the second machine for (\d+) seconds", TUTORIAL)[1]))
    together.wait_for("goes on without it")
    user.machines.hosts[1].plug()
    together.wait_for("has reconnected")
    wait_for_equal_epoch(user, joined)
    wait_for_equal_epoch(user, joined)  # the first may end before the machine has a batch, and so its variables
    together.press_ctrl_c()
    together.end(130)
    joined.press_ctrl_c()
    joined.end()

    user.machines.await_all_exited()
    assert compare_epochs(user, after=0)[-1]
    output = alone.output + together.output + joined.output
    assert [line for line in SHOWN if not (line.startswith(("$ ", "...")) or is_printed(line, output))] == []
    assert invitation not in output
    assert max(map(float, re.findall(r"accuracy ([\d.]+)%", together.output))) > 90
    user.assert_quiet(allows_deaths=True)


def edit_script() -> str:
    script = readme.files(QUICK_START)["train.py"]
    replacements = re.findall("replace `(.*?)` with `(.*?)`", TUTORIAL)
    for old, new in [*replacements, *((line, line + addition) for line, addition in ADDITIONS.items())]:
        assert old in script
        script = script.replace(old, new)
    return script


def find_second_worker(user: User) -> str:
    """Returns its PID. `top` would also show the workers of other tests."""
    (info,) = user.project.glob("runs/*/run.json")
    pids = {(each["role"], each["rank"]): each["pid"] for each in json.loads(info.read_text())["processes"]}
    assert f"`{Path('/proc', str(pids['worker', 1]), 'comm').read_text().strip()}`" in TUTORIAL
    return str(pids["worker", 1])


def read_weights_by_epoch(user: User, machine: int) -> dict[int, bytes]:
    paths = user.machines.homes[machine].glob("weights-*")
    return {int(path.stem.removeprefix("weights-")): path.read_bytes() for path in paths}


def wait_for_equal_epoch(user: User, joined: Terminal) -> None:
    """Waits until another epoch has ended with the same weights on both machines."""
    epoch = max(read_weights_by_epoch(user, 0))
    joined.wait_until(lambda: any(compare_epochs(user, after=epoch)), "an epoch with equal replicas")


def compare_epochs(user: User, *, after: int) -> list[bool]:
    """Says for each later epoch whether the machines had the same weights. They differ while a script catches up."""
    first, second = (read_weights_by_epoch(user, machine) for machine in (0, 1))
    return [first[epoch] == second[epoch] for epoch in sorted(first.keys() & second.keys()) if epoch > after]


def is_printed(line: str, output: str) -> bool:
    """Numbers may differ."""
    return bool(re.search(r"\S+".join(map(re.escape, re.split(r"\d+", line))), output))
