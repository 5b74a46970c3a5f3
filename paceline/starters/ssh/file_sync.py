"""Copies this machine's Python, packages, script and small data to hosts that lack them. ``file_sync_receiver.py`` runs
there.

A host keeps its copy. Files that have the same size and time there are not sent again.
"""

from __future__ import annotations

import getpass
import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from paceline.errors import HostError
from paceline.starters.ssh import file_sync_receiver
from paceline.starters.ssh.file_sync_manifest import CopiedFile, CopiedFiles, Environment, in_copy, small
from paceline.starters.ssh.file_sync_progress import CopyProgress
from paceline.starters.ssh.ssh_hosts import SSH, check_machine, refusal_to_copy

_PIECE_BYTES = 1 << 20
_MEAN_OF = 16
_AHEAD = 4  # how many chunks are read and compressed while an earlier one is sent
_SPARE_BYTES = 200_000_000  # disk space that must stay free on a host after the copy


class Copied(msgspec.Struct, frozen=True):
    """A host's report on its copy of this machine's files.

    ``root`` and ``python`` are paths on the host. All other paths are those of this machine, without the leading "/".
    """

    root: str  # the folder on the host that stands for this machine's "/"
    python: str
    machine: str  # the host's processor architecture, such as x86_64
    libc: str  # the version of the host's C library
    free_bytes: int
    wanted: list[str]  # files that the host lacked before the copy
    linked: list[str]  # data paths that the host already has, at the same path as this machine
    absent: list[str] = []  # data paths that the host still lacks after the copy

    def path(self, path: str) -> str:
        """Returns where a file or folder of this machine is on the host."""
        return path if in_copy(path) in self.linked else f"{self.root}/{in_copy(path)}"


class Project:
    """The user's files to copy to other hosts: the script, its modules and its data."""

    def __init__(self, files: Sequence[str], data: Sequence[str]) -> None:
        self.directory = os.getcwd()
        self.data = [path for path in map(os.path.abspath, data) if not _holds(path, [self.directory, *files])]
        self._files = [os.path.abspath(file) for file in files]

    def order(self, environment: Environment | None) -> tuple[dict[str, object], dict[str, CopiedFile]]:
        """Returns the request that lists all files for ``file_sync_receiver.py``, and the files by their paths in the
        copy."""
        project = CopiedFiles()
        for path in [*self._files, *small(self.data)]:
            project.add(path)
        groups = {_key(self.directory, *self._files[:1]): list(project)}
        if environment is not None:
            groups[_key(sys.prefix)] = list(environment.files)
        order: dict[str, object] = {
            "from": re.sub(r"[^\w.@-]", "_", f"{getpass.getuser()}@{socket.gethostname()}"),
            "groups": {key: [file.told for file in files] for key, files in groups.items()},
            "data": [in_copy(path) for path in self.data],
            "folders": sorted(
                {in_copy(directory) for directory in (self.directory, *map(os.path.dirname, self._files))}
            ),
            "python": environment.python if environment else "",
            "packages": environment.packages if environment else [],
            "version": os.path.basename(sysconfig.get_path("stdlib")),
        }
        return order, {file.there: file for files in groups.values() for file in files}


def _holds(directory: str, paths: Iterable[str]) -> bool:
    return any(Path(path).is_relative_to(directory) for path in paths)


def _key(*texts: str) -> str:
    return hashlib.sha256(json.dumps(texts).encode()).hexdigest()[:16]


class Copies:
    """Copies the script and Python to other hosts over SSH; one thread per host may call ``copy``.

    ``environment``: the Python installation to copy; None if the hosts already have the same one.
    """

    def __init__(self, project: Project, environment: Environment | None, progress: CopyProgress) -> None:
        self._order, self._files = project.order(environment)
        self._environment, self._progress = environment, progress
        self._running: list[subprocess.Popen[bytes]] = []

    def stop(self) -> None:
        for process in self._running:
            process.kill()

    def python(self, copied: Copied) -> list[str]:
        """Returns the command that starts the copied Python."""
        libraries = self._environment.libraries if self._environment is not None else ""
        return [*(["env", f"LD_LIBRARY_PATH={copied.root}/{libraries}"] if libraries else []), copied.python]

    def copy(self, host: str) -> Copied:
        """Brings the copy on ``host`` up to date. Raises HostError, ConfigError."""
        program = Path(file_sync_receiver.__file__).read_bytes() + b"\nmain()\n"
        command = f"python3 -X utf8 -c 'import sys; exec(sys.stdin.buffer.read({len(program)}))'"
        with (
            tempfile.TemporaryFile() as said,
            subprocess.Popen([*SSH, host, command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=said) as ssh,
        ):
            self._running.append(ssh)
            try:
                copied = self._talk(host, ssh, program)
            except _Closed:
                code = ssh.wait()
                said.seek(0)
                raise refusal_to_copy(host, code, said.read().decode(errors="replace")) from None
            except BaseException:
                ssh.kill()
                raise
        return copied

    def _talk(self, host: str, ssh: subprocess.Popen[bytes], program: bytes) -> Copied:
        assert ssh.stdin is not None
        assert ssh.stdout is not None
        order = zlib.compress(json.dumps(self._order).encode(), 1)
        with suppress(BrokenPipeError):  # ssh has ended, and its output has the reason
            ssh.stdin.write(program + file_sync_receiver.FRAME.pack(len(order), True) + order)
            ssh.stdin.flush()
        try:
            there = msgspec.convert(_answer(host, ssh.stdout), Copied)
            wanted = [self._files[path] for path in there.wanted]
        except (msgspec.ValidationError, KeyError):
            raise HostError(f"{host} has sent an invalid answer", fix=f"ssh {host} python3 --version") from None
        if self._environment is not None:
            check_machine(host, there.machine, there.libc, self._environment.libc)
        wanted = [file for file in wanted if file.same is None]
        size = sum(file.size for file in wanted)
        if there.free_bytes < size + _SPARE_BYTES * (size > 0):
            what = f"{host} has {there.free_bytes / 1e9:.1f} GB free for a copy of {size / 1e9:.1f} GB"
            raise HostError(what, why=f"Python and its packages go to {there.root}", fix=f"ssh {host} df -h .cache")
        self._progress.begin(host, size)
        with suppress(BrokenPipeError):
            Sender(ssh.stdin, self._progress).send(pieces(wanted))
        return msgspec.convert({**msgspec.structs.asdict(there), **_answer(host, ssh.stdout)}, Copied)


class _Closed(Exception):
    """The connection was closed before an answer."""


def _answer(host: str, stream: IO[bytes]) -> dict[str, object]:
    """Reads the host's next JSON answer, skipping the output of login scripts. Raises HostError if it is an error."""
    for line in stream:
        if line.startswith(file_sync_receiver.MARK):
            answer = msgspec.convert(json.loads(line.removeprefix(file_sync_receiver.MARK)), dict[str, object])
            if "error" in answer:
                raise HostError(f"{host} cannot store a copy of Python and the script", why=str(answer["error"]))
            return answer
    raise _Closed


def pieces(files: Iterable[CopiedFile]) -> Iterator[bytes]:
    """Yields the concatenated contents of the files in chunks. Raises HostError if a file has become shorter."""
    piece = bytearray()
    for file in files:
        left = file.size
        with open(file.path, "rb") as source:
            while left:
                read = source.read(min(left, _PIECE_BYTES - len(piece)))
                if not read:
                    raise HostError(f"{file.path} was changed while it was copied", fix="run the command again")
                piece += read
                left -= len(read)
                if len(piece) == _PIECE_BYTES:
                    yield bytes(piece)
                    piece.clear()
    yield bytes(piece)


class Sender:
    """Sends chunks of files, and compresses them while compressing a chunk takes less time than sending it."""

    def __init__(self, stream: IO[bytes], progress: CopyProgress) -> None:
        self._stream, self._progress = stream, progress
        self._packing_s = 0.02  # seconds to compress one chunk
        # seconds to send one uncompressed chunk; a moving average, since buffering makes some writes instant
        self._sending_s = 0.0

    def send(self, pieces: Iterable[bytes]) -> None:
        ahead: deque[tuple[int, Future[tuple[bytes, bool]]]] = deque()
        with ThreadPoolExecutor(1) as packer:
            for piece in pieces:
                ahead.append((len(piece), packer.submit(self._pack, piece)))
                if len(ahead) > _AHEAD:
                    self._write(*ahead.popleft())
            while ahead:
                self._write(*ahead.popleft())

    def _pack(self, piece: bytes) -> tuple[bytes, bool]:
        if self._sending_s < self._packing_s:
            return piece, False
        began_s = time.monotonic()
        packed = zlib.compress(piece, 1)
        self._packing_s = time.monotonic() - began_s
        return (packed, True) if len(packed) < len(piece) else (piece, False)

    def _write(self, size: int, packing: Future[tuple[bytes, bool]]) -> None:
        frame, is_packed = packing.result()
        if not frame:
            return
        began_s = time.monotonic()
        self._stream.write(file_sync_receiver.FRAME.pack(len(frame), is_packed) + frame)
        self._stream.flush()
        taken_s = (time.monotonic() - began_s) / len(frame) * _PIECE_BYTES
        self._sending_s += (taken_s - self._sending_s) / _MEAN_OF
        self._progress.add(size)
