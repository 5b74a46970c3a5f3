"""A machine whose home is read-only keeps the copy of the project, and the run's files, in a temporary directory."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.hosts.machines import COUNTING_SCRIPT, Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.long,
    pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed (openssh-server)"),
]


@pytest.fixture(autouse=True)
def namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(why)


@contextmanager
def read_only(*directories: Path) -> Iterator[None]:
    """Makes the directories immutable, since permissions do not hold for root."""
    if not shutil.which("chattr") or subprocess.run(["chattr", "+i", *directories], check=False).returncode:
        pytest.skip("this file system has no immutable directories")
    try:
        yield
    finally:
        subprocess.run(["chattr", "-i", *directories], check=True)


def list_temporary_runs(machines: Machines) -> list[Path]:
    return [*machines.systems[1].directory.glob(f"tmp/.paceline-{os.getuid()}/**/hands")]


@pytest.mark.parametrize("has_project", [False, True], ids=["old_project", "same_project"])
def test_host_with_read_only_home_trains_and_is_cleaned(tmp_path: Path, has_project: bool) -> None:
    with start_machines(2, tmp_path, old=[] if has_project else [1]) as machines:
        machines.write("train.py", f"assert open('data.txt').read() == 'new'{COUNTING_SCRIPT}")
        (machines.disks[0] / "data.txt").write_text("new")
        with read_only(machines.homes[1], machines.disks[1]):
            running = machines.run(every="60m")
            machines.finish()
            ended = running.end()
            assert (ended.code, "warning" in ended.err, len(list_temporary_runs(machines))) == (0, False, 1), ended.err
            cleaned = machines.paceline(0, "clean", "--older-than", "0", "--yes").end()
            assert list_temporary_runs(machines) == [], cleaned.out + cleaned.err


def test_invited_machine_with_read_only_home_trains(tmp_path: Path) -> None:
    with start_machines(2, tmp_path, empty=[1], old=[], without_sshd=[1]) as machines, read_only(machines.homes[1]):
        running = machines.paceline(0, "run", "--open", "train.py", f"at:{machines.shared_directory}")
        machines.await_steps(0)
        (invitation := machines.shared_directory / "invitation").write_text(machines.paceline(0, "invite").end().out)
        joined = machines.paceline(1, "join", "--yes", "--keep-files", "--invitation", str(invitation))
        joined.wait_for_output("this machine trains")
        machines.finish()
        assert (running.end().code, joined.end().code, len(list_temporary_runs(machines))) == (0, 0, 1)
