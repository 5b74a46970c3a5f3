"""Finds out where the workers of each host can run: at this machine's paths, or else in a copy of its files."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from paceline.errors import ConfigError, HostError, warning
from paceline.starters.shell_quoting import in_any_shell
from paceline.starters.ssh import host_report, ssh_hosts
from paceline.starters.ssh.file_sync import Copied, Copies, Project
from paceline.starters.ssh.file_sync_manifest import DATA_BYTES, environment, imported_packages
from paceline.starters.ssh.file_sync_progress import CopyProgress
from paceline.starters.ssh.ssh_hosts import SSH, HostReport
from paceline.system.spawn import IMPORT_ROOT

_COMPILED = ("torch", "numpy", "cryptography.x509")  # dependencies whose wheels may need a newer glibc than Python
_REPORTS_S = 60.0  # time limit for a host's report
_AGAIN_S = 2.0  # pause before a host is tried again
_CROWDED_S = 20.0  # how long to retry if an SSH server refuses because too many clients are logging in
# BatchMode does not apply to jump hosts. These variables make their password prompts fail instead of waiting.
_UNASKED = {"SSH_ASKPASS": "false", "SSH_ASKPASS_REQUIRE": "force"}


@dataclass(frozen=True)
class HostPlace:
    """The Python and the paths that a host's workers use.

    ``copied``: the host's copy of this machine's files; None if the host has the script at the same path.
    """

    report: HostReport
    python: Sequence[str] = (sys.executable,)  # the command that starts Python on the host
    copied: Copied | None = None

    def path(self, path: str) -> str:
        """Returns where a file or folder of this machine is on the host."""
        return self.copied.path(path) if self.copied is not None and os.path.isabs(path) else path

    def argument(self, word: str) -> str:
        """Returns an argument of the script for this host: ``--data=/here/data`` -> ``--data=/copy/here/data``."""
        name, equals, value = word.rpartition("=")
        return name + equals + (self.path(value) if os.path.exists(value) else value)


@dataclass(frozen=True)
class Needs:
    """What each host is checked for.

    ``files``: the script and its modules. ``data``: other files and folders that the script may read. ``address``,
    ``port``: where the host must be able to connect to this machine.
    """

    files: Sequence[str]
    data: Sequence[str]
    address: str
    port: int

    @property
    def told(self) -> tuple[str, list[str], list[str], str, int]:
        return IMPORT_ROOT, list(self.files), [os.getcwd(), *self.data], self.address, self.port


def find_places(
    hosts: Sequence[str], needs: Needs, here: HostReport, say: Callable[[str], None]
) -> dict[str, HostPlace]:
    """Asks each host what it has, and copies to it what it lacks. Raises ConfigError, HostError."""
    directory, places, warnings = os.getcwd(), dict[str, HostPlace](), list[str]()
    with ThreadPoolExecutor(max(len(hosts), 1)) as threads, CopyProgress(say) as progress:
        reports = dict(zip(hosts, threads.map(lambda host: ask(host, [sys.executable], needs), hosts), strict=True))
        # Hosts that need files copied. Key True: Python, packages and the script. Key False: only the script.
        lacking = dict[bool, list[str]]({True: [], False: []})
        for host, there in reports.items():
            if there is None or not ssh_hosts.has_packages(here, there):
                lacking[True].append(host)
            elif not ssh_hosts.has_script(here, there, directory):
                lacking[False].append(host)
            else:
                places[host] = HostPlace(there)
                if absent := [path for path in there.missing if path != directory]:
                    say(_told_absent(host, absent))
        for without_packages, some in lacking.items():
            if not some:
                continue
            copies = Copies(Project(needs.files, needs.data), environment() if without_packages else None, progress)
            try:
                copied = dict(zip(some, threads.map(copies.copy, some), strict=True))
            except BaseException:
                copies.stop()
                raise
            for host, copy in copied.items():
                there = ask(host, copies.python(copy), needs) if without_packages else reports[host]
                if there is None:
                    what = f"{host} cannot run a copy of this machine's Python"
                    raise ConfigError(what, fix=f"ssh {host} {copy.python} --version")
                if without_packages and ssh_hosts.has_older_libc(copy.libc):  # only then, as it takes seconds
                    _check_imports(host, copies.python(copy), needs.files)
                is_same = without_packages and ssh_hosts.has_script(here, there, directory)
                python = copies.python(copy) if without_packages else [sys.executable]
                places[host] = HostPlace(there, python, None if is_same else copy)
                if copy.absent and not is_same:
                    warnings.append(_told_absent(host, ["/" + path for path in copy.absent], copy.root))
    for line in warnings:
        say(line)
    return places


def _check_imports(host: str, python: Sequence[str], files: Sequence[str]) -> None:
    """Imports the packages of paceline and of the script's ``files`` on a host. Raises ConfigError, HostError."""
    program = f"import {', '.join([*_COMPILED, *imported_packages(files)])}\n"
    done = _run(host, in_any_shell(*python, "-P", "-"), program.encode())
    if done.returncode:
        explain = ssh_hosts.refusal if done.returncode == ssh_hosts.FAILED else ssh_hosts.cannot_import
        raise explain(host, done.stderr.decode(errors="replace"))


def _told_absent(host: str, paths: Sequence[str], root: str = "/") -> str:
    """Returns a warning that a host lacks these data paths. ``root``: the folder on the host to copy them into."""
    why = f"files and folders of more than {DATA_BYTES / 1e6:.0f} MB are not copied" if root != "/" else ""
    return warning(f"{host} has no {', '.join(paths)}", why=why, fix=ssh_hosts.copy_command(host, *paths, root=root))


def ask(host: str, python: Sequence[str], needs: Needs) -> HostReport | None:
    """Asks a host over SSH what it has. Returns None if it cannot run ``python``. Raises ConfigError, HostError."""
    # Login scripts may print before the report, in any encoding, and without a line end.
    told = f"import json\nprint('\\n' + json.dumps(report{needs.told!r}))\n"
    program = f"{Path(host_report.__file__).read_text()}\n{told}"
    done = _run(host, in_any_shell(*python, "-P", "-"), program.encode())
    with suppress(IndexError, msgspec.DecodeError):
        return msgspec.json.decode(done.stdout.splitlines()[-1], type=HostReport)
    if done.returncode == ssh_hosts.FAILED:
        raise ssh_hosts.refusal(host, done.stderr.decode(errors="replace"))
    return None


def _run(host: str, command: str, told: bytes) -> subprocess.CompletedProcess[bytes]:
    """Runs a command on a host, with ``told`` as its input. Raises ConfigError, HostError."""
    began_s, variables = time.monotonic(), os.environ | _UNASKED
    try:
        while True:
            left_s = began_s + _REPORTS_S - time.monotonic()
            ssh = [*SSH, host, command]
            done = subprocess.run(ssh, input=told, capture_output=True, timeout=left_s, env=variables)
            is_crowded = ssh_hosts.is_turned_away(done.returncode, done.stderr.decode(errors="replace"))
            if not is_crowded or time.monotonic() > began_s + _CROWDED_S:
                return done
            time.sleep(_AGAIN_S)
    except FileNotFoundError:
        raise ConfigError("the command ssh is not installed", fix="sudo apt install openssh-client") from None
    except subprocess.TimeoutExpired:
        raise HostError(f"{host} has not answered within {_REPORTS_S:g} s", fix=f"ssh {host}") from None
