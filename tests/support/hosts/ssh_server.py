"""An SSH server on a host of ``namespaces.py``, with keys and settings of its own; this machine's are not touched."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tests.support.hosts.host_systems import HostSystem
from tests.support.hosts.namespaces import Host

SERVER = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin")

REMOTE_USER = "friend"  # a user whom only the second host has
REMOTE_USER_ID = 4242
AS_REMOTE_USER = ("setpriv", f"--reuid={REMOTE_USER_ID}", f"--regid={REMOTE_USER_ID}", "--clear-groups")


@contextmanager
def remote_user_home() -> Iterator[Path]:
    """Yields a home that belongs to the second host's own user, who cannot read the files of this one."""
    with tempfile.TemporaryDirectory(prefix="home of a friend, ") as name:
        os.chown(name, REMOTE_USER_ID, REMOTE_USER_ID)
        yield Path(name)


def write_passwd(path: Path, home: Path) -> None:
    """Writes this machine's list of users, and REMOTE_USER."""
    line = f"{REMOTE_USER}:*:{REMOTE_USER_ID}:{REMOTE_USER_ID}::{home}:/bin/sh\n"
    path.write_text(Path("/etc/passwd").read_text() + line)


def ssh_server(
    host: Host, directory: Path, private_directory: Path, home: Path | None = None, settings: str = ""
) -> AbstractContextManager[str]:
    """Like ``serve_ssh``, for a host without the project. ``private_directory``: a folder that is empty on ``host``.
    ``home``: the home of REMOTE_USER, who then is the only one to log in; root's home is ``directory``."""
    if home is not None:
        write_passwd(directory / "passwd", home)
    system = HostSystem("host1", directory, home or directory, private_directory, passwd=home and directory / "passwd")
    system.create_files()
    return serve_ssh(host, directory, system, settings)


@contextmanager
def serve_ssh(
    host: Host, directory: Path, system: HostSystem, settings: str = "", accepted: Collection[str] = ()
) -> Iterator[str]:
    """Yields a PATH whose ``ssh`` has a key for ``host``, and knows only the host keys in ``directory/known_hosts``,
    which is empty at first. ``settings``: lines of sshd_config. ``accepted``: the variables that a client may send."""
    assert SERVER is not None
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name], check=True)
    (directory / "known_hosts").touch()
    keys = shutil.copy(directory / "user.pub", system.home / "keys")
    variables = " ".join(f'"{name}={value}"' for name, value in system.variables(accepted).items())
    settings += "".join(f"\nAcceptEnv {name}" for name in accepted)
    (directory / "sshd_config").write_text(f"""\
ListenAddress 0.0.0.0
HostKey {directory}/host
AuthorizedKeysFile "{keys}"
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
ClientAliveInterval 5
SetEnv {variables}
{settings}
""")
    (directory / "ssh_config").write_text(f"""\
IdentityFile {directory}/user
IdentitiesOnly yes
IdentityAgent none
UserKnownHostsFile {directory}/known_hosts
GlobalKnownHostsFile none
""")
    (directory / "bin").mkdir()
    client = directory / "bin" / "ssh"
    client.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n')
    client.chmod(0o755)
    command = [*host.exec_prefix, *system.command_prefix(), SERVER, "-D", "-e", "-f", str(directory / "sshd_config")]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        assert server.stderr is not None
        try:
            output = ""
            while "Server listening" not in output:
                line = server.stderr.readline()
                assert line, output
                output += line
            yield f"{directory}/bin:{os.environ['PATH']}"
        finally:
            server.terminate()


def trust(host: Host, directory: Path) -> None:
    """Does what a user does who has compared the host's key."""
    key = (directory / "host.pub").read_text()
    (directory / "known_hosts").write_text(f"{host.address} {key}")


def processes_on(host: Host) -> list[str]:
    """Returns the command lines of all processes on a host."""
    pids = subprocess.run(["ip", "netns", "pids", host.namespace], check=True, capture_output=True, text=True).stdout
    command_lines = []
    for pid in pids.split():
        try:
            command_lines.append(Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode())
        except OSError:
            continue
    return command_lines
