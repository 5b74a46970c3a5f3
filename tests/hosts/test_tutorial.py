"""The tutorial's five steps print what it shows, on two machines behind firewalls."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from tests.support import readme
from tests.support.hosts import namespaces
from tests.support.hosts.machines import OPEN_PORT, start_machines
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


def is_printed(line: str, output: str) -> bool:
    """Numbers may differ."""
    return bool(re.search(r"\S+".join(map(re.escape, re.split(r"\d+", line))), output))


def test_tutorial_matches_output_on_two_machines(tmp_path: Path) -> None:
    if why := namespaces.unavailable_reason():
        pytest.skip(why)
    quick_start, tutorial = (
        (readme.ROOT / "docs" / name).read_text(encoding="utf-8") for name in ("quickstart.md", "tutorial.md")
    )
    script = readme.files(quick_start)["train.py"].replace("range(1, 21)", "range(1, 10_000)")
    with start_machines(2, tmp_path, firewall=True) as machines:
        (machines.disks[0] / "train.py").write_text(script)
        (machines.disks[1] / "train.py").unlink()

        alone = machines.paceline(0, "run", "train.py")
        alone.wait_for_output("epoch 1: accuracy")
        (info,) = machines.disks[0].glob("runs/*/run.json")
        pids = {(each["role"], each["rank"]): each["pid"] for each in json.loads(info.read_text())["processes"]}
        assert Path(f"/proc/{pids['worker', 1]}/comm").read_text() == "paceline:w1\n"
        os.kill(pids["worker", 1], signal.SIGKILL)
        alone.wait_for_output("trains again")
        alone.signal(signal.SIGINT)
        stopped = alone.end()

        hosts = f"localhost,{machines.hosts[1].address}"
        together = machines.paceline(0, "resume", "--hosts", hosts, "--port", str(OPEN_PORT))
        together.wait_for_output("continues the run")
        together.wait_for_output(": accuracy")
        machines.hosts[1].unplug()
        together.wait_for_output("goes on without it")
        machines.hosts[1].plug()
        together.wait_for_output("has reconnected")
        together.signal(signal.SIGINT)
        resumed = together.end()

    output = stopped.out + stopped.err + resumed.out + resumed.err
    shown = [line for block in readme.blocks(tutorial, "text") for line in block.splitlines()]
    # Skip the `paceline attach` line: its path differs, since the test's hosts use this Python instead of a copy.
    assert [line for line in shown if not (is_printed(line, output) or "/home/me" in line)] == [], output
    assert "warning" not in output
