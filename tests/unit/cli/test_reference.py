"""docs/cli.md has a row for each command, option, exit code and key. A failure shows the rows to add or to delete."""

import re

import msgspec
import pytest

from paceline import errors, events
from paceline.cli.parsing.command_line import ALIASES, FORMER_FLAGS
from paceline.cli.parsing.command_table import COMMANDS
from paceline.cli.parsing.options import JOB_OPTIONS, descriptions, flag_and_value, variable
from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "cli.md").read_text(encoding="utf-8")
ROWS = [tuple(line.strip("| ").split(" | ")) for line in PAGE.splitlines() if line.startswith("| `")]


def test_every_command_has_its_row() -> None:
    commands = {
        (f"`{name} {command.usage.splitlines()[0]}`", command.summary)
        for name, command in COMMANDS.items()
        if command.usage != "COMMAND"
    }
    assert commands - {*ROWS} == set()


def test_options_have_the_same_descriptions_as_in_help() -> None:
    told = {
        (f"`{typed}`", *reversed(text.removesuffix("]").partition(" [default: ")[::2]))
        for name, command in COMMANDS.items()
        if name not in ("", "resume")  # the help of resume has no defaults
        for typed, text in descriptions(command.options).items()
    }
    assert told == {(row[0], row[-2].strip(), row[-1]) for row in ROWS if row[0].startswith("`--") and len(row) > 2}


def test_options_of_a_run_have_their_variable_and_config_key() -> None:
    names = {typed: flag_and_value(typed)[0][2:].replace("-", "_") for typed in descriptions(JOB_OPTIONS)}
    told = {(f"`{typed}`", f"`{variable(name)}`", f"`{name}`") for typed, name in names.items()}
    assert told - {row[:3] for row in ROWS} == set()


def test_other_names_of_options_and_exit_codes_have_their_rows() -> None:
    codes = re.findall(r"^\W*(\w+) +(\d+) +(.+)$", errors.__doc__ or "", re.MULTILINE)
    assert {(f"`{theirs}`", f"`{ours}`") for theirs, ours in (ALIASES | FORMER_FLAGS).items()} - {*ROWS} == set()
    assert [row for code in codes if (row := "| {1} | {2} | `{0}` |".format(*code)) not in PAGE] == []


@pytest.mark.parametrize(
    ("title", "record"),
    [
        ("## The object of `--json`", events.Summary),
        ("A line of `metrics.jsonl`:", events.Metric),
        ("A line of `events.jsonl`:", events.Notice),
        ("`run.json`:", events.RunInfo),
    ],
)
def test_every_key_of_a_file_is_explained(title: str, record: type[msgspec.Struct]) -> None:
    table = PAGE.partition(f"\n{title}\n")[2].partition("\n| ---")[2].partition("\n\n")[0]
    assert {*record.__struct_fields__} - {*re.findall(r"^\| `(\w+)`", table, re.MULTILINE)} == set()
