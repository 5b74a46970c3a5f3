"""Lists the files with which another host can run a script as this machine does: Python, packages, script and data."""

from __future__ import annotations

import ast
import csv
import os
import re
import sys
import sysconfig
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from paceline.starters.ssh.ssh_hosts import SYSTEM

DATA_BYTES = 100_000_000  # data files and folders above this size are not copied; the user must copy them
_DATA_FILES = 10_000

_INSTALLED = ("site-packages", "dist-packages")  # folders in which every file belongs to a package
# Paths that are not copied, a tenth of the total: bytecode caches, tests of Python and torch, static libraries.
_NEEDLESS = re.compile(r"/(__pycache__|\.git|idlelib|lib/python3[^/]*/test|torch/test|torch/bin/.*[tT]est[^/]*)$|\.a$")
# Modules, compiled modules, the libraries that auditwheel puts beside a package (numpy.libs), and packages' metadata
_IMPORTED = (".py", ".so", ".libs", ".dist-info", ".egg-info")
_NAMESPACE_DEPTH = 4  # how many nested folders without __init__.py are searched for modules
_MAPPED = "editable"  # the folder in the copy for packages installed with ``pip install -e``
_LIBPYTHON = re.compile(r"/.*/libpython3.*")
_GLIBC = re.compile(rb"GLIBC_2\.(\d+)")


@dataclass(frozen=True)
class CopiedFile:
    """A file to copy to another host.

    ``there``: its path in the copy. ``same``: the path in the copy of an earlier file with the same content, or None.
    """

    path: str
    there: str
    size: int
    time_ns: int
    mode: int
    same: str | None = None

    @property
    def told(self) -> tuple[object, ...]:
        return self.there, self.size, self.time_ns, self.mode, self.same


@dataclass(frozen=True)
class Environment:
    """The files of this Python installation and its packages. Paths are relative to the root of the remote copy."""

    files: Sequence[CopiedFile]
    python: str
    packages: Sequence[str]  # folders for ``sys.path``
    libraries: str  # the folder of libpython, if this Python is built with one
    libc: str  # the oldest glibc version with which this Python starts


class CopiedFiles:
    """The files to copy to another host. A file with several names (hard or symbolic links) is sent once."""

    def __init__(self) -> None:
        self._by_path: dict[str, CopiedFile] = {}
        self._by_inode: dict[tuple[int, int], str] = {}

    def __iter__(self) -> Iterator[CopiedFile]:
        return iter(self._by_path.values())

    def add(self, path: str, there: str = "") -> None:
        """Adds a file, or all files in a folder. ``there``: its path in the copy; by default the same as here."""
        start = there or in_copy(path)
        for name, found in _files(path):
            target = start + name.removeprefix(path)
            if target not in self._by_path:
                first = self._by_inode.setdefault((found.st_dev, found.st_ino), target)
                same, mode = None if first == target else first, found.st_mode & 0o755 | 0o600
                self._by_path[target] = CopiedFile(name, target, found.st_size, found.st_mtime_ns, mode, same)


def in_copy(path: str) -> str:
    return os.path.abspath(path).lstrip("/")


def _files(path: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yields a file, or all files under a folder. Follows symbolic links, except those to a parent folder."""
    if not os.path.isdir(path):
        if os.path.isfile(path):
            yield path, os.stat(path)
        return
    directories = [path]
    while directories:
        directory = directories.pop()
        with suppress(PermissionError), os.scandir(directory) as entries:
            for entry in entries:
                if _NEEDLESS.search(entry.path):
                    continue
                if entry.is_file():
                    yield entry.path, entry.stat()
                elif entry.is_dir() and not (
                    entry.is_symlink() and is_inside(os.path.realpath(directory), os.path.realpath(entry))
                ):
                    directories.append(entry.path)


def is_inside(path: str, directory: str) -> bool:
    return os.path.commonpath([path, directory]) == directory


def environment() -> Environment:
    """Lists the files that another host needs to run this Python: the interpreter and all importable packages."""
    files, python = CopiedFiles(), os.path.realpath(getattr(sys, "_base_executable", sys.executable))
    files.add(python)
    standard = {os.path.realpath(sysconfig.get_path(name)) for name in ("stdlib", "platstdlib")}
    for directory in sorted(standard):
        for entry in sorted(os.listdir(directory)):
            if entry not in _INSTALLED and not entry.startswith("config-"):
                files.add(os.path.join(directory, entry))
    files.add(os.path.realpath(sysconfig.get_path("include")))  # torch.compile needs Python's header files
    if sys.base_prefix not in SYSTEM:  # conda's Python brings its own libraries
        for library in sorted(Path(os.path.realpath(sys.base_prefix), "lib").glob("*.so*")):
            files.add(str(library))
    libpython = _LIBPYTHON.search(Path("/proc/self/maps").read_text())
    if libpython is not None:
        files.add(libpython[0])
    own = [file.path for file in files if re.search(r"/lib-dynload/|/libpython", file.path)]
    oldest = _oldest_libc([python, *own])
    packages = []
    # skips the script's folder, which Python puts first
    for directory in map(os.path.abspath, sys.path[not sys.flags.safe_path :]):
        is_installed = os.path.basename(directory) in _INSTALLED
        is_standard = any(is_inside(os.path.realpath(directory), one) for one in standard)
        if not os.path.isdir(directory) or (is_standard and not is_installed):
            continue
        for path in [directory] if is_installed else importable(directory):
            files.add(path)
        packages.append(in_copy(directory))
    for name, directory in _mapped():
        files.add(directory, f"{_MAPPED}/{name}")
    libraries = in_copy(os.path.dirname(libpython[0])) if libpython is not None else ""
    return Environment(list(files), in_copy(python), [*packages, _MAPPED], libraries, oldest)


def importable(directory: str, depth: int = _NAMESPACE_DEPTH) -> Iterator[str]:
    """Yields the modules and packages in a folder of PYTHONPATH or ``pip install -e``, and what pip has installed there
    (``--target``). Of a folder without ``__init__.py``, which may hold data, yields only the modules and packages."""
    with suppress(PermissionError), os.scandir(directory) as entries:
        for entry in sorted(entries, key=lambda entry: entry.name):
            if entry.name.endswith(".dist-info"):
                yield from _recorded(Path(entry.path))
            if entry.name.endswith(_IMPORTED):
                yield entry.path
            elif not entry.is_dir():
                continue
            elif os.path.isfile(f"{entry.path}/__init__.py"):
                yield entry.path
            elif depth and entry.name.isidentifier() and not _is_environment(entry.path):
                yield from importable(entry.path, depth - 1)


def _recorded(metadata: Path) -> list[str]:
    """Returns the files and folders beside a ``.dist-info`` folder that its file RECORD lists."""
    with suppress(OSError), (metadata / "RECORD").open(encoding="utf-8", errors="replace", newline="") as record:
        names = {row[0].partition("/")[0] for row in csv.reader(record) if row}
        return [str(metadata.parent / name) for name in sorted(names - {"", ".", "..", "__pycache__"})]
    return []


def _is_environment(directory: str) -> bool:
    return any(os.path.exists(f"{directory}/{name}") for name in ("pyvenv.cfg", "conda-meta"))


def imported_packages(files: Sequence[str]) -> list[str]:
    """Returns the packages of this Python that the files import unconditionally, except the standard library and the
    files themselves."""
    names = set[str]()
    for file in files:
        with suppress(OSError, SyntaxError, ValueError):
            for node in ast.parse(Path(file).read_bytes()).body:
                if isinstance(node, ast.Import):
                    names.update(alias.name for alias in node.names)
                elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                    names.add(node.module)
    own = {part.removesuffix(".py") for file in files for part in Path(file).parts}
    packages = {name.partition(".")[0] for name in names} - own - sys.stdlib_module_names - {"__main__"}
    return sorted(name for name in packages if find_spec(name) is not None)


def _mapped() -> Iterator[tuple[str, str]]:
    """Yields the packages that setuptools has installed with ``pip install -e``, and their folders or files."""
    for finder in sys.meta_path:
        module = sys.modules.get(getattr(finder, "__module__", ""))
        for name, path in getattr(module, "MAPPING", {}).items():
            yield (name if os.path.isdir(path) else f"{name}.py"), path


def _oldest_libc(paths: Iterable[str]) -> str:
    found = {int(number) for path in paths for number in _GLIBC.findall(Path(path).read_bytes())}
    return f"2.{max(found, default=0)}"


def small(paths: Collection[str]) -> Iterator[str]:
    """Yields those of the files and folders that have at most DATA_BYTES."""
    for path in paths:
        size = 0
        for number, (_, found) in enumerate(_files(path)):
            size += found.st_size
            if size > DATA_BYTES or number > _DATA_FILES:
                break
        else:
            yield path
