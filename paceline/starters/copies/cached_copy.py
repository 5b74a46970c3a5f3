"""Keeps files of another machine in this user's cache directory, each at its path on that machine.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from paceline.core.process.machine_directories import find_writable_cache
from paceline.network.files.file_fetching import ConfinedDirectory
from paceline.network.files.file_protocol import check_name
from paceline.system.file_io import replace_file
from paceline.system.paths import is_valid_name, join_path, realpath
from paceline.system.users import is_private_directory


class CachedCopy:
    """The copy of the files of the machine ``name``. Writes nowhere else. Path arguments are those of that machine,
    without the leading "/"."""

    def __init__(self, name: str) -> None:
        self.root = join_path(create_private_cache(), validate_file_name(name))
        self.files = ConfinedDirectory(join_path(self.root, "files"))

    def path_of(self, path: str) -> str:
        """Raises OSError if the result is outside the copy."""
        check_name(path)
        return join_path(self.files.root, path)

    def delete_unlisted(self, group: str, paths: list[str]) -> None:
        """Saves the list of a group's files, and deletes those of its previous list that no group has now."""
        directory = join_path(self.root, "lists")
        os.makedirs(directory, exist_ok=True)
        name = join_path(directory, validate_file_name(group))
        stale = set(_read_list(name)).difference(paths)
        for other in set(os.listdir(directory)) - {group} if stale else ():
            stale.difference_update(_read_list(join_path(directory, other)))
        for path in stale:
            with suppress(OSError):
                parent = os.path.dirname(self.path_of(path))
                if realpath(parent).startswith(realpath(self.root) + "/"):
                    os.unlink(self.path_of(path))
                    os.removedirs(parent)  # removes only empty directories
        write_text_atomically(name, json.dumps(paths))


def _read_list(path: str) -> list[str]:
    with suppress(OSError, ValueError), open(path, encoding="utf-8") as file:
        return list(json.load(file))
    return []


def create_private_cache() -> str:
    """Creates paceline's cache directory, makes it accessible to its owner only, and returns its path."""
    directory = find_writable_cache()
    for path in (os.path.dirname(directory), directory):  # XDG Base Directory Specification 0.8: both get mode 0700
        os.makedirs(path, 0o700, exist_ok=True)
    if not is_private_directory(directory):
        os.chmod(directory, 0o700)
    return directory


def short_hash(*texts: str) -> str:
    return hashlib.sha256(json.dumps(texts).encode()).hexdigest()[:16]


def validate_file_name(text: str) -> str:
    if text != os.path.basename(text) or text in ("", ".", "..") or not is_valid_name(text):
        raise ValueError("not a file name: " + text)
    return text


@contextmanager
def atomic_replace(path: str) -> Iterator[str]:
    """Context manager: yields a name for a new file, which then replaces the file at ``path``."""
    temporary_path = path + "." + os.urandom(4).hex() + ".new"
    try:
        yield temporary_path
        replace_file(temporary_path, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary_path)  # the temporary file still exists only after an error


def write_text_atomically(path: str, text: str) -> None:
    with atomic_replace(path) as temporary_path, open(temporary_path, "w", encoding="utf-8") as file:
        file.write(text)
