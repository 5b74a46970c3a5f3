"""Claims about what hosts report. A small program takes the place of ssh, and runs each command on this machine."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest

from paceline.starters.ssh.ssh_paths import Needs, ask

_SSH = """#!/bin/sh
printf 'Gr\\374\\337e vom Cluster'
for last; do :; done
exec sh -c "$last"
"""


@pytest.fixture(autouse=True)
def handshake_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host whose login script greets in Latin-1, and without a line end."""
    (tmp_path / "ssh").write_text(_SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def test_login_scripts_may_print_anything_before_a_report() -> None:
    with socket.create_server(("127.0.0.1", 0)) as endpoint:
        report = ask("node7", [sys.executable], Needs([], [], "127.0.0.1", endpoint.getsockname()[1]))
    assert report is not None
    assert report.is_reached


def test_a_host_without_this_python_has_no_report() -> None:
    assert ask("node7", ["/no/such/python"], Needs([], [], "127.0.0.1", 1)) is None
