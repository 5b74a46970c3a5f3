"""Runs the command ``paceline``, and turns errors into exit codes."""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from pkgutil import resolve_name
from typing import NoReturn

import paceline
from paceline.cli.commands.help import print_help
from paceline.cli.parsing.command_line import command_of, parse, split
from paceline.cli.parsing.command_table import COMMANDS
from paceline.cli.parsing.options import show_flags
from paceline.cli.terminal.output import print_json, report, result
from paceline.cli.terminal.safe_stdio import open_closed, outlive
from paceline.core.launcher.interrupts import Interrupts
from paceline.errors import Interrupted, PacelineError, UsageError

_HELP = ("-h", "--help", "--help-all")
# Commands that train; with --json, they print a JSON result even after an error
_TRAINING = ("run", "resume", "demo", "plan", "lr-find", "compare")


def main(tokens: Sequence[str] | None = None) -> NoReturn:
    """Runs a command line, and exits with its code. ``tokens``: the words after ``paceline``; None: ``sys.argv``."""
    typed = list(sys.argv[1:] if tokens is None else tokens)
    open_closed()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # prints "?" where the terminal's encoding lacks a character
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, Interrupts().raise_if_new)
    if typed and typed[0] in _TRAINING:
        outlive()
    try:
        code = answer(typed)
        sys.stdout.flush()
    except BrokenPipeError:  # stdout was closed, as by `paceline runs list | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 1
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a Ctrl-C while Python exits would print a traceback
    sys.exit(code)


def answer(tokens: list[str]) -> int:
    """Runs a command line, prints its error if there is one, and returns the exit code."""
    ours: list[str] = []
    try:
        ours, _ = split(tokens)
        words = [token for token in ours if token not in _HELP]
        if tokens in ([], ["export"]) or (words != ours and (not words or command_of(words))):
            print_help(command_of(words), everything="--help-all" in ours)
            return 0
        if "--version" in ours:
            print(f"paceline {paceline.__version__}")
            return 0
        name, arguments, flags = parse(tokens)
        # Import the command's module only now, so that `paceline --help` does not wait for torch.
        function = resolve_name(COMMANDS[name].function)
        return int(function(arguments, flags))
    except PacelineError as error:
        failure = error
    except KeyboardInterrupt:
        failure = Interrupted("stopped by Ctrl-C")
    if tokens and tokens[0] in _TRAINING and _wants_json(ours):
        print_json(result(None, None, failure, {}))
    report(failure, sys.stderr, tokens)
    return failure.exit_code


def _wants_json(ours: Sequence[str]) -> bool:
    with suppress(UsageError):  # raised for an invalid value of PACELINE_JSON
        return "--json" in ours or show_flags({}, os.environ).json
    return False
