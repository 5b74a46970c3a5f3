"""Finds the files that a script may use, without running it: the user's modules that it imports, and the files
mentioned in its string literals, arguments and settings files. The result may include files that the script never
reads."""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice, product
from pathlib import Path

from paceline.core.process.entrypoint import MODULE_FLAG, Script
from paceline.core.process.script_source import files_run_by_import, is_paceline_module, parse_source
from paceline.core.process.user_traceback import is_user_file
from paceline.system.filesystem_sandbox import is_system_path

SETTINGS_SUFFIXES = (".json", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin")
_LOG_SUFFIXES = (".log", ".out")
MAX_FILES = 1000
MAX_FILE_BYTES = 1_000_000
MAX_TOTAL_BYTES = 4_000_000
_MAX_DIRECTORY_ENTRIES = 1000  # the most entries to examine in a directory that the script mentions
_MAX_SETTINGS_PER_DIRECTORY = 100  # a directory with more settings files than this is treated as data
_MAX_SETTINGS_BYTES = 50_000  # a larger settings file is treated as data, and is not searched for file names
# If a module uses ``__file__``, its paths may be relative to this many of its parent directories.
_MAX_PARENT_DIRECTORIES = 3
_PATH_PATTERN = re.compile(r"[\w./~-]+")
_DOTTED_NAME_PATTERN = re.compile(r"\w+(\.\w+)*\.?")
_DYNAMIC_IMPORT_PATTERN = re.compile(rb"import_module|__import__")
_SYS_PATH_PATTERN = re.compile(rb"sys\.path|addsitedir")


def find_referenced_files(program: Script, main: Path) -> dict[Path, bytes | None]:
    """Returns path -> content for the script's file ``main`` and the files that it may use. The content is None for a
    binary file, or a file that exceeds the size limits. Lists modules first, and at most MAX_FILES files."""
    search = _FileSearch(Path.cwd() if str(program.path) == MODULE_FLAG else _script_directory(main))
    search.add_modules([main])
    search.add_paths_from_arguments(program.args)
    search.add_referenced_files()
    return search.file_contents


def _script_directory(main: Path) -> Path:
    return (main.resolve() if main.is_symlink() else main).parent


class _FileSearch:
    def __init__(self, directory: Path) -> None:
        self.file_contents: dict[Path, bytes | None] = {}
        self._remaining_byte_budget = MAX_TOTAL_BYTES
        self._script_directory = directory
        # Directories to search for imports. sys.path includes those from PYTHONPATH and ``pip install -e``.
        self._import_roots = {
            directory,
            *(Path(entry).absolute() for entry in sys.path if entry and is_user_path(Path(entry))),
        }
        self._imported_module_names = set[str]()
        self._tried_names_by_root = defaultdict[Path, set[str]](set)  # the imports that were looked for in each root
        self._candidate_file_names = set[str]()  # all strings that may be names of files or modules
        self._pending_paths = deque[Path]()  # existing files and directories that the candidate names refer to
        self._has_dynamic_imports = False  # True if a module calls ``importlib.import_module``

    def add_modules(self, files: Iterable[Path] = ()) -> None:
        """Adds Python files, and all user modules imported by these files or by files added earlier."""
        pending = deque(files)
        while True:
            while pending:
                file = pending.popleft()
                if (content := self._add_file(file)) is not None:
                    pending += sorted(self._scan_module(file, content))
            names = self._imported_module_names | set(filter(self._may_be_module_name, self._candidate_file_names))
            # Skip a clone of paceline beside the script: workers import paceline before the script runs, so they never
            # use it.
            names = {name for name in names if not is_paceline_module(name)}
            pairs = [
                (root, name)
                for root in sorted(self._import_roots)
                for name in sorted(names - self._tried_names_by_root[root])
            ]
            if not pairs or len(self.file_contents) >= MAX_FILES:
                return
            for root, name in pairs:
                self._tried_names_by_root[root].add(name)
                pending += filter(
                    is_user_path, (file for file in files_run_by_import(root, name) if file not in self.file_contents)
                )
                # A dynamic import, such as import_module(f"models.{name}"), may load any module of the package.
                if self._has_dynamic_imports and name not in self._imported_module_names:
                    with suppress(OSError):  # any string may be here, also one that is no valid path
                        pending += filter(is_user_path, sorted(root.joinpath(*name.split(".")).glob("*.py")))

    def add_paths_from_arguments(self, args: Iterable[str]) -> None:
        self._add_candidate_names({word.rpartition("=")[2] for word in args}, {self._script_directory})

    def add_referenced_files(self) -> None:
        """Adds the files that the script's strings refer to. If a string refers to a directory, adds its settings
        files."""
        seen = set[Path]()
        while self._pending_paths:
            while self._pending_paths:
                path = self._pending_paths.popleft()
                if path in seen:
                    continue
                seen.add(path)
                if os.path.isdir(path):
                    self._pending_paths += self._select_directory_files(path)
                elif path.suffix == ".py":
                    self.add_modules([path])
                elif (
                    (content := self._add_file(path))
                    and path.suffix in SETTINGS_SUFFIXES
                    and len(content) <= _MAX_SETTINGS_BYTES
                ):
                    self._add_candidate_names(_PATH_PATTERN.findall(content.decode(errors="replace")), {path.parent})
            self.add_modules()

    def _add_file(self, file: Path) -> bytes | None:
        """Adds a file, and returns its content. Returns None if the file was added before, or its content is not
        kept."""
        file = Path(os.path.abspath(file))
        if (
            file in self.file_contents
            or len(self.file_contents) >= MAX_FILES
            or file.suffix in _LOG_SUFFIXES
            or not os.path.isfile(file)
        ):
            return None
        max_bytes = min(MAX_FILE_BYTES, self._remaining_byte_budget)
        try:
            str(file).encode()  # paths are sent as UTF-8
            with file.open("rb") as opened:
                content = opened.read(max_bytes + 1)
        except (OSError, UnicodeEncodeError):
            return None
        # Keep only text files. Libraries write binary files (such as weights) from C code, and workers cannot detect
        # those writes.
        is_small_text = len(content) <= max_bytes and b"\0" not in content
        self._remaining_byte_budget -= len(content) * is_small_text
        self.file_contents[file] = content if is_small_text else None
        return self.file_contents[file]

    def _scan_module(self, file: Path, content: bytes) -> set[Path]:
        """Records what a Python file mentions. Returns the files of its relative imports."""
        source = parse_source(content)
        directories = {
            self._script_directory,
            *(file.resolve().parents[:_MAX_PARENT_DIRECTORIES] if b"__file__" in content else ()),
        }
        variables = {value for name, value in os.environ.items() if name in source.string_literals}
        paths = self._add_candidate_names(source.string_literals | variables, directories)
        if _SYS_PATH_PATTERN.search(content):
            self._import_roots.update(filter(os.path.isdir, (Path.cwd(), *directories, *paths)))
        self._imported_module_names |= source.imports
        self._has_dynamic_imports |= _DYNAMIC_IMPORT_PATTERN.search(content) is not None
        return source.relative_import_files(file)

    def _add_candidate_names(self, strings: Iterable[str], directories: set[Path]) -> list[Path]:
        """Records strings as possible file names. Returns the matching files and directories, in ``directories`` or the
        current directory."""
        names = sorted({word for word in strings if 0 < len(word) < 256 and word.isprintable()})
        self._candidate_file_names.update(names)
        paths = list[Path]()
        for directory, name in product(sorted({Path.cwd(), *directories}), names):
            if name in SETTINGS_SUFFIXES:  # as in f"{name}.yaml"
                matches = sorted(islice(directory.glob(f"*{name}"), _MAX_SETTINGS_PER_DIRECTORY + 1))
                paths += matches if len(matches) <= _MAX_SETTINGS_PER_DIRECTORY else ()
            # The second form is for os.path.dirname(__file__) + "/settings.json".
            for path in {os.path.join(directory, os.path.expanduser(name)), f"{directory}/{name}"}:
                if os.path.exists(path):
                    paths.append(Path(os.path.abspath(path)))
        paths = list(filter(is_user_path, paths))
        self._pending_paths += paths
        return paths

    def _may_be_module_name(self, word: str) -> bool:
        """True for a dotted name like "models.Net", which Hydra may import. If the script has dynamic imports, also
        True for a name without dots."""
        return ("." in word or self._has_dynamic_imports) and _DOTTED_NAME_PATTERN.fullmatch(word) is not None

    def _select_directory_files(self, directory: Path) -> list[Path]:
        """Returns a directory's settings files, and those of its files whose names appear as strings in the script."""
        # True for a directory that contains the script or the working directory, such as "." or "/".
        is_ancestor = self._script_directory.is_relative_to(directory) or Path.cwd().is_relative_to(directory)
        files = (
            []
            if is_ancestor
            else [path for path in islice(_walk_directory(directory), _MAX_DIRECTORY_ENTRIES) if os.path.isfile(path)]
        )
        settings = [file for file in files if file.suffix in SETTINGS_SUFFIXES]
        named = [file for file in files if file.name in self._candidate_file_names]
        return [*named, *(settings if len(settings) <= _MAX_SETTINGS_PER_DIRECTORY else ())]


def _walk_directory(directory: Path) -> Iterator[Path]:
    """Yields the files and directories under a directory, the nearest first. Skips hidden ones, and directories of
    runs."""
    pending = deque([directory])
    while pending:
        directory = pending.popleft()
        if sum(os.path.exists(directory / name) for name in ("lock", "config.toml", "run.json")) > 1:
            continue  # a run creates these in this order
        with suppress(OSError), os.scandir(directory) as entries:
            for name in sorted(entry.name for entry in islice(entries, _MAX_DIRECTORY_ENTRIES)):
                if not name.startswith(".") and is_user_path(directory / name):
                    yield directory / name
                    pending.append(directory / name)


def is_user_path(path: Path) -> bool:
    """False for files that belong to Python, to installed packages or to the host (such as /etc/hostname)."""
    return is_user_file(f"{path}{os.sep}") and not is_system_path(str(path)) and not path.is_relative_to("/etc")
