"""Keeps a copy of another machine's Python, packages and script in this user's cache folder.

``paceline run --hosts`` sends the text of this file to Python on a host that lacks them. So the file needs only the
standard library of Python 3.7. It talks with ``file_sync.py`` through standard input and output:

    file_sync.py  -- order: files with sizes and times -->  file_sync_receiver.py
               <-- answer: which of them are not here --
               -- their contents, in frames ----------->
               <-- answer: data that is missing --------
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import struct
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

MARK = b"paceline: "  # prefix of each answer, to tell it from the output of login scripts
FRAME = struct.Struct("!I?")  # header of a frame: its length in bytes, and whether it is compressed
_FROM = "files"  # the folder that holds the other machine's files, under their original paths
_ENVIRONMENT = "env"  # the folder of a virtual environment that uses the copied packages


def main() -> None:
    """Receives the files that the request on stdin lists. Answers ``{"error": ...}`` if they cannot be stored."""
    stream = sys.stdin.buffer
    try:
        order = json.loads(zlib.decompress(stream.read(FRAME.unpack(stream.read(FRAME.size))[0])))
        copy = HostCopy(os.path.join(private_cache(), _name(order["from"])))
        _answer(copy.compare(order))
        copy.receive(stream)
        copy.finish(order)
        _answer({"absent": [path for path in order["data"] if not copy.has(path)]})
    except (OSError, ValueError) as error:
        _answer({"error": str(error)})


def private_cache() -> str:
    """Creates paceline's cache folder, makes it accessible to its owner only, and returns its path."""
    # XDG Base Directory Specification 0.8: a relative path is ignored, and new folders get mode 0700.
    cache = os.environ.get("XDG_CACHE_HOME", "")
    cache = os.path.realpath(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache"))
    directory = os.path.join(cache, "paceline")
    for path in (cache, directory):
        os.makedirs(path, 0o700, exist_ok=True)
    if os.stat(directory).st_mode & 0o077:
        os.chmod(directory, 0o700)
    return directory


def _answer(answer: dict[str, Any]) -> None:
    sys.stdout.buffer.write(b"\n" + MARK + json.dumps(answer).encode() + b"\n")
    sys.stdout.buffer.flush()


def _name(text: str) -> str:
    if text != os.path.basename(text) or text in ("", ".", ".."):
        raise ValueError("not a file name: " + text)
    return text


class HostCopy:
    """The copy of another machine's files in folder ``root``.

    Writes nowhere else. Path arguments are those of the other machine, without the leading "/".
    """

    def __init__(self, root: str) -> None:
        self._root = root
        self._directories: set[str] = set()  # folders that are known to exist in the copy
        self._links: list[str] = []  # data paths that this host already has; they are linked, not copied
        # files to receive, each as [path, size, time in ns, mode, path of a file with the same content]
        self._wanted: list[list[Any]] = []

    def compare(self, order: dict[str, Any]) -> dict[str, Any]:
        """Returns a report of the files that are missing here or differ.

        Removes old files that are no longer listed.
        """
        self._links = [path for path in order["data"] if os.path.exists("/" + path)]
        for group, listed in order["groups"].items():
            files = [file for file in listed if not any(_is_in(file[0], path) for path in self._links)]
            self._remember(_name(group), [file[0] for file in files])
            self._wanted += [file for file in files if not self._has(file)]
        libc, version = platform.libc_ver()  # since Python 3.14, also the version of musl
        return {
            "root": os.path.join(self._root, _FROM),
            "python": os.path.join(self._root, _ENVIRONMENT, "bin", "python"),
            "machine": platform.machine(),
            "libc": version if libc == "glibc" else "",
            "free_bytes": shutil.disk_usage(self._root).free,
            "wanted": [file[0] for file in self._wanted],
            "linked": self._links,
        }

    def has(self, path: str) -> bool:
        return os.path.exists(self._path(path))

    def _remember(self, group: str, paths: list[str]) -> None:
        """Saves the list of a group's files, and deletes the files that were only in its previous list."""
        directory = os.path.join(self._root, "lists")
        os.makedirs(directory, exist_ok=True)
        name = os.path.join(directory, group)
        if os.path.exists(name):
            with open(name, encoding="utf-8") as file:
                for path in set(json.load(file)).difference(paths):
                    with suppress(OSError):
                        os.unlink(self._path(path))
                        os.removedirs(os.path.dirname(self._path(path)))  # removes only empty folders
        _write(name, json.dumps(paths))

    def _has(self, file: list[Any]) -> bool:
        try:
            found = os.lstat(self._path(file[0]))
        except OSError:
            return False
        return [found.st_size, found.st_mtime_ns] == file[1:3]

    def receive(self, stream: BinaryIO) -> None:
        """Writes the missing files. Each is renamed when complete, so a later run can continue an interrupted copy."""
        content = _Frames(stream)
        for path, size, time_ns, mode, same in self._wanted:
            with _replacing(self._place(path)) as new:
                if same is not None:
                    os.link(self._path(same), new)
                    continue
                with open(new, "wb") as file:
                    while size:
                        size -= file.write(content.take(size))
                os.chmod(new, mode)
                os.utime(new, ns=(time_ns, time_ns))

    def finish(self, order: dict[str, Any]) -> None:
        """Creates the virtual environment. Symlinks this host's own data, and its files next to the script."""
        for directory in order["folders"]:
            self._place(directory + "/any")
            with suppress(OSError):  # most hosts do not have the script's folder at its original path
                self._links += [directory + "/" + name for name in os.listdir("/" + directory)]
        for path in self._links:
            target = self._place(path)
            if not os.path.lexists(target):
                os.symlink("/" + path, target)
        if not order["python"]:
            return
        python, environment = self._path(order["python"]), os.path.join(self._root, _ENVIRONMENT)
        packages = os.path.join(environment, "lib", _name(order["version"]), "site-packages")
        os.makedirs(packages, exist_ok=True)
        os.makedirs(os.path.join(environment, "bin"), exist_ok=True)
        _write(os.path.join(environment, "pyvenv.cfg"), "home = " + os.path.dirname(python) + "\n")
        _write(os.path.join(packages, "copied.pth"), "".join(self._path(path) + "\n" for path in order["packages"]))
        with _replacing(os.path.join(environment, "bin", "python")) as new:
            os.symlink(python, new)

    def _path(self, path: str) -> str:
        """Returns where a file of the other machine is here. Raises ValueError if that is outside of the copy."""
        if not {"", ".", ".."}.isdisjoint(path.split("/")):
            raise ValueError("not a path in the copy: " + path)
        return os.path.join(self._root, _FROM, path)

    def _place(self, path: str) -> str:
        """Returns a file's path in the copy, and creates its folders.

        Replaces symbolic links among these folders, since they may lead out of the copy.
        """
        target = self._path(path)
        directory, missing = os.path.dirname(target), []
        while directory not in self._directories and directory != self._root:
            missing.append(directory)
            directory = os.path.dirname(directory)
        for directory in reversed(missing):
            if os.path.islink(directory) or os.path.isfile(directory):
                os.unlink(directory)
            os.makedirs(directory, exist_ok=True)
            self._directories.add(directory)
        return target


class _Frames:
    """Reads the concatenated contents of files from a stream of frames, and decompresses them."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream, self._left = stream, memoryview(b"")

    def take(self, most: int) -> memoryview:
        """Returns the next bytes: at least one, at most ``most``."""
        if not self._left:
            size, is_packed = FRAME.unpack(self._read(FRAME.size))
            frame = self._read(size)
            self._left = memoryview(zlib.decompress(frame) if is_packed else frame)
        taken, self._left = self._left[:most], self._left[most:]
        return taken

    def _read(self, size: int) -> bytes:
        found = self._stream.read(size)
        if len(found) < size:
            raise ValueError("the connection was closed")
        return found


def _is_in(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory + "/")


@contextmanager
def _replacing(path: str) -> Iterator[str]:
    """Context manager: yields a name for a new file, which then replaces the file at ``path``."""
    new = path + "." + os.urandom(4).hex() + ".new"
    try:
        yield new
        os.replace(new, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(new)  # the temporary file still exists only after an error


def _write(path: str, text: str) -> None:
    with _replacing(path) as new, open(new, "w", encoding="utf-8") as file:
        file.write(text)
