"""Claims about the tests' own machines: they differ as a user's do."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.hosts.machines import Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]
_DESCRIBE = """
import json, os, tempfile
os.chdir(project)
os.mkdir("listed")
for number in range(20):
    open(f"listed/{number}", "w").close()
tempfile.mkstemp()
print(json.dumps({
    "name": os.uname().nodename, "home": os.path.expanduser("~"), "cache": os.environ["XDG_CACHE_HOME"],
    "order": os.listdir("listed"), "temporary": os.listdir(tempfile.gettempdir()), "setting": os.getenv("SETTING"),
    "data": os.path.exists("data.csv") and open("data.csv").read(), "sees": [*filter(os.path.exists, paths)],
}))
"""


def describe(machines: Machines, machine: int, paths: list[str]) -> dict[str, Any]:
    ssh = ["ssh", machines.hosts[machine].address] if machine else []
    program = f"project, paths = {str(machines.project_path)!r}, {paths}{_DESCRIBE}"
    variables = os.environ | {"PATH": machines.path_with_keys, "SETTING": "5"}
    command = [*machines.command_prefix(0), *ssh, "python3", "-"]
    return json.loads(subprocess.check_output(command, input=program.encode(), env=variables))


def test_hosts_differ(tmp_path: Path) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(3, tmp_path, bare=[1]) as machines:
        machines.write("data.csv", "new", old="old")
        python, homes = [sys.executable, str(ROOT / "paceline")], [*map(str, machines.homes)]
        hosts = [describe(machines, machine, [*homes, *python]) for machine in range(3)]
    for key in ("name", "home", "cache", "temporary"):
        assert len({str(host[key]) for host in hosts}) == 3, key
    assert len({str(host["order"]) for host in hosts}) >= 2 + os.path.exists("/dev/loop-control")
    assert [len(host["temporary"]) for host in hosts] == [1, 1, 1]
    assert [(host["data"], host["setting"]) for host in hosts] == [("new", "5"), (False, None), ("old", None)]
    assert [host["sees"] for host in hosts] == [[homes[0], *python], [homes[1]], [homes[2], *python]]
