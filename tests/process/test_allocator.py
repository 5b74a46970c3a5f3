"""The allocator's settings reach workers, and only where the user has made none."""

from __future__ import annotations

import subprocess
import sys

import pytest

from paceline.system import allocator
from tests.support.processes.runner import Runner

FAULTS = """
import os, resource, torch, paceline
from paceline.system import allocator

if "ELSEWHERE" in os.environ:
    allocator.retain_freed_memory(os.environ)
else:
    paceline.init()
before = 0
for step in range(40):
    if step == 20:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    torch.zeros(2_000_000)
faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before
print("kept" if faults < 2_000 else "given back", os.environ.get("GLIBC_TUNABLES"), flush=True)
"""


@pytest.mark.parametrize(
    "chosen",
    [{"LD_PRELOAD": "libjemalloc.so"}, {"MALLOC_TRIM_THRESHOLD_": "1"}, {"GLIBC_TUNABLES": "glibc.malloc.perturb=1"}],
)
def test_user_allocator_settings_are_kept(chosen: dict[str, str]) -> None:
    assert allocator.malloc_environment({"PATH": "/bin"} | chosen) == {}
    environment = dict(chosen)
    allocator.remove_malloc_tunables(environment)
    assert environment == chosen


def test_forget_removes_added_settings() -> None:
    environment = {"PATH": "/bin"}
    environment |= allocator.malloc_environment(environment)
    assert len(environment) == 2
    allocator.remove_malloc_tunables(environment)
    assert environment == {"PATH": "/bin"}


@pytest.mark.no_fork_server
@pytest.mark.long
@pytest.mark.parametrize(
    ("user_env", "says"),
    [({}, "kept None"), ({"MALLOC_MMAP_THRESHOLD_": "65536"}, "given back None")],
)
def test_worker_reuses_freed_memory(user_env: dict[str, str], says: str, runner: Runner) -> None:
    """Tensors of 8 MB, one after the other: 2,000 pages each where the memory is the kernel's in between."""
    runner.write("faults.py", FAULTS)
    ended = runner.start("-m", "paceline", "run", "--workers", "2", "faults.py", **user_env).end()
    assert ended.code == 0, ended.err
    assert says in ended.out


@pytest.mark.long
@pytest.mark.parametrize(("user_env", "says"), [({}, "kept"), ({"MALLOC_MMAP_THRESHOLD_": "65536"}, "given back")])
def test_externally_started_process_reuses_freed_memory(user_env: dict[str, str], says: str) -> None:
    environment = {"ELSEWHERE": "1"} | user_env
    done = subprocess.run([sys.executable, "-c", FAULTS], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.startswith(says)
