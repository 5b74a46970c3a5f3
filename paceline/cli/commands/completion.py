"""``paceline completion``: prints a script that makes a shell complete commands and options."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from paceline.cli.parsing.command_table import COMMANDS, subcommand_names
from paceline.cli.parsing.options import Flags, option_descriptions, parse_option_label
from paceline.errors import UsageError

# The completion script for bash. If no command or option matches, `-o default` completes file names instead.
_BASH_TEMPLATE = """\
_paceline() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} options= commands=
    case "${{COMP_WORDS[*]:1:$((COMP_CWORD - 1))}} " in
{cases}
    esac
    [[ $word == -* ]] || options=$commands
    COMPREPLY=($(compgen -W "$options" -- "$word"))
}}
complete -o default -F _paceline paceline"""
_ZSH_TEMPLATE = f"autoload -Uz compinit bashcompinit\ncompinit\nbashcompinit\n{_BASH_TEMPLATE}"


def print_completion(arguments: Sequence[str], flags: Flags) -> int:
    (shell,) = arguments
    if shell not in ("bash", "zsh", "fish"):
        raise UsageError(f"{shell!r} must be bash, zsh or fish", fix="paceline completion bash")
    lines = (
        _fish_completion_lines()
        if shell == "fish"
        else [(_ZSH_TEMPLATE if shell == "zsh" else _BASH_TEMPLATE).format(cases="\n".join(_bash_case_branches()))]
    )
    print("\n".join(lines))
    return 0


def _bash_case_branches() -> Iterator[str]:
    """Yields one branch of bash's ``case`` for each command. ``runs list`` comes before ``runs``."""
    for name in sorted(COMMANDS, reverse=True):
        labels = ["--help", *option_descriptions(COMMANDS[name].options)]
        options = " ".join(dict.fromkeys(parse_option_label(label)[0] for label in labels))
        yield f'        "{name} "*) options="{options}" commands="{" ".join(subcommand_names(name))}" ;;'


def _fish_completion_lines() -> Iterator[str]:
    for name, command in COMMANDS.items():
        condition = "; and ".join(f"__fish_seen_subcommand_from {word}" for word in name.split())
        line = f"complete -c paceline -n {shlex.quote(condition or '__fish_use_subcommand')}"
        for subcommand in subcommand_names(name):
            yield f"{line} -f -a {subcommand} -d {shlex.quote(COMMANDS[f'{name} {subcommand}'.strip()].summary)}"
        for label, text in option_descriptions(command.options).items():
            option, value = parse_option_label(label)
            yield f"{line} -l {option[2:]}{' -r' * bool(value)} -d {shlex.quote(text)}"
