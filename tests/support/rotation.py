"""Decides which tests `make test` and CI take for this code, where they cannot afford all.

Both take a window of a shuffled list, and the committed content of paceline/ sets where the window starts. So every
test has its turn, but a merge, a rebase or a change of the manual selects the tests that the change has passed.
`make long` runs all that `make test` leaves out.
"""

from __future__ import annotations

import math
import os
import subprocess
from collections.abc import Sequence
from zlib import crc32

import pytest

from tests.support.paths import ROOT

VARIABLE = "TEST_ROTATION"
TEST_SHARE = 1 / 8  # of the cases of a test that is ``sampled``, or that trains a whole run
CI_WHOLE_RUN_SHARE = 1 / 3
CI_LONG_SHARE = 1 / 200
_WHOLE_RUNS = ("tests/jobs/", "tests/process/")
# The long tests of these directories take minutes each, and depend on the timeouts of sshd, Ray, SLURM and torchrun.
_NOT_ROTATING = ("tests/hosts/", "tests/starters/")


def rotation() -> int:
    """Returns the number in TEST_ROTATION, or else one made of git's hash of the package. 0 without git."""
    if value := os.environ.get(VARIABLE):
        if not value.isdecimal():
            raise pytest.UsageError(f"{VARIABLE} must be a number, not {value!r}")
        return int(value)
    try:
        tree = subprocess.run(["git", "rev-parse", "HEAD:paceline"], cwd=ROOT, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(tree.stdout[:5], 16)


def window(names: Sequence[str], share: float, start: int) -> set[str]:
    """Returns this share of the names, rounded up. A smaller share with the same ``start`` is a subset."""
    shuffled = sorted(names, key=lambda name: crc32(name.encode()))
    return {shuffled[(start + step) % len(names)] for step in range(math.ceil(share * len(names)))}


def mark(items: Sequence[pytest.Item], start: int) -> None:
    """Marks each test case that `make test` does not run as ``long``, and also as ``ci`` if `make ci` runs it."""
    long = [item.nodeid for item in items if _is_long(item) and not item.get_closest_marker("downloads")]
    in_test = set[str]()
    in_ci = window([name for name in long if not name.startswith(_NOT_ROTATING)], CI_LONG_SHARE, start)
    tests: dict[str, list[pytest.Item]] = {}
    for item in items:
        if not _is_long(item):
            tests.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in tests.values():
        names, (test_share, ci_share) = [case.nodeid for case in cases], _shares(cases[0])
        in_test |= window(names, test_share, start)
        in_ci |= window(names, ci_share, start)
    for item in items:
        if item.nodeid not in in_test:
            item.add_marker(pytest.mark.long)
            if item.nodeid in in_ci:
                item.add_marker(pytest.mark.ci)


def _is_long(item: pytest.Item) -> bool:
    """True if the case, its test or its module is marked ``long``. A test marked ``slow`` overrides its module."""
    markers = {marker.name for marker in item.own_markers}
    return "long" in markers or ("slow" not in markers and item.get_closest_marker("long") is not None)


def _shares(item: pytest.Item) -> tuple[float, float]:
    """Returns the shares of a test's cases that `make test` runs, and that CI runs with those."""
    is_sampled = item.get_closest_marker("sampled") is not None
    if item.get_closest_marker("slow"):
        return 0, (TEST_SHARE if is_sampled else 1)
    if is_sampled:
        return TEST_SHARE, TEST_SHARE
    return (TEST_SHARE, CI_WHOLE_RUN_SHARE) if item.nodeid.startswith(_WHOLE_RUNS) else (1, 1)
