"""Gives each test a user with machines that share nothing."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.acceptance.user import User, machines_unavailable_reason, open_user


@pytest.fixture
def start_user(tmp_path: Path) -> Iterator[Callable[..., User]]:
    """``start_user(count, guests=[1])``: guests are behind NAT, and have no SSH server."""
    if why := machines_unavailable_reason():
        pytest.skip(why)
    with ExitStack() as opened:

        def start(count: int, guests: Collection[int] = ()) -> User:
            # Three or more machines get a core each, or their threads would spin while they wait for a shared one.
            cores = sorted(os.sched_getaffinity(0))
            pins = [("taskset", "--cpu-list", str(cores[each % len(cores)])) for each in range(count)]
            user = opened.enter_context(open_user(count, tmp_path, guests, cgroup_prefixes=pins if count > 2 else ()))
            opened.callback(user.save_batches)
            return user

        yield start
