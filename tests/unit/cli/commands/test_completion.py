"""Claims about completion, as bash does it with the printed script. zsh and fish are not on every machine."""

import subprocess
from pathlib import Path

import pytest

from paceline.cli.commands.completion import print_completion
from paceline.cli.parsing.command_table import COMMANDS, subcommand_names
from paceline.cli.parsing.options import option_descriptions
from paceline.errors import UsageError


def bash_completions(script: str, directory: Path, *words: str) -> set[str]:
    """What bash offers after these words, of which the last may be the beginning of one."""
    typed = " ".join(f"'{word}'" for word in words)
    asked = f"{script}\nCOMP_WORDS=({typed}) COMP_CWORD={len(words) - 1}\n_paceline\necho ${{COMPREPLY[@]}}"
    done = subprocess.run(
        ["bash", "--norc", "-u", "-c", asked], capture_output=True, text=True, cwd=directory, check=True
    )
    assert done.stderr == ""
    return {*done.stdout.split()}


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        (["paceline", ""], {*subcommand_names("")}),
        (["paceline", "re"], {"resume"}),
        (["paceline", "--v"], {"--version"}),
        (["paceline", "runs", ""], {*subcommand_names("runs")}),
        (["paceline", "runs", "list", "--"], {"--help", "--run-dir", "--json"}),
        (["paceline", "run", "--workers", "2", "--check"], {"--checkpoint-every", "--check-first-step"}),
        (["paceline", "run", ""], set()),  # then bash completes the names of files
    ],
)
def test_bash_completes_commands_and_options(
    words: list[str], offered: set[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert print_completion(["bash"], {}) == 0
    assert bash_completions(capsys.readouterr().out, tmp_path, *words) == offered


def test_fish_script_has_line_per_command_and_option(capsys: pytest.CaptureFixture[str]) -> None:
    print_completion(["fish"], {})
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == len(COMMANDS) - 1 + sum(
        len(option_descriptions(command.options)) for command in COMMANDS.values()
    )
    assert "complete -c paceline -n '__fish_seen_subcommand_from scale' -l servers -r -d" in "\n".join(lines)


def test_completion_rejects_unknown_shell() -> None:
    with pytest.raises(UsageError, match="must be bash, zsh or fish"):
        print_completion(["tcsh"], {})
