"""Searches a script's source code for command-line options. Does not run the script."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from paceline.core.process.entrypoint import MODULE, Script
from paceline.core.process.script_source import file_of, module_files, parse

_PARSERS = re.compile(
    rb"\bargv\b|argparse|Parser\b|parse_args|"
    rb"\b(?:absl|click|docopt|draccus|fire|getopt|gin|hydra|lightning|plac|sacred|simple_parsing|typer|tyro)\b"
)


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
    directory = Path.cwd() if str(program.path) == MODULE else main.parent
    found: dict[Path, set[str]] = {}
    files = [main]
    while files:
        file = files.pop()
        if file in found:
            continue
        found[file] = set()
        with suppress(OSError):
            source = parse(file, file.read_bytes())
            found[file] = source.strings | source.names
            files += [
                *source.relative_imports,
                *(one for name in source.imports for one in module_files(directory, name)),
            ]
    return found


def reads_arguments(program: Script) -> bool:
    """Returns False if the script ignores its command line: neither it nor the modules that it imports from its own
    folder use ``sys.argv`` or a parser."""
    files = words_by_file(program)
    return not files or any(_PARSERS.search(file.read_bytes()) for file in files)
