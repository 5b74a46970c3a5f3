"""The log returns what was appended, and refuses what does not fit."""

import pytest

from paceline.core.memory.secret_log import SecretLog
from paceline.errors import ConfigError


def test_full_log_refuses_entry_and_keeps_others() -> None:
    log = SecretLog(memoryview(bytearray(56)).cast("Q"))
    entries = [b"\xff" * 9, b"", b"12345678"]
    for entry in entries:
        log.append(entry)
    with pytest.raises(ConfigError, match="exceed"):
        log.append(b"")
    assert [*map(log.read, range(len(log)))] == entries
