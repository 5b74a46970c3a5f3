"""Equal bytes share one memfd for as long as anybody maps it. Writes stay private."""

from __future__ import annotations

import secrets
import socket
from pathlib import Path

import pytest

from paceline.errors import HostError
from paceline.system import deduplicated_memory
from paceline.system.deduplicated_memory import map_deduplicated
from paceline.system.segment import mapped_address
from tests.support.mappings import mapped_inode

CONTENTS = [memoryview(b"a" * 5000), memoryview(b"b" * 100_000)]


@pytest.fixture
def name() -> str:
    return secrets.token_hex(8)


def test_memory_outlives_creator_and_ends_with_last_mapping(name: str) -> None:
    first, second = (map_deduplicated(name, CONTENTS) for _ in range(2))
    inode = mapped_inode(mapped_address(first[0]), name)
    first[0][0] = 0
    del first
    third = map_deduplicated(name, CONTENTS)
    assert second == third == CONTENTS
    assert mapped_inode(mapped_address(third[0]), name) == inode is not None
    del second, third
    assert name not in Path("/proc/net/unix").read_text(errors="replace") + Path("/proc/self/maps").read_text()


def test_other_bytes_under_same_name_are_refused(name: str) -> None:
    first = map_deduplicated(name, CONTENTS)
    with pytest.raises(HostError, match="other values"):
        map_deduplicated(name, [CONTENTS[0], memoryview(b"b" * 99_999 + b"c")])
    assert first == CONTENTS


def test_wait_for_stuck_process_ends(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplicated_memory, "_LOCK_TIMEOUT_S", 0.0)
    with socket.socket(socket.AF_UNIX) as lock:
        lock.bind(f"\0paceline-{name}")
        with pytest.raises(HostError, match="has not shared"):
            map_deduplicated(name, CONTENTS)
