"""Models that are trained one after another leave the memory of remote workers, proxies, mirrors and servers."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.hosts.machines import start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.fold_script import SCRIPT, assert_flat_memory, read_result

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.mark.parametrize(
    "options",
    [
        "--hosts localhost,{0}:2",
        "--hosts localhost,{0} --pace overlap:2 --codec int8",
        "--hosts localhost,{0} --pace async --servers 2 --server-hosts 2",
    ],
    ids=["allreduce", "codec", "servers"],
)
def test_folds_keep_memory_flat_on_hosts(tmp_path: Path, options: str) -> None:
    if why := unavailable_reason():
        pytest.skip(why)
    with start_machines(2, tmp_path) as machines:
        machines.write("folds.py", SCRIPT)
        words = options.format(machines.hosts[1].address).split()
        ended = machines.paceline(0, "run", *words, "folds.py", str(os.getpid())).end()
        assert ended.code == 0, ended.out + ended.err
        assert_flat_memory(read_result(ended.out))
