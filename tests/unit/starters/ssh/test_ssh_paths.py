"""Claims about what hosts report. A small program takes the place of ssh, and runs each command on this machine."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import pytest

from paceline.starters.ssh.ssh_paths import HostRequirements, fetch_host_report

_SSH = """#!/bin/sh
printf 'Gr\\374\\337e vom Cluster'
for last; do :; done
exec sh -c "$last"
"""


@pytest.fixture(autouse=True)
def host_with_banner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host whose login script greets in Latin-1, and without a line end."""
    (tmp_path / "ssh").write_text(_SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def test_login_script_output_before_report_is_ignored() -> None:
    with socket.create_server(("127.0.0.1", 0)) as endpoint:
        report = fetch_host_report(
            "node7", [sys.executable], HostRequirements([], "127.0.0.1", endpoint.getsockname()[1])
        )
    assert report is not None
    assert report.can_reach_launcher


def test_host_without_python_has_no_report() -> None:
    assert fetch_host_report("node7", ["/no/such/python"], HostRequirements([], "127.0.0.1", 1)) is None
