"""Fails a test whose run warns that its replicas differ, unless the test expects that."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paceline.protocol.replica_comparison import MESSAGE_START

_collectors: list[list[str]] = []


@contextmanager
def expected() -> Iterator[list[str]]:
    """Collects the warnings' first lines instead of failing. The marker ``replicas_may_differ`` does so for a test."""
    _collectors.append([])
    try:
        yield _collectors[-1]
    finally:
        _collectors.pop()


def fail_if_unexpected(output: str) -> None:
    found = re.findall(f"{MESSAGE_START}: .*", output)
    if _collectors:
        _collectors[-1] += found
    else:
        assert not found, "\n".join(found)


def check_run_directories(directory: Path) -> None:
    """Checks the events of all runs below ``directory``, whoever has started them and wherever their output went."""
    for parent, _, names in os.walk(directory):
        if "events.jsonl" in names and (path := Path(parent, "events.jsonl")).is_file():
            with suppress(OSError):
                fail_if_unexpected(path.read_text(errors="replace"))
