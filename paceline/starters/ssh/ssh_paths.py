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

from paceline.errors import ConfigError, HostError
from paceline.starters.shell_quoting import quote_command_for_any_shell
from paceline.starters.ssh import host_report, ssh_hosts
from paceline.starters.ssh.file_sync import FileSyncer, FileSyncReport, ProjectFilesToSync
from paceline.starters.ssh.file_sync_manifest import (
    imported_third_party_packages,
    scan_python_environment,
)
from paceline.starters.ssh.file_sync_progress import FileSyncProgress
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, HostReport
from paceline.system.spawn import IMPORT_ROOT

# Dependencies whose wheels may need a newer glibc than Python itself does.
_COMPILED_DEPENDENCIES = ("torch", "numpy", "cryptography.x509")
_REPORT_TIMEOUT_S = 60.0  # time limit for a host's report


@dataclass(frozen=True)
class HostPythonAndPaths:
    """The Python and the paths that a host's workers use.

    ``sync_report``: describes the host's copy of this machine's files; None if the host has the script at the same
    path.
    """

    report: HostReport
    python_command: Sequence[str] = (sys.executable,)  # the command that starts Python on the host
    sync_report: FileSyncReport | None = None

    @property
    def paceline_command(self) -> list[str]:
        """The command ``paceline`` on the host. In a copied environment, it is next to ``python``."""
        if list(self.python_command) == [sys.executable]:
            return [sys.executable, "-P", "-m", "paceline"]
        return [os.path.join(os.path.dirname(self.python_command[-1]), "paceline")]

    def remote_path(self, path: str) -> str:
        """Returns where a file or directory of this machine is on the host."""
        return self.sync_report.remote_path(path) if self.sync_report is not None and os.path.isabs(path) else path

    def translate_path_in_argument(self, word: str) -> str:
        """Returns an argument of the script for this host: ``--data=/here/data`` -> ``--data=/copy/here/data``."""
        name, equals, value = word.rpartition("=")
        return name + equals + (self.remote_path(value) if os.path.exists(value) else value)


@dataclass(frozen=True)
class HostRequirements:
    """What each host is checked for.

    ``source_files``: the script and its modules. ``data_paths``: other files and directories that the script may read.
    ``launcher_address``, ``launcher_port``: where the host must be able to connect to this machine.
    """

    source_files: Sequence[str]
    data_paths: Sequence[str]
    launcher_address: str
    launcher_port: int
    included_paths: Sequence[str] = ()  # those of --include-files

    @property
    def host_report_call_args(self) -> tuple[str, list[str], list[str], str, int, list[str]]:
        return (
            IMPORT_ROOT,
            list(self.source_files),
            [os.getcwd(), *self.included_paths],
            self.launcher_address,
            self.launcher_port,
            imported_third_party_packages(self.source_files),
        )


def probe_and_sync_hosts(
    hosts: Sequence[str], requirements: HostRequirements, local_report: HostReport, log: Callable[[str], None]
) -> dict[str, HostPythonAndPaths]:
    """Checks each host's software and files, and copies the missing ones to it. Raises ConfigError, HostError."""
    directory = os.getcwd()
    setups = dict[str, HostPythonAndPaths]()
    with ThreadPoolExecutor(max(len(hosts), 1)) as threads, FileSyncProgress(log) as progress:
        reports = dict(
            zip(
                hosts,
                threads.map(lambda host: fetch_host_report(host, [sys.executable], requirements), hosts),
                strict=True,
            )
        )
        # Hosts that need files copied. Key True: Python, packages and the script. Key False: only the script.
        hosts_to_sync = dict[bool, list[str]]({True: [], False: []})
        for host, report in reports.items():
            if report is None or not ssh_hosts.has_same_paceline_and_torch(local_report, report):
                hosts_to_sync[True].append(host)
            elif report.missing_packages and report.machine == local_report.machine:
                log(f"{host} lacks {', '.join(report.missing_packages)}, so it uses a copy of this machine's Python")
                hosts_to_sync[True].append(host)
            elif not ssh_hosts.has_same_script(local_report, report, directory):
                hosts_to_sync[False].append(host)
            else:
                setups[host] = HostPythonAndPaths(report)
        for without_packages, host_group in hosts_to_sync.items():
            if not host_group:
                continue
            syncer = FileSyncer(
                ProjectFilesToSync(requirements.source_files, requirements.data_paths, requirements.included_paths),
                scan_python_environment() if without_packages else None,
                progress,
            )
            try:
                sync_reports = dict(zip(host_group, threads.map(syncer.sync_host, host_group), strict=True))
            except BaseException:
                syncer.stop()
                raise
            for host, sync_report in sync_reports.items():
                report = (
                    fetch_host_report(host, syncer.remote_python_command(sync_report), requirements)
                    if without_packages
                    else reports[host]
                )
                if report is None:
                    what = f"{host} cannot run a copy of this machine's Python"
                    raise ConfigError(what, fix=f"ssh {host} {sync_report.python} --version")
                # The import check takes seconds, so run it only if the host's glibc is older than this machine's.
                if without_packages and ssh_hosts.has_older_libc(sync_report.libc):
                    _check_imports_on_host(host, syncer.remote_python_command(sync_report), requirements.source_files)
                is_same = without_packages and ssh_hosts.has_same_script(local_report, report, directory)
                python = syncer.remote_python_command(sync_report) if without_packages else [sys.executable]
                setups[host] = HostPythonAndPaths(report, python, None if is_same else sync_report)
    return setups


def _check_imports_on_host(host: str, python: Sequence[str], files: Sequence[str]) -> None:
    """Checks that a host can import the packages that paceline and the script's ``files`` need. Raises ConfigError,
    HostError."""
    program = f"import {', '.join([*_COMPILED_DEPENDENCIES, *imported_third_party_packages(files)])}\n"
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
    program = f"{Path(host_report.__file__).read_text()}\n{print_report}"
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
