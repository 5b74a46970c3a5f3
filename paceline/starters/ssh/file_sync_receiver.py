"""Keeps a copy of another machine's Python and packages in this user's cache directory.

``paceline run --hosts`` sends the text of this file to Python on a host that lacks them. So the file needs only the
standard library of Python 3.7. It talks with ``file_sync.py`` through standard input and output:

    file_sync.py  -- the hash of the listing --------------------->  file_sync_receiver.py
                 <-- report: paths, processor, C library ---------
                 <-> file service: a changed listing, then files <->
                 <-- reports: progress, then the end -------------

Reports are JSON objects; no request of the file service begins with "{".
"""

from __future__ import annotations

import json
import os
import platform
import shlex
import sys
from typing import Any

from paceline.network.files.file_fetching import fetch_files
from paceline.network.files.file_protocol import CHUNK_BYTES, FileEntry, decode_listing
from paceline.network.files.pipe_channel import PipeChannel
from paceline.starters.copies.cached_copy import CachedCopy, atomic_replace, validate_file_name, write_text_atomically

_DISK_HEADROOM_BYTES = 200_000_000  # disk space that must stay free after the copy
_VENV_DIRECTORY = "env"  # the directory of a virtual environment that uses the copied packages


def main() -> None:
    """Receives the files that the request on stdin lists. Answers ``{"error": ...}`` if they cannot be stored."""
    channel = PipeChannel(sys.stdin.buffer, sys.stdout.buffer)
    channel.send_greeting()
    try:
        request = json.loads(channel.receive())
        copy = PythonCopy(CachedCopy(request["from"]), channel)
        copy.report_host()
        copy.fetch_listed_files(FileEntry(*request["listing"]))
        if request["python"]:
            copy.create_venv(request)
        _send_report(channel)
    except (OSError, ValueError) as error:
        _send_report(channel, error=str(error))


def _send_report(channel: PipeChannel, **fields: object) -> None:
    channel.send(json.dumps(fields).encode())


class PythonCopy:
    """The copy of another machine's Python. Path arguments are those of that machine, without the leading "/"."""

    def __init__(self, copy: CachedCopy, channel: PipeChannel) -> None:
        self._copy = copy
        self._channel = channel
        self._environment = os.path.join(copy.root, _VENV_DIRECTORY)
        self._reported_bytes = 0

    def report_host(self) -> None:
        libc, version = platform.libc_ver()  # since Python 3.14, this detects musl too
        _send_report(
            self._channel,
            root=self._copy.files.root,
            python=os.path.join(self._environment, "bin", "python"),
            machine=platform.machine(),
            libc=version if libc == "glibc" else "",
        )

    def fetch_listed_files(self, listing: FileEntry) -> None:
        """Fetches the files that are missing here or differ, and removes those that are no longer listed."""
        directory = os.path.join(self._copy.root, "listings")
        fetch_files(self._channel, [listing], directory)
        with open(os.path.join(directory, listing.name), "rb") as file:
            entries = decode_listing(file.read())
        self._copy.delete_unlisted(listing.name, [entry.name for entry in entries])
        fetch_files(
            self._channel,
            entries,
            self._copy.files.root,
            on_progress=self._report_progress,
            min_free_bytes=_DISK_HEADROOM_BYTES,
        )

    def _report_progress(self, done_bytes: int, total_bytes: int) -> None:
        if done_bytes in (0, total_bytes) or done_bytes >= self._reported_bytes + CHUNK_BYTES:
            self._reported_bytes = done_bytes
            _send_report(self._channel, progress=[done_bytes, total_bytes])

    def create_venv(self, request: dict[str, Any]) -> None:
        """Creates the virtual environment, including a ``paceline`` command."""
        python = self._copy.path_of(request["python"])
        commands = os.path.join(self._environment, "bin")
        packages = os.path.join(self._environment, "lib", validate_file_name(request["version"]), "site-packages")
        os.makedirs(packages, exist_ok=True)
        os.makedirs(commands, exist_ok=True)
        write_text_atomically(os.path.join(self._environment, "pyvenv.cfg"), "home = " + os.path.dirname(python) + "\n")
        write_text_atomically(
            os.path.join(packages, "copied.pth"),
            "".join(self._copy.path_of(path) + "\n" for path in request["packages"]),
        )
        with atomic_replace(os.path.join(commands, "python")) as temporary_path:
            os.symlink(python, temporary_path)
        command = [os.path.join(commands, "python"), "-P", "-m", "paceline"]
        if request["libraries"]:
            command = ["env", "LD_LIBRARY_PATH=" + self._copy.path_of(request["libraries"]), *command]
        script = "#!/bin/sh\nexec " + " ".join(map(shlex.quote, command)) + ' "$@"\n'
        write_text_atomically(os.path.join(commands, "paceline"), script)
        os.chmod(os.path.join(commands, "paceline"), 0o755)
