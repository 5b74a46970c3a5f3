"""Claims about what torch's store prints."""

import os

import pytest

from paceline.extensions.ddp.torch_groups.group_store import divert_hostname_warning

WARNING = "[W102 21:48:45.1 socket.cpp:207] [c10d] The hostname of the client socket cannot be retrieved. err=-3"


def test_only_hostname_warning_leaves_stderr(capfd: pytest.CaptureFixture[str]) -> None:
    logged = []
    with divert_hostname_warning(logged.append):
        os.write(2, f"before\n{WARNING}\nafter\n".encode())
    os.write(2, b"later\n")
    assert (logged, capfd.readouterr().err) == ([WARNING], "before\nafter\nlater\n")
