"""Prints ``--help`` as plain text in two columns.

``--help`` explains the common options and lists the names of the others. ``--help-all`` explains every option.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping

from rich.text import Text

from paceline.cli.parsing.command_table import COMMAND_GROUPS, COMMANDS, subcommand_names
from paceline.cli.parsing.options import parse_option_label
from paceline.cli.terminal.output import create_screen
from paceline.cli.terminal.terminal_text import wrap_text

MAX_LINE_WIDTH = 100  # length of the longest line, even if the terminal is wider
_LABEL_WIDTH = 22
# Groups of options for which ``--help`` lists only the names, without explanations
_RARE_OPTION_GROUPS = (
    "Restarted scripts",
    "Scripts for torchrun",
    "Stopping",
    "Data",
    "Tuning",
    "Servers and scaling",
    "Several machines",
    "Output",
)


def print_help(name: str, *, show_all: bool) -> None:
    command, screen = COMMANDS[name], create_screen()
    width = min(screen.width, MAX_LINE_WIDTH)
    label_width = max(map(len, subcommand_names(name)), default=_LABEL_WIDTH)

    def print_section(title: str, rows: Mapping[str, str]) -> None:
        if rows:
            screen.print(f"\n{title}:", style="bold")
            screen.print(
                "\n".join(_format_two_columns(label, text, label_width, width) for label, text in rows.items()),
                soft_wrap=True,
            )

    usage = "\n       ".join(" ".join(filter(None, ["paceline", name, line])) for line in command.usage.splitlines())
    screen.print(f"Usage: {usage}\n\n{textwrap.fill(command.summary, width)}", soft_wrap=True)
    for title, commands in (COMMAND_GROUPS if not name else {"Commands": subcommand_names(name)}).items():
        print_section(title, {subcommand: COMMANDS[f"{name} {subcommand}".strip()].summary for subcommand in commands})
    print_section("Arguments", command.arguments)
    rare_groups = {}
    for title, options in command.options.items():
        flags = {label: parse_option_label(label)[0] for label in options}
        if show_all or not (command.flags_in_short_help or title in _RARE_OPTION_GROUPS):
            print_section(title, options)
        elif command.flags_in_short_help:
            print_section(
                title, {label: options[label] for label, flag in flags.items() if flag in command.flags_in_short_help}
            )
        else:
            rare_groups[title] = ", ".join(filter(None, flags.values()))
    print_section("More options, explained by --help-all", rare_groups)
    if command.epilogue:
        paragraphs = re.sub(r"(?<=\S)\n(?=\S)", " ", command.epilogue)
        screen.print(wrap_text(Text(f"\n{paragraphs}"), width), soft_wrap=True)


def _format_two_columns(label: str, text: str, label_width: int, width: int) -> str:
    if not label:
        return textwrap.fill(text, width, initial_indent="  ", subsequent_indent="  ")
    indent = " " * (label_width + 4)
    max_unwrapped = min(34, width - len(indent))  # a "[default: ...]" of up to this many characters is never wrapped
    text = re.sub(
        r"\[default: [^]]+\]",
        lambda match: match[0].replace(" ", "\xa0" if len(match[0]) <= max_unwrapped else " "),
        text,
    )
    prefix = f"  {label:{label_width}}  "
    if len(label) > label_width:
        prefix = f"{prefix.rstrip()}\n{indent}"
    lines = textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return prefix + lines.replace("\xa0", " ").removeprefix(indent)
