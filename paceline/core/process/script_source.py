"""Finds a script's file, and reads the strings and imports of Python files. Runs no code of the user."""

from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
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
    attributes: set[str] = field(default_factory=set)  # of imports; ``from a import b as c; c.d`` gives "a.b.d"


def parse_source(file: Path, content: bytes) -> ParsedSource:
    """Returns what the Python file mentions; nothing if it has a syntax error."""
    source = ParsedSource()
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns again when it runs the file
            tree = ast.parse(content)
    except (SyntaxError, ValueError, RecursionError):
        return source
    imports_by_variable, attributes = dict[str, str](), set[tuple[str, str]]()
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=value, attr=path):
                while isinstance(value, ast.Attribute):
                    path, value = f"{value.attr}.{path}", value.value
                if isinstance(value, ast.Name):
                    attributes.add((value.id, path))
            case ast.Constant(value=str(text)):
                source.string_literals.add(text)
            case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)):
                source.declared_names.add(name)
            case ast.Import(names=names):
                source.imports.update(alias.name for alias in names)
                for alias in names:
                    package = alias.name.partition(".")[0]
                    imports_by_variable[alias.asname or package] = alias.name if alias.asname else package
            case ast.ImportFrom(module=module, names=names, level=0):
                source.imports.update(f"{module}.{alias.name}" for alias in names)
                imports_by_variable |= {alias.asname or alias.name: f"{module}.{alias.name}" for alias in names}
            case ast.ImportFrom(module=module, names=names, level=level) if level <= len(file.parents):
                for alias in names:
                    source.relative_import_files.update(
                        files_run_by_import(file.parents[level - 1], f"{module or ''}.{alias.name}")
                    )
    source.attributes.update(
        f"{imports_by_variable[variable]}.{path}" for variable, path in attributes if variable in imports_by_variable
    )
    return source


def find_imported_names(program: Script, libraries: Collection[str]) -> set[str]:
    """Returns the dotted names that the script and the user's own modules import, or use as attributes of an import.

    A module is the user's own if it is beside the script, in the package that ``-m`` runs, or outside site-packages
    (PYTHONPATH, an editable install). The packages in ``libraries`` are never read, wherever they are.
    """
    main = find_script_file(program)
    if main is None:
        return set()
    module = program.args[0] if str(program.path) == MODULE_FLAG else ""
    directory = Path.cwd() if module else main.resolve().parent

    def find_own_files(name: str) -> list[Path]:
        package = name.partition(".")[0]
        if package in libraries:
            return []
        files = [*files_run_by_import(directory, name)] or _find_files_on_python_path(name)
        is_main_package = package == module.partition(".")[0]
        return [file for file in files if is_main_package or not {"site-packages", "dist-packages"} & {*file.parts}]

    names, attributes = {module} - {""}, set[str]()
    pending, visited = [main, *(find_own_files(module) if module else ())], set[Path]()
    while pending:
        if (file := pending.pop()) in visited:
            continue
        visited.add(file)
        with suppress(OSError):
            source = parse_source(file, file.read_bytes())
            pending += source.relative_import_files
            pending += (own_file for name in source.imports - names for own_file in find_own_files(name))
            names |= source.imports
            attributes |= source.attributes
    return names | attributes


def _find_files_on_python_path(name: str) -> list[Path]:
    """Returns the files outside the standard library that ``import NAME`` runs. Imports nothing."""
    package, _, submodule = name.partition(".")
    if package in sys.stdlib_module_names:
        return []
    spec = next(filter(None, (finder.find_spec(package, None) for finder in sys.meta_path)), None)
    if spec is None:
        return []
    files = [Path(spec.origin)] if spec.origin and spec.origin.endswith(".py") else []
    for directory in spec.submodule_search_locations or ():
        files += files_run_by_import(Path(directory), submodule)
    return files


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
