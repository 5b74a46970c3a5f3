"""Finds a script's file, and reads the strings and imports of Python files. Runs no code of the user."""

from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path

from paceline.core.process.entrypoint import MODULE_FLAG, Script


@dataclass(frozen=True)
class ParsedSource:
    """What a Python file mentions, also inside functions. ``declared_names``: its parameters and annotated names."""

    string_literals: set[str] = field(default_factory=set)
    declared_names: set[str] = field(default_factory=set)
    imports: set[str] = field(default_factory=set)  # dotted names; ``from a import b`` gives "a.b"
    relative_import_files: set[Path] = field(default_factory=set)  # the files that ``from . import b`` runs


def parse_source(file: Path, content: bytes) -> ParsedSource:
    """Returns what the Python file mentions; nothing if it has a syntax error."""
    source = ParsedSource()
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns again when it runs the file
            tree = ast.parse(content)
    except (SyntaxError, ValueError, RecursionError):
        return source
    for node in ast.walk(tree):
        match node:
            case ast.Constant(value=str(text)):
                source.string_literals.add(text)
            case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)):
                source.declared_names.add(name)
            case ast.Import(names=names):
                source.imports.update(alias.name for alias in names)
            case ast.ImportFrom(module=module, names=names, level=0):
                source.imports.update(f"{module}.{alias.name}" for alias in names)
            case ast.ImportFrom(module=module, names=names, level=level) if level <= len(file.parents):
                for alias in names:
                    source.relative_import_files.update(
                        files_run_by_import(file.parents[level - 1], f"{module or ''}.{alias.name}")
                    )
    return source


def files_run_by_import(directory: Path, name: str) -> Iterator[Path]:
    """Yields the files in ``directory`` that ``import NAME`` runs."""
    for part in filter(None, name.split(".")):
        yield from filter(os.path.isfile, (directory / f"{part}.py", directory / part / "__init__.py"))
        directory /= part
        if not os.path.isdir(directory):
            return


def find_script_file(program: Script) -> Path | None:
    """Returns the script's file, or None if it does not exist. For a directory, returns the ``__main__.py`` in it."""
    if str(program.path) == MODULE_FLAG:
        return _find_module_file(program.args[0]) if program.args else None
    path = program.path.absolute()
    file = path / "__main__.py" if path.is_dir() else path
    return file if file.is_file() else None


def _find_module_file(name: str) -> Path | None:
    """Returns the file that ``python -m NAME`` would run. Imports nothing."""
    path: Sequence[str] | None = [os.getcwd(), *sys.path]
    origin = None
    for full_name in accumulate(name.split("."), "{}.{}".format):
        specs = (finder.find_spec(full_name, path) for finder in sys.meta_path)
        spec = next(filter(None, specs), None) if path is not None else None
        if spec is None:
            return None
        path, origin = spec.submodule_search_locations, spec.origin
    if path is not None:
        return None if name.endswith("__main__") else _find_module_file(f"{name}.__main__")
    return Path(origin) if origin else None
