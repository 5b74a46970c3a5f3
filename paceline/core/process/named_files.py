"""Finds the files that a script may use, without running it: the user's modules that it imports, and the files that
its strings, its arguments and its settings files name. Finds some files that the script never reads."""

from __future__ import annotations

import os
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice, product
from pathlib import Path

from paceline.core.process.entrypoint import MODULE, Script
from paceline.core.process.script_source import module_files, parse
from paceline.core.process.user_traceback import is_users
from paceline.system.filesystem_sandbox import is_system

SETTINGS = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin")  # suffixes of settings files
_LOGS = (".log", ".out")
MAX_FILES = 1000
FILE_BYTES, TOTAL_BYTES = 1_000_000, 4_000_000  # limits for the contents of one file, and of all
_DIRECTORY_ENTRIES = 1000  # how many entries of a named folder are looked at
_DIRECTORY_SETTINGS = 100  # a folder with more settings files than this holds data
_SETTINGS_BYTES = 50_000  # a larger settings file holds data, and is not searched for names
_PARENTS = 3  # for a file that uses ``__file__``: how many of its parent folders a path may be relative to
_WORD = re.compile(r"[\w./~-]+")
_DOTTED = re.compile(r"\w+(\.\w+)*\.?")
_IMPORTS_BY_NAME = re.compile(rb"import_module|__import__")
_EXTENDS_PATH = re.compile(rb"sys\.path|addsitedir")


def named_files(program: Script, main: Path) -> dict[Path, bytes | None]:
    """Maps ``main``, the script's file, and the files that it may use to their contents. A file has None if it is no
    text, or beyond FILE_BYTES or TOTAL_BYTES. Modules come first, and there are at most MOST_FILES."""
    search = _Search(Path.cwd() if str(program.path) == MODULE else _directory_of(main))
    search.add_modules([main])
    search.add_arguments(program.args)
    search.add_named()
    return search.found


def _directory_of(main: Path) -> Path:
    return (main.resolve() if main.is_symlink() else main).parent


class _Search:
    def __init__(self, directory: Path) -> None:
        self.found: dict[Path, bytes | None] = {}
        self._left_bytes = TOTAL_BYTES
        self._directory = directory
        # Folders in which imports are looked for. sys.path has those of PYTHONPATH and of ``pip install -e``.
        self._roots = {directory, *(Path(entry).absolute() for entry in sys.path if entry and _is_users(Path(entry)))}
        self._imports = set[str]()
        self._tried = set[tuple[Path, str]]()  # pairs of a root and an import
        self._words = set[str]()  # all strings that may be names of files or modules
        self._paths = deque[Path]()  # existing files and folders that these strings name
        self._imports_by_name = False  # True if a module calls ``importlib.import_module``

    def add_modules(self, files: Iterable[Path] = ()) -> None:
        """Adds Python files, and all modules of the user that these and the earlier ones import."""
        waiting = deque(files)
        while True:
            while waiting:
                file = waiting.popleft()
                if (content := self._add(file)) is not None:
                    waiting += sorted(self._read_module(file, content))
            names = self._imports | set(filter(self._may_be_module, self._words))
            pairs = sorted(set(product(self._roots, names)) - self._tried)
            if not pairs:
                return
            self._tried.update(pairs)
            for root, name in pairs:
                waiting += filter(_is_users, module_files(root, name))
                if self._imports_by_name and name not in self._imports:  # as in import_module(f"models.{name}")
                    waiting += filter(_is_users, sorted(root.joinpath(*name.split(".")).glob("*.py")))

    def add_arguments(self, args: Iterable[str]) -> None:
        self._add_words({word.rpartition("=")[2] for word in args}, {self._directory})

    def add_named(self) -> None:
        """Adds the files that strings name, and the settings files in the folders that they name."""
        seen = set[Path]()
        while self._paths:
            while self._paths:
                path = self._paths.popleft()
                if path in seen:
                    continue
                seen.add(path)
                if os.path.isdir(path):
                    self._paths += self._in_directory(path)
                elif path.suffix == ".py":
                    self.add_modules([path])
                elif (content := self._add(path)) and path.suffix in SETTINGS and len(content) <= _SETTINGS_BYTES:
                    self._add_words(_WORD.findall(content.decode(errors="replace")), {path.parent})
            self.add_modules()

    def _add(self, file: Path) -> bytes | None:
        """Adds a file, and returns its content. Returns None if the file was added before, or has no content here."""
        file = Path(os.path.abspath(file))
        if file in self.found or len(self.found) >= MAX_FILES or file.suffix in _LOGS or not os.path.isfile(file):
            return None
        max_bytes = min(FILE_BYTES, self._left_bytes)
        try:
            str(file).encode()  # paths are sent as UTF-8
            with file.open("rb") as opened:
                content = opened.read(max_bytes + 1)
        except (OSError, UnicodeEncodeError):
            return None
        # Only text: libraries write binary files, such as weights, in C, where no worker notices that.
        is_kept = len(content) <= max_bytes and b"\0" not in content
        self._left_bytes -= len(content) * is_kept
        self.found[file] = content if is_kept else None
        return self.found[file]

    def _read_module(self, file: Path, content: bytes) -> set[Path]:
        """Records what a Python file mentions. Returns the files of its relative imports."""
        source = parse(file, content)
        directories = {self._directory, *(file.resolve().parents[:_PARENTS] if b"__file__" in content else ())}
        variables = {value for name, value in os.environ.items() if name in source.strings}
        paths = self._add_words(source.strings | variables, directories)
        if _EXTENDS_PATH.search(content):
            self._roots.update(filter(os.path.isdir, (Path.cwd(), *directories, *paths)))
        self._imports |= source.imports
        self._imports_by_name |= _IMPORTS_BY_NAME.search(content) is not None
        return source.relative_imports

    def _add_words(self, words: Iterable[str], directories: set[Path]) -> list[Path]:
        """Records strings. Returns the files and folders that they name, in ``directories`` or the current folder."""
        names = sorted({word for word in words if 0 < len(word) < 256 and word.isprintable()})
        self._words.update(names)
        paths = list[Path]()
        for directory, name in product(sorted({Path.cwd(), *directories}), names):
            if name in SETTINGS:  # as in f"{name}.yaml"
                matches = sorted(islice(directory.glob(f"*{name}"), _DIRECTORY_SETTINGS + 1))
                paths += matches if len(matches) <= _DIRECTORY_SETTINGS else ()
            # The second form is for os.path.dirname(__file__) + "/settings.json".
            for path in {os.path.join(directory, os.path.expanduser(name)), f"{directory}/{name}"}:
                if os.path.exists(path):
                    paths.append(Path(os.path.abspath(path)))
        paths = list(filter(_is_users, paths))
        self._paths += paths
        return paths

    def _may_be_module(self, word: str) -> bool:
        """True for a string like "models.Net", as Hydra imports it; for any name if the script imports by name."""
        return ("." in word or self._imports_by_name) and _DOTTED.fullmatch(word) is not None

    def _in_directory(self, directory: Path) -> list[Path]:
        """Returns the settings files in a named folder, and its files whose names are strings of the script."""
        # Such as "." and "/".
        is_above = self._directory.is_relative_to(directory) or Path.cwd().is_relative_to(directory)
        files = (
            []
            if is_above
            else [path for path in islice(_entries(directory), _DIRECTORY_ENTRIES) if os.path.isfile(path)]
        )
        settings = [file for file in files if file.suffix in SETTINGS]
        named = [file for file in files if file.name in self._words]
        return [*named, *(settings if len(settings) <= _DIRECTORY_SETTINGS else ())]


def _entries(directory: Path) -> Iterator[Path]:
    """Yields the files and folders under a folder, the nearest first. Skips hidden ones, and directories of runs."""
    waiting = deque([directory])
    while waiting:
        directory = waiting.popleft()
        if os.path.exists(directory / "run.json") and os.path.exists(directory / "config.toml"):
            continue
        with suppress(OSError), os.scandir(directory) as entries:
            for name in sorted(entry.name for entry in islice(entries, _DIRECTORY_ENTRIES)):
                if not name.startswith(".") and _is_users(directory / name):
                    yield directory / name
                    waiting.append(directory / name)


def _is_users(path: Path) -> bool:
    """False for files of Python, of installed packages and of the machine, such as /etc/hostname."""
    return is_users(f"{path}{os.sep}") and not is_system(str(path)) and not path.is_relative_to("/etc")
