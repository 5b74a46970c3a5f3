"""Copies this machine's Python, packages and script to hosts that lack them. The receiving side is
``file_sync_receiver.py``.

A host keeps its copy between runs. It fetches only the files and listings that have changed. The workers fetch
the script's data (``hosts/files/``).
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from paceline.core.launcher.run_files import replace_file_atomically
from paceline.core.process.machine_directories import copy_name
from paceline.errors import HostError
from paceline.network.files import file_fetching, file_protocol, pipe_channel, range_reader
from paceline.network.files.file_protocol import FileEntry, FileTransferError, encode_listing
from paceline.network.files.file_server import FileServer
from paceline.network.files.pipe_channel import PipeChannel
from paceline.starters.ssh import file_sync_receiver
from paceline.starters.ssh.file_sync_manifest import (
    FileManifest,
    ManifestFile,
    PythonEnvironment,
    relative_path_in_remote_copy,
)
from paceline.starters.ssh.file_sync_progress import FileSyncProgress
from paceline.starters.ssh.remote_program import build_remote_program
from paceline.starters.ssh.ssh_hosts import SSH_COMMAND, check_cpu_and_glibc_compatible, copy_failure_error


class FileSyncReport(msgspec.Struct, frozen=True):
    """A host's report on its copy of this machine's files.

    ``root`` and ``python`` are paths on the host. All other paths are those of this machine, without the leading "/".
    """

    root: str  # the directory on the host that stands for this machine's "/"
    python: str
    machine: str  # the host's processor architecture, such as x86_64
    libc: str  # the version of the host's C library
    linked: list[str]  # data paths that the host already has, at the same path as this machine

    def remote_path(self, path: str) -> str:
        """Returns where a file or directory of this machine is on the host."""
        return (
            path
            if relative_path_in_remote_copy(path) in self.linked
            else f"{self.root}/{relative_path_in_remote_copy(path)}"
        )


class ProjectFilesToSync:
    """The script and its modules, which are copied. ``data``: the paths that the script names; the copy links to those
    that a host has, except the ``included`` ones."""

    def __init__(self, files: Sequence[str], data: Sequence[str], included: Sequence[str] = ()) -> None:
        self.working_directory = os.getcwd()
        self.data_paths = [
            path
            for path in map(os.path.abspath, data)
            if not _contains_any_path(path, [self.working_directory, *files])
        ]
        self._included_paths = included
        self._source_files = [os.path.abspath(file) for file in files]

    def build_sync_request(self, environment: PythonEnvironment | None, server: FileServer) -> dict[str, object]:
        """Offers all files and their listings on ``server``, and returns the request for ``file_sync_receiver.py``."""
        project = FileManifest()
        for path in self._source_files:
            project.add(path)
        groups = {_short_hash(self.working_directory, *self._source_files[:1]): list(project)}
        if environment is not None:
            groups[_short_hash(sys.prefix)] = list(environment.files)
        return {
            "from": copy_name(),
            "listings": [_offer_with_listing(server, name, files) for name, files in groups.items()],
            "data": [relative_path_in_remote_copy(path) for path in self.data_paths],
            "included": [relative_path_in_remote_copy(path) for path in self._included_paths],
            "folders": sorted(
                {
                    relative_path_in_remote_copy(directory)
                    for directory in (self.working_directory, *map(os.path.dirname, self._source_files))
                }
            ),
            "python": environment.interpreter_path if environment else "",
            "packages": environment.package_directories if environment else [],
            "libraries": environment.libpython_directory if environment else "",
            "version": os.path.basename(sysconfig.get_path("stdlib")),
        }


def _offer_with_listing(server: FileServer, name: str, files: Iterable[ManifestFile]) -> FileEntry:
    entries = []
    for file in files:
        with suppress(FileNotFoundError, PermissionError):  # the script cannot read it on this machine either
            entries.append(server.offer(file.remote_path, file.local_path))
    return server.offer_bytes(name, encode_listing(sorted(entries)))


def _hash_cache_path() -> Path:
    """Returns the file that keeps the hashes of this Python's files between runs. Raises OSError."""
    return Path(file_sync_receiver.create_private_cache(), f".hashes-{_short_hash(copy_name(), sys.prefix)}.json")


def _contains_any_path(directory: str, paths: Iterable[str]) -> bool:
    return any(Path(path).is_relative_to(directory) for path in paths)


def _short_hash(*texts: str) -> str:
    return hashlib.sha256(json.dumps(texts).encode()).hexdigest()[:16]


class FileSyncer:
    """Copies the script and Python to other hosts over SSH; one thread per host may call ``sync_host``.

    ``environment``: the Python installation to copy; None if the hosts already have the same one.
    """

    def __init__(
        self, project: ProjectFilesToSync, environment: PythonEnvironment | None, progress: FileSyncProgress
    ) -> None:
        known_hashes = dict[str, str]()
        if environment is not None:
            with suppress(OSError, ValueError, msgspec.DecodeError):
                known_hashes = msgspec.json.decode(_hash_cache_path().read_bytes(), type=dict[str, str])
        self._server = FileServer(known_hashes)
        self._sync_request = project.build_sync_request(environment, self._server)
        if environment is not None and self._server.hash_by_version != known_hashes:
            with suppress(OSError):
                replace_file_atomically(_hash_cache_path(), [msgspec.json.encode(self._server.hash_by_version)])
        self._python_environment = environment
        self._progress_display = progress
        self._ssh_processes: list[subprocess.Popen[bytes]] = []

    def stop(self) -> None:
        for process in self._ssh_processes:
            process.kill()

    def remote_python_command(self, report: FileSyncReport) -> list[str]:
        """Returns the command that starts the copied Python."""
        libraries = self._python_environment.libpython_directory if self._python_environment is not None else ""
        return [*(["env", f"LD_LIBRARY_PATH={report.root}/{libraries}"] if libraries else []), report.python]

    def sync_host(self, host: str) -> FileSyncReport:
        """Updates the copy on ``host``. Raises HostError, ConfigError."""
        command, program = build_remote_program(
            file_protocol, range_reader, file_fetching, pipe_channel, file_sync_receiver
        )
        with (
            tempfile.TemporaryFile() as stderr_file,
            subprocess.Popen(
                [*SSH_COMMAND, host, command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr_file
            ) as ssh,
        ):
            self._ssh_processes.append(ssh)
            assert ssh.stdin is not None
            assert ssh.stdout is not None
            try:
                with suppress(BrokenPipeError):  # ssh has ended, and its output has the reason
                    ssh.stdin.write(program)
                report = self._serve_host(host, PipeChannel(ssh.stdout, ssh.stdin))
            except EOFError:
                code = ssh.wait()
                stderr_file.seek(0)
                raise copy_failure_error(host, code, stderr_file.read().decode(errors="replace")) from None
            except (ValueError, msgspec.ValidationError, FileTransferError):
                raise HostError(f"{host} has sent an invalid answer", fix=f"ssh {host} python3 --version") from None
            finally:
                ssh.kill()
                with suppress(BrokenPipeError):
                    ssh.stdin.close()
        return report

    def _serve_host(self, host: str, channel: PipeChannel) -> FileSyncReport:
        with suppress(BrokenPipeError):
            channel.send(json.dumps(self._sync_request).encode())
        channel.wait_for_greeting()
        report = msgspec.convert(self._serve_until_report(host, channel), FileSyncReport)
        if self._python_environment is not None:
            check_cpu_and_glibc_compatible(
                host, report.machine, report.libc, self._python_environment.min_glibc_version
            )
        while "progress" in (fields := self._serve_until_report(host, channel)):
            self._progress_display.update(host, *msgspec.convert(fields["progress"], tuple[int, int]))
        return report

    def _serve_until_report(self, host: str, channel: PipeChannel) -> dict[str, object]:
        """Answers the host's requests, and returns its next report. Raises HostError if that is an error."""
        while not (frame := channel.receive()).startswith(b"{"):
            with suppress(BrokenPipeError):
                channel.send(self._server.answer(frame))
        fields: dict[str, object] = json.loads(frame)
        if "error" in fields:
            with suppress(OSError):  # a file may have changed, and kept its size and time
                _hash_cache_path().unlink()
            raise HostError(
                f"{host} cannot store a copy of Python and the script",
                why=str(fields["error"]),
                fix=f"check its free space (ssh {host} df -h .cache), and run the command again: it continues the copy",
            )
        return fields
