"""What every test starts from: one thread a process, no screen, and nothing of the caller's environment."""

import os
import resource
from collections.abc import Iterator
from zlib import crc32

import pytest
from hypothesis import settings

from tests.patience import patience

# Before anything imports torch or numpy: their thread pools are sized once. A test of N processes on two
# cores is slow and uneven if each of them brings a pool of its own.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ["MPLBACKEND"] = "Agg"

# Tests start hundreds of processes: where nothing is written beside the sources, each would compile paceline anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Jobs in threads leave their mappings to the end of the process, and each has a descriptor.
_most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (_most, _most))

# A test under `paceline run`, torchrun or SLURM, or with options in the environment, must see none of it.
FOREIGN = ("PACELINE_", "SLURM_", "RANK", "WORLD_SIZE", "LOCAL_", "MASTER_", "RAY_ADDRESS")
for name in [name for name in os.environ if name.startswith(FOREIGN)]:
    del os.environ[name]

# `make groups` runs the tests of pace sync with gradients that torch's process groups average.
if backend := os.environ.pop("TEST_GROUPS", ""):
    os.environ["PACELINE_GROUPS"] = backend

# No deadline: how long an example takes says nothing here. In CI the examples are the same every time.
settings.register_profile("paceline", max_examples=30, deadline=None, print_blob=True, derandomize="CI" in os.environ)
settings.load_profile("paceline")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before pytest-timeout's own wrapper
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Gives the test more time on a busy machine."""
    given = item.get_closest_marker("timeout")
    seconds = float(given.args[0] if given else item.config.getini("timeout"))
    item.add_marker(pytest.mark.timeout(patience(seconds)), append=False)
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks about three quarters of the parametrized cases of each ``sampled`` test as ``long``, so that `make test`
    skips them. The choice is deterministic, and at least one case stays."""
    settings_of: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("long"):
            settings_of.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for given in settings_of.values():
        least = min(crc32(item.name.encode()) % 4 for item in given)
        for item in given:
            if crc32(item.name.encode()) % 4 != least:
                item.add_marker(pytest.mark.long)
