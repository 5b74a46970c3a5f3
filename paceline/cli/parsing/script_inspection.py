"""Searches a script's source code for command-line options and a training loop. Does not run the script."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

from paceline.core.process.entrypoint import MODULE_FLAG, Script
from paceline.core.process.script_source import files_run_by_import, find_script_file, walk_modules
from paceline.core.process.user_traceback import is_user_file

_ARG_PARSER_PATTERN = re.compile(
    rb"\bargv\b|argparse|Parser\b|parse_args|"
    rb"\b(?:absl|click|docopt|draccus|fire|getopt|gin|hydra|lightning|plac|sacred|simple_parsing|typer|tyro)\b"
)


def possible_option_names(program: Script) -> set[str]:
    """Returns all words in the script that could be names of its command-line options, such as "batch-size".

    These are the strings (``"--lr"``), parameters and annotated names (``lr: float``) in the script, and in the modules
    that it imports from its own directory.
    """
    return {
        word.strip("-").replace("_", "-") for words in literals_and_names_by_file(program).values() for word in words
    }


def literals_and_names_by_file(program: Script) -> dict[Path, set[str]]:
    """Maps the script's file, and each module that it imports from its own directory, to the string constants,
    parameter names and annotated names in that file. In a large project, the most deeply imported modules get empty
    sets."""
    main = find_script_file(program)
    if main is None:
        return {}
    directory = Path.cwd() if str(program.path) == MODULE_FLAG else main.parent
    sources = walk_modules([main], partial(files_run_by_import, directory))
    return {file: {*source.string_literals, *source.declared_names} for file, source in sources.items()}


def has_own_training_loop(program: Script) -> bool:
    """True if the script, or a module in its directory, calls ``backward``. False for installed code."""
    files = filter(is_user_file, map(str, literals_and_names_by_file(program)))
    return any(b".backward(" in Path(file).read_bytes() for file in files)


def script_reads_arguments(program: Script) -> bool:
    """Returns False if the script ignores its command line: neither it nor the modules that it imports from its own
    directory use ``sys.argv`` or a parser."""
    files = literals_and_names_by_file(program)
    return not files or any(_ARG_PARSER_PATTERN.search(file.read_bytes()) for file in files)
