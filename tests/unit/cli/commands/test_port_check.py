"""Claims about the test of the machines' ports, with an ``ssh`` that runs its command on this machine."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from paceline.cli.commands.port_check import find_closed_ports
from paceline.errors import HostError


def install_ssh(directory: Path, monkeypatch: pytest.MonkeyPatch, first: str) -> None:
    """``first``: a line of shell that runs before the command."""
    (directory / "ssh").write_text(f'#!/bin/sh\n{first}\nfor last; do :; done\nexec sh -c "$last"\n')
    (directory / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        return int(sock.getsockname()[1])


def test_hosts_on_one_machine_pass_and_free_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_ssh(tmp_path, monkeypatch, "printf 'Welcome \\377'")
    port = free_port()
    assert find_closed_ports(["node7", "node8"], "127.0.0.1", port) == []
    socket.create_server(("127.0.0.1", port)).close()


def test_host_without_python3_uses_same_python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_ssh(tmp_path, monkeypatch, 'case "$*" in *" python3 "*) exit 127;; esac')
    assert find_closed_ports(["node7"], "127.0.0.1", 0) == []


@pytest.mark.parametrize(
    ("first", "says"),
    [("echo Permission denied >&2; exit 255", "no SSH connection to node7"), ("exit 127", "node7 has no Python")],
)
def test_failed_probe_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, says: str) -> None:
    install_ssh(tmp_path, monkeypatch, first)
    with pytest.raises(HostError, match=says):
        find_closed_ports(["node7"], "127.0.0.1", 0)


@pytest.mark.long
def test_port_in_use_names_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_ssh(tmp_path, monkeypatch, "")
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(HostError, match="is in use on node7"):
        find_closed_ports(["node7"], "127.0.0.1", other.getsockname()[1])
