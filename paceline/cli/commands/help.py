"""Prints ``--help`` as plain text in two columns.

``--help`` explains the options that most users need. ``--help-all`` explains every option.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping

from rich.text import Text

from paceline.cli.parsing.command_table import COMMAND_GROUPS, COMMANDS, subcommand_names
from paceline.cli.parsing.options import option_descriptions, parse_option_label
from paceline.cli.terminal.output import create_screen
from paceline.cli.terminal.terminal_text import wrap_text

MAX_LINE_WIDTH = 100  # length of the longest line, even if the terminal is wider
_LABEL_WIDTH = 22
# ``--help-all`` lists these option groups last, in this order: the core first, further features at the end.
_LAST_GROUPS = (
    "Several machines",
    "Servers and scaling",
    "Checkpoints and failures",
    "Restarted scripts",
    "Unchanged scripts",
    "Output",
    "Stopping",
    "Data",
    "Tuning",
    "Further features",
)


def print_help(name: str, *, show_all: bool) -> None:
    command = COMMANDS[name]
    screen = create_screen()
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
    is_shortened = bool(command.flags_in_short_help) and not show_all
    if is_shortened:
        rows = {parse_option_label(row[0])[0]: row for row in option_descriptions(command.options).items()}
        rows |= {flag: (rows[flag][0], text) for flag, text in command.short_descriptions.items()}
        print_section("Common options", dict(rows[flag] for flag in command.flags_in_short_help))
    else:
        for title in (*(title for title in command.options if title not in _LAST_GROUPS), *_LAST_GROUPS):
            print_section(title, command.options.get(title, {}))
    more = f"All options: paceline {name} --help-all" if is_shortened else command.notes_in_full_help
    for text in filter(None, (command.epilogue, more)):
        paragraphs = re.sub(r"(?<=\S)\n(?=\S)", " ", text)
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
