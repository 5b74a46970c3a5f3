"""``paceline completion``: prints a script that makes a shell complete commands and options."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from paceline.cli.parsing.command_table import COMMANDS, subcommands
from paceline.cli.parsing.options import Flags, descriptions, flag_and_value
from paceline.errors import UsageError

# The completion script for bash. If no command or option matches, `-o default` completes file names instead.
_BASH = """\
_paceline() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} options= commands=
    case "${{COMP_WORDS[*]:1:$((COMP_CWORD - 1))}} " in
{cases}
    esac
    [[ $word == -* ]] || options=$commands
    COMPREPLY=($(compgen -W "$options" -- "$word"))
}}
complete -o default -F _paceline paceline"""
_ZSH = f"autoload -Uz compinit bashcompinit\ncompinit\nbashcompinit\n{_BASH}"


def print_completion(arguments: Sequence[str], flags: Flags) -> int:
    (shell,) = arguments
    if shell not in ("bash", "zsh", "fish"):
        raise UsageError(f"{shell!r} must be bash, zsh or fish", fix="paceline completion bash")
    lines = _fish() if shell == "fish" else [(_ZSH if shell == "zsh" else _BASH).format(cases="\n".join(_cases()))]
    print("\n".join(lines))
    return 0


def _cases() -> Iterator[str]:
    """Yields one branch of bash's ``case`` for each command. ``runs list`` comes before ``runs``."""
    for name in sorted(COMMANDS, reverse=True):
        typed = ["--help", *descriptions(COMMANDS[name].options)]
        options = " ".join(dict.fromkeys(flag_and_value(each)[0] for each in typed))
        yield f'        "{name} "*) options="{options}" commands="{" ".join(subcommands(name))}" ;;'


def _fish() -> Iterator[str]:
    for name, command in COMMANDS.items():
        seen = "; and ".join(f"__fish_seen_subcommand_from {word}" for word in name.split())
        line = f"complete -c paceline -n {shlex.quote(seen or '__fish_use_subcommand')}"
        for last in subcommands(name):
            yield f"{line} -f -a {last} -d {shlex.quote(COMMANDS[f'{name} {last}'.strip()].summary)}"
        for typed, text in descriptions(command.options).items():
            option, value = flag_and_value(typed)
            yield f"{line} -l {option[2:]}{' -r' * bool(value)} -d {shlex.quote(text)}"
