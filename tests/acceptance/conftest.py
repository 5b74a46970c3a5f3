"""Gives each test a user with machines that share nothing."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.acceptance.user import User
from tests.support.hosts.machines import start_machines
from tests.support.hosts.namespaces import firewall_unavailable_reason
from tests.support.hosts.ssh_server import SERVER


@pytest.fixture
def start_user(tmp_path: Path) -> Iterator[Callable[..., User]]:
    """``start_user(count, guests=[1])``: guests are behind NAT, and have no SSH server."""
    if SERVER is None or not shutil.which("ssh"):
        pytest.skip("sshd is not installed (openssh-server)")
    if why := firewall_unavailable_reason():
        pytest.skip(why)
    with ExitStack() as opened:

        def start(count: int, guests: Collection[int] = ()) -> User:
            # Three or more machines get a core each, or their threads would spin while they wait for a shared one.
            cores = sorted(os.sched_getaffinity(0))
            pins = [("taskset", "--cpu-list", str(cores[each % len(cores)])) for each in range(count)]
            opened.callback(lambda: [terminal.close() for terminal in terminals])
            terminals = []
            machines = start_machines(
                count,
                tmp_path,
                cgroup_prefixes=pins if count > 2 else (),
                old=[],
                empty=range(1, count),
                without_sshd=guests,
                nat={guest: {} for guest in guests},
            )
            user = User(opened.enter_context(machines), tmp_path)
            terminals = user.terminals
            opened.callback(user.save_batches)
            return user

        yield start
