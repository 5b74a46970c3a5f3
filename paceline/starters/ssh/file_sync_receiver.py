"""Keeps a copy of another machine's Python, packages and script in this user's cache directory.

``paceline run --hosts`` sends the text of this file to Python on a host that lacks them. So the file needs only the
standard library of Python 3.7. It talks with ``file_sync.py`` through standard input and output:

    file_sync.py  -- the hashes of the listings ------------------>  file_sync_receiver.py
                 <-- report: paths, processor, C library ---------
                 <-> file service: changed listings, then files <->
                 <-- reports: progress, then the end -------------

Reports are JSON objects; no request of the file service begins with "{".
"""

from __future__ import annotations

import json
import os
import platform
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from paceline.network.files.file_fetching import ConfinedDirectory, fetch_files
from paceline.network.files.file_protocol import CHUNK_BYTES, FileEntry, check_name, decode_listing
from paceline.network.files.pipe_channel import PipeChannel

_DISK_HEADROOM_BYTES = 200_000_000  # disk space that must stay free after the copy
_FILES_DIRECTORY = "files"  # the directory that holds the other machine's files, under their original paths
_VENV_DIRECTORY = "env"  # the directory of a virtual environment that uses the copied packages


def main() -> None:
    """Receives the files that the request on stdin lists. Answers ``{"error": ...}`` if they cannot be stored."""
    channel = PipeChannel(sys.stdin.buffer, sys.stdout.buffer)
    channel.send_greeting()
    try:
        request = json.loads(channel.receive())
        copy = SyncedTree(os.path.join(create_private_cache(), _validate_file_name(request["from"])), channel)
        copy.report_host(request)
        copy.fetch_listed_files([FileEntry(*fields) for fields in request["listings"]])
        copy.create_symlinks_and_venv(request)
        _send_report(channel)
    except (OSError, ValueError) as error:
        _send_report(channel, error=str(error))


def create_private_cache() -> str:
    """Creates paceline's cache directory, makes it accessible to its owner only, and returns its path."""
    # XDG Base Directory Specification 0.8: a relative path is ignored, and new directories get mode 0700.
    cache = os.environ.get("XDG_CACHE_HOME", "")
    cache = os.path.realpath(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache"))
    directory = os.path.join(cache, "paceline")
    for path in (cache, directory):
        os.makedirs(path, 0o700, exist_ok=True)
    if os.stat(directory).st_mode & 0o077:
        os.chmod(directory, 0o700)
    return directory


def _send_report(channel: PipeChannel, **fields: object) -> None:
    channel.send(json.dumps(fields).encode())


def _validate_file_name(text: str) -> str:
    if text != os.path.basename(text) or text in ("", ".", ".."):
        raise ValueError("not a file name: " + text)
    return text


class SyncedTree:
    """The copy of another machine's files in directory ``root``.

    Writes nowhere else. Path arguments are those of the other machine, without the leading "/".
    """

    def __init__(self, root: str, channel: PipeChannel) -> None:
        self._root = root
        self._channel = channel
        self._files = ConfinedDirectory(os.path.join(root, _FILES_DIRECTORY))
        self._paths_to_symlink: list[str] = []  # data paths that this host already has
        self._included_paths: list[str] = []  # the other machine's versions of these are used
        self._reported_bytes = 0

    def report_host(self, request: dict[str, Any]) -> None:
        self._paths_to_symlink = [path for path in request["data"] if os.path.exists("/" + path)]
        self._included_paths = request["included"]
        libc, version = platform.libc_ver()  # since Python 3.14, this detects musl too
        _send_report(
            self._channel,
            root=self._files.root,
            python=os.path.join(self._root, _VENV_DIRECTORY, "bin", "python"),
            machine=platform.machine(),
            libc=version if libc == "glibc" else "",
            linked=[path for path in self._paths_to_symlink if not self._overlaps_included_path(path)],
        )

    def fetch_listed_files(self, listings: list[FileEntry]) -> None:
        """Fetches the files that are missing here or differ, and removes those that are no longer listed."""
        directory = os.path.join(self._root, "listings")
        fetch_files(self._channel, listings, directory)
        entry_by_name = {}
        for listing in listings:
            with open(os.path.join(directory, listing.name), "rb") as file:
                group = {entry.name: entry for entry in decode_listing(file.read())}
            self._save_list_and_delete_stale(_validate_file_name(listing.name), list(group))
            entry_by_name.update(group)
        fetch_files(
            self._channel,
            list(entry_by_name.values()),
            self._files.root,
            on_progress=self._report_progress,
            min_free_bytes=_DISK_HEADROOM_BYTES,
        )

    def _report_progress(self, done_bytes: int, total_bytes: int) -> None:
        if done_bytes in (0, total_bytes) or done_bytes >= self._reported_bytes + CHUNK_BYTES:
            self._reported_bytes = done_bytes
            _send_report(self._channel, progress=[done_bytes, total_bytes])

    def _save_list_and_delete_stale(self, group: str, paths: list[str]) -> None:
        """Saves the list of a group's files, and deletes the files that were only in its previous list."""
        directory = os.path.join(self._root, "lists")
        os.makedirs(directory, exist_ok=True)
        name = os.path.join(directory, group)
        if os.path.exists(name):
            with open(name, encoding="utf-8") as file:
                for path in set(json.load(file)).difference(paths):
                    with suppress(OSError):
                        parent = os.path.dirname(self._path_inside_copy(path))
                        if _is_in_directory(os.path.realpath(parent), os.path.realpath(self._root)):
                            os.unlink(self._path_inside_copy(path))
                            os.removedirs(parent)  # removes only empty directories
        _write_text_atomically(name, json.dumps(paths))

    def create_symlinks_and_venv(self, request: dict[str, Any]) -> None:
        """Creates the virtual environment, including a ``paceline`` command. Adds symlinks to the data that this host
        already has, and to its own files in the script's directory."""
        for directory in request["folders"]:
            self._files.prepare_path(directory + "/any")
            with suppress(OSError):  # most hosts do not have the script's directory at its original path
                self._paths_to_symlink += [directory + "/" + name for name in os.listdir("/" + directory)]
        for path in sorted(self._paths_to_symlink):  # a directory before its files
            self._link_to_own_path(path)
        if not request["python"]:
            return
        python = self._path_inside_copy(request["python"])
        environment = os.path.join(self._root, _VENV_DIRECTORY)
        packages = os.path.join(environment, "lib", _validate_file_name(request["version"]), "site-packages")
        os.makedirs(packages, exist_ok=True)
        os.makedirs(os.path.join(environment, "bin"), exist_ok=True)
        _write_text_atomically(os.path.join(environment, "pyvenv.cfg"), "home = " + os.path.dirname(python) + "\n")
        _write_text_atomically(
            os.path.join(packages, "copied.pth"),
            "".join(self._path_inside_copy(path) + "\n" for path in request["packages"]),
        )
        with _atomic_replace(os.path.join(environment, "bin", "python")) as temporary_path:
            os.symlink(python, temporary_path)
        command = [os.path.join(environment, "bin", "python"), "-P", "-m", "paceline"]
        if request["libraries"]:
            command = ["env", "LD_LIBRARY_PATH=" + self._path_inside_copy(request["libraries"]), *command]
        script = "#!/bin/sh\nexec " + " ".join(map(shlex.quote, command)) + ' "$@"\n'
        _write_text_atomically(os.path.join(environment, "bin", "paceline"), script)
        os.chmod(os.path.join(environment, "bin", "paceline"), 0o755)

    def _link_to_own_path(self, path: str) -> None:
        if not self._overlaps_included_path(path):
            if not os.path.lexists(self._path_inside_copy(path)):
                os.symlink("/" + path, self._files.prepare_path(path))
            return
        if os.path.islink(self._files.prepare_path(path)):
            os.unlink(self._path_inside_copy(path))
        if os.path.isdir("/" + path) and not any(_is_in_directory(path, each) for each in self._included_paths):
            for name in os.listdir("/" + path):
                self._link_to_own_path(path + "/" + name)

    def _overlaps_included_path(self, path: str) -> bool:
        return any(_is_in_directory(path, each) or _is_in_directory(each, path) for each in self._included_paths)

    def _path_inside_copy(self, path: str) -> str:
        """Maps a path of the other machine to its local path. Raises OSError if the result is outside the copy."""
        check_name(path)
        return os.path.join(self._files.root, path)


def _is_in_directory(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory + "/")


@contextmanager
def _atomic_replace(path: str) -> Iterator[str]:
    """Context manager: yields a name for a new file, which then replaces the file at ``path``."""
    temporary_path = path + "." + os.urandom(4).hex() + ".new"
    try:
        yield temporary_path
        os.replace(temporary_path, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary_path)  # the temporary file still exists only after an error


def _write_text_atomically(path: str, text: str) -> None:
    with _atomic_replace(path) as temporary_path, open(temporary_path, "w", encoding="utf-8") as file:
        file.write(text)
