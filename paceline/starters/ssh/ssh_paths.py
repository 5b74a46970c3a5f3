"""Finds the Python with which each host runs its agent: its own, or else a copy of this machine's."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from paceline.errors import ConfigError, HostError
from paceline.starters.shell_quoting import quote_command_for_any_shell
from paceline.starters.ssh import host_report, ssh_hosts
from paceline.starters.ssh.file_sync import FileSyncer
from paceline.starters.ssh.file_sync_manifest import (
    scan_python_environment,
)
from paceline.starters.ssh.file_sync_progress import FileSyncProgress
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, HostReport
from paceline.system.spawn import IMPORT_ROOT

# Dependencies whose wheels may need a newer glibc than Python itself does.
_COMPILED_DEPENDENCIES = ("torch", "numpy", "cryptography.x509")
_REPORT_TIMEOUT_S = 60.0  # time limit for a host's report


@dataclass(frozen=True)
class HostPython:
    report: HostReport
    command: Sequence[str] = (sys.executable,)


@dataclass(frozen=True)
class HostRequirements:
    """``packages``: those that the script imports. ``launcher_address``, ``launcher_port``: where a host must be able
    to connect to this machine. ``is_withheld(path)``: True for a file that a host must not get."""

    packages: Sequence[str]
    launcher_address: str = ""
    launcher_port: int = 0
    is_withheld: Callable[[str], bool] = lambda path: False

    @property
    def host_report_call_args(self) -> tuple[str, str, int, list[str]]:
        return IMPORT_ROOT, self.launcher_address, self.launcher_port, list(self.packages)


def probe_and_sync_hosts(
    hosts: Sequence[str], requirements: HostRequirements, log: Callable[[str], None]
) -> dict[str, HostPython]:
    """Checks each host's software, and copies this Python to those that need it. Raises ConfigError, HostError."""
    local_report = msgspec.convert(host_report.report(IMPORT_ROOT, "127.0.0.1", 0, []), HostReport)
    pythons = dict[str, HostPython]()
    with ThreadPoolExecutor(max(len(hosts), 1)) as threads, FileSyncProgress(log) as progress:
        reports = list(threads.map(lambda host: fetch_host_report(host, [sys.executable], requirements), hosts))
        for host, report in zip(hosts, reports, strict=True):
            if report is None or not ssh_hosts.has_same_paceline_and_torch(local_report, report):
                continue
            if report.missing_packages and report.machine == local_report.machine:
                log(f"{host} lacks {', '.join(report.missing_packages)}, so it uses a copy of this machine's Python")
            else:
                pythons[host] = HostPython(report)
        if lacking := [host for host in hosts if host not in pythons]:
            environment = scan_python_environment()  # with PYTHONPATH, it has the project's modules
            files = [file for file in environment.files if not requirements.is_withheld(file.local_path)]
            syncer = FileSyncer(replace(environment, files=files), progress)
            try:
                copies = list(threads.map(lambda host: _copy_python(host, syncer, requirements), lacking))
            except BaseException:
                syncer.stop()
                raise
            pythons |= zip(lacking, copies, strict=True)
    return {host: pythons[host] for host in hosts}


def _copy_python(host: str, syncer: FileSyncer, requirements: HostRequirements) -> HostPython:
    copy = syncer.sync_host(host)
    python = syncer.remote_python_command(copy)
    if (report := fetch_host_report(host, python, requirements)) is None:
        what = f"{host} cannot run a copy of this machine's Python"
        raise ConfigError(what, fix=f"ssh {host} {copy.python} --version")
    if ssh_hosts.has_older_libc(copy.libc):  # only then, since the check takes seconds
        _check_imports_on_host(host, python, requirements.packages)
    return HostPython(report, python)


def _check_imports_on_host(host: str, python: Sequence[str], packages: Sequence[str]) -> None:
    """Checks that a host can import paceline's dependencies and ``packages``. Raises ConfigError, HostError."""
    program = f"import {', '.join([*_COMPILED_DEPENDENCIES, *packages])}\n"
    process = run_over_ssh(host, quote_command_for_any_shell(*python, "-P", "-"), program.encode())
    if process.returncode:
        explain = (
            ssh_hosts.ssh_connection_error
            if process.returncode == ssh_hosts.SSH_ERROR_EXIT_CODE
            else ssh_hosts.import_failure_error
        )
        raise explain(host, process.stderr.decode(errors="replace"))


def fetch_host_report(host: str, python: Sequence[str], requirements: HostRequirements) -> HostReport | None:
    """Gets a host's ``HostReport`` over SSH; None if the host cannot run ``python``. Raises ConfigError, HostError."""
    # Login scripts may print before the report, in any encoding, and without a line end.
    print_report = f"import json\nprint('\\n' + json.dumps(report{requirements.host_report_call_args!r}))\n"
    program = f"{Path(host_report.__file__).read_text(encoding='utf-8')}\n{print_report}"
    process = run_over_ssh(host, quote_command_for_any_shell(*python, "-P", "-"), program.encode())
    with suppress(IndexError, msgspec.DecodeError):
        return msgspec.json.decode(process.stdout.splitlines()[-1], type=HostReport)
    if process.returncode == ssh_hosts.SSH_ERROR_EXIT_CODE:
        raise ssh_hosts.ssh_connection_error(host, process.stderr.decode(errors="replace"))
    return None


def run_over_ssh(host: str, command: str, stdin_data: bytes) -> subprocess.CompletedProcess[bytes]:
    """Runs a command on a host, with ``stdin_data`` as its input. Raises ConfigError, HostError."""
    start_s = time.monotonic()
    variables = os.environ | ssh_hosts.NO_PASSWORD_PROMPT_ENV
    try:
        while True:
            remaining_s = start_s + _REPORT_TIMEOUT_S - time.monotonic()
            ssh = [*SSH_COMMAND, host, command]
            process = subprocess.run(ssh, input=stdin_data, capture_output=True, timeout=remaining_s, env=variables)
            is_overloaded = ssh_hosts.is_ssh_server_overloaded(
                process.returncode, process.stderr.decode(errors="replace")
            )
            if not is_overloaded or time.monotonic() > start_s + ssh_hosts.OVERLOAD_RETRY_TIMEOUT_S:
                return process
            time.sleep(ssh_hosts.RETRY_INTERVAL_S)
    except FileNotFoundError:
        raise ssh_hosts.ssh_not_installed_error() from None
    except subprocess.TimeoutExpired:
        raise HostError(f"{host} has not answered within {_REPORT_TIMEOUT_S:g} s", fix=f"ssh {host}") from None
