"""The tutorial's five steps print what it shows, with a second machine that is behind NAT and has no files."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.support import readme
from tests.support.hosts import namespaces
from tests.support.hosts.machines import start_machines
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import Runner

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
# Runs a command in a pseudo-terminal that reads its input from a named pipe.
TERMINAL = "import os, pty, sys; os.dup2(os.open(sys.argv[1], os.O_RDWR), 0); pty.spawn(sys.argv[2:])"


def is_printed(line: str, output: str) -> bool:
    """Numbers may differ."""
    return bool(re.search(r"\S+".join(map(re.escape, re.split(r"\d+", line))), output))


def test_tutorial_matches_output_on_two_machines(runner: Runner, tmp_path: Path) -> None:
    if why := namespaces.firewall_unavailable_reason():
        pytest.skip(why)
    quick_start, tutorial = (
        (readme.ROOT / "docs" / name).read_text(encoding="utf-8") for name in ("quickstart.md", "tutorial.md")
    )
    script = readme.files(quick_start)["train.py"].replace("range(1, 21)", "range(1, 10_000)")
    with start_machines(2, tmp_path, empty=[1], old=[], without_sshd=[1], nat={1: {}}) as machines:
        (machines.disks[0] / "train.py").write_text(script)

        alone = machines.paceline(0, "run", "train.py")
        alone.wait_for_output("epoch 1: accuracy")
        (info,) = machines.disks[0].glob("runs/*/run.json")
        pids = {(each["role"], each["rank"]): each["pid"] for each in json.loads(info.read_text())["processes"]}
        assert Path(f"/proc/{pids['worker', 1]}/comm").read_text() == "paceline:w1\n"
        os.kill(pids["worker", 1], signal.SIGKILL)
        alone.wait_for_output("trains again")
        alone.signal(signal.SIGINT)
        stopped = alone.end()

        together = machines.paceline(0, "resume", "--open", "--workers", "1")
        together.wait_for_output(": accuracy")
        invitation = machines.paceline(0, "invite").end().out.strip()
        os.mkfifo(keyboard := tmp_path / "keyboard")
        terminal = (sys.executable, "-c", TERMINAL, str(keyboard))
        guest = runner.start_in((*terminal, *machines.command_prefix(1)), "-m", "paceline", "join")
        guest.wait_for_output("Paste the invitation")
        keyboard.write_text(f"{invitation}\n")
        guest.wait_for_output("Join?")
        keyboard.write_text("y\n")
        guest.wait_for_output("this machine trains")

        machines.hosts[1].unplug()
        together.wait_for_output("goes on without it")
        machines.hosts[1].plug()
        together.wait_for_output("has reconnected")
        together.signal(signal.SIGINT)
        resumed = together.end()
        guest.close()

    output = stopped.out + stopped.err + resumed.out + resumed.err + guest.out
    shown = [line for block in readme.blocks(tutorial, "text") for line in block.splitlines()]
    assert [line for line in shown if not (line.startswith("$ ") or is_printed(line, output))] == [], output
    assert "warning" not in output
    assert invitation not in output
