"""Finds a script's file, and searches its source code for command-line options. Does not run the script."""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path

from paceline.engine.process.program import MODULE, Script

_PARSERS = re.compile(
    rb"\bargv\b|argparse|Parser\b|parse_args|"
    rb"\b(?:absl|click|docopt|draccus|fire|getopt|gin|hydra|lightning|plac|sacred|simple_parsing|typer|tyro)\b"
)


def file_of(program: Script) -> Path | None:
    """Returns the script's file, or None if it does not exist. For a folder, returns the ``__main__.py`` in it."""
    if str(program.path) == MODULE:
        return _module(program.args[0]) if program.args else None
    path = program.path.absolute()
    file = path / "__main__.py" if path.is_dir() else path
    return file if file.is_file() else None


def words_of(program: Script) -> set[str]:
    """Returns all words in the script that could be names of its command-line options, such as "batch-size".

    These are the strings (``"--lr"``), parameters and annotated names (``lr: float``) in the script, and in the modules
    that it imports from its own folder.
    """
    return {word.strip("-").replace("_", "-") for words in words_by_file(program).values() for word in words}


def words_by_file(program: Script) -> dict[Path, set[str]]:
    """Maps the script's file, and each module that it imports from its own folder, to the string constants, parameter
    names and annotated names in that file."""
    main = file_of(program)
    if main is None:
        return {}
    folder = Path.cwd() if str(program.path) == MODULE else main.parent
    found: dict[Path, set[str]] = {}
    files = [main]
    while files:
        file = files.pop()
        if file in found:
            continue
        words = found[file] = set()
        try:
            tree = ast.parse(file.read_bytes())
        except (OSError, SyntaxError, ValueError):
            continue
        for node in ast.walk(tree):
            match node:
                case ast.Constant(value=str(text)) | ast.arg(arg=text) | ast.AnnAssign(target=ast.Name(id=text)):
                    words.add(text)
                case ast.Import(names=names):
                    for alias in names:
                        files += _files(folder, alias.name.split("."))
                case ast.ImportFrom(module=module, names=names, level=level):
                    start = [file, *file.parents][level] if level else folder
                    for alias in names:
                        files += _files(start, [*(module or "").split("."), alias.name])
    return found


def reads_arguments(program: Script) -> bool:
    """Returns False if the script ignores its command line: neither it nor the modules that it imports from its own
    folder use ``sys.argv`` or a parser."""
    files = words_by_file(program)
    return not files or any(_PARSERS.search(file.read_bytes()) for file in files)


def _files(folder: Path, parts: Sequence[str]) -> Iterator[Path]:
    """Yields the files in ``folder`` that ``import a.b`` runs, for ``parts`` = ["a", "b"]."""
    for part in filter(None, parts):
        for file in (folder / f"{part}.py", folder / part / "__init__.py"):
            if file.is_file():
                yield file
        folder /= part


def _module(name: str) -> Path | None:
    """Returns the file that ``python -m NAME`` would run. Imports nothing."""
    path: Sequence[str] | None = [os.getcwd(), *sys.path]
    origin = None
    for full in accumulate(name.split("."), "{}.{}".format):
        specs = (finder.find_spec(full, path) for finder in sys.meta_path)
        spec = next(filter(None, specs), None) if path is not None else None
        if spec is None:
            return None
        path, origin = spec.submodule_search_locations, spec.origin
    if path is not None:
        return None if name.endswith("__main__") else _module(f"{name}.__main__")
    return Path(origin) if origin else None
