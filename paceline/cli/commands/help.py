"""Prints ``--help`` as plain text in two columns.

``--help`` explains the common options and lists the names of the others. ``--help-all`` explains every option.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping

from rich.text import Text

from paceline.cli.parsing.command_table import COMMANDS, GROUPS, subcommands
from paceline.cli.parsing.options import flag_and_value
from paceline.cli.terminal.output import screen
from paceline.cli.terminal.terminal_text import folded

MAX_CELLS = 100  # length of the longest line, even if the terminal is wider
_LABEL_CELLS = 22
# Groups of options for which ``--help`` lists only the names, without explanations
_RARE = ("Restarted scripts", "Stopping", "Data", "Tuning", "Servers and scaling", "Several machines", "Output")


def print_help(name: str, *, everything: bool) -> None:
    command, ours = COMMANDS[name], screen()
    width = min(ours.width, MAX_CELLS)
    cells = max(map(len, subcommands(name)), default=_LABEL_CELLS)

    def section(title: str, rows: Mapping[str, str]) -> None:
        if rows:
            ours.print(f"\n{title}:", style="bold")
            ours.print(
                "\n".join(_two_columns(label, text, cells, width) for label, text in rows.items()), soft_wrap=True
            )

    usage = "\n       ".join(" ".join(filter(None, ["paceline", name, line])) for line in command.usage.splitlines())
    ours.print(f"Usage: {usage}\n\n{textwrap.fill(command.summary, width)}", soft_wrap=True)
    for title, commands in (GROUPS if not name else {"Commands": subcommands(name)}).items():
        section(title, {last: COMMANDS[f"{name} {last}".strip()].summary for last in commands})
    section("Arguments", command.arguments)
    rare = {}
    for title, options in command.options.items():
        flags = {typed: flag_and_value(typed)[0] for typed in options}
        if everything or not (command.explained or title in _RARE):
            section(title, options)
        elif command.explained:
            section(title, {typed: options[typed] for typed, flag in flags.items() if flag in command.explained})
        else:
            rare[title] = ", ".join(filter(None, flags.values()))
    section("More options, explained by --help-all", rare)
    if command.epilogue:
        paragraphs = re.sub(r"(?<=\S)\n(?=\S)", " ", command.epilogue)
        ours.print(folded(Text(f"\n{paragraphs}"), width), soft_wrap=True)


def _two_columns(label: str, text: str, cells: int, width: int) -> str:
    if not label:
        return textwrap.fill(text, width, initial_indent="  ", subsequent_indent="  ")
    indent = " " * (cells + 4)
    most = min(34, width - len(indent))  # a "[default: ...]" of up to this many characters is never wrapped
    text = re.sub(
        r"\[default: [^]]+\]", lambda found: found[0].replace(" ", "\xa0" if len(found[0]) <= most else " "), text
    )
    first = f"  {label:{cells}}  "
    if len(label) > cells:
        first = f"{first.rstrip()}\n{indent}"
    lines = textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return first + lines.replace("\xa0", " ").removeprefix(indent)
