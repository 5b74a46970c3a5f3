"""Claims about the options whose value is a list: --env, --include-files and --exclude-files."""

import shlex
from pathlib import Path

import pytest

from paceline.cli.commands.export_values import format_option_value, options_to_flags
from paceline.cli.parsing.command_line import command_with_options, parse_command_line
from paceline.cli.parsing.options import LIST_OPTIONS, env_var_name, resolve_options
from paceline.config import Job
from paceline.config.config_file import dump_config
from paceline.errors import UsageError

ITEMS = ("TOKEN", "EMPTY=", "ODD=a,b 'c' \"d\"\n$e=\\ #ü")


def parse_job(*words: str, config: str | None = None) -> Job:
    return resolve_options(parse_command_line(words)[2], {}, config).to_job("train")


@pytest.mark.parametrize("option", LIST_OPTIONS)
def test_list_is_same_as_flags_variable_and_config_key(option: str, tmp_path: Path) -> None:
    job = Job("train", **{option: ITEMS})
    assert parse_job("run", *options_to_flags(job, [option]), "train.py") == job
    assert parse_job(*shlex.split(command_with_options(["run", "train.py"], {option: ITEMS}))[1:]) == job
    assert resolve_options({}, {env_var_name(option): format_option_value(job, option)}).to_job("train") == job
    (tmp_path / "config.toml").write_text(dump_config(job, "train.py", ()))
    assert parse_job("resume", config=str(tmp_path / "config.toml")) == job


@pytest.mark.parametrize(("value", "expected"), [("OTHER", ("OTHER",)), ("", ())])
def test_flag_replaces_list_of_resumed_run(value: str, expected: tuple[str, ...], tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('env = ["TOKEN"]')
    assert parse_job("resume", "--env", value, config=str(tmp_path / "config.toml")).env == expected


def test_env_after_script_belongs_to_script() -> None:
    assert parse_command_line(["run", "train.py", "--env", "Pong"])[1:] == (["train.py", "--env", "Pong"], {})


@pytest.mark.parametrize("item", ["sk-secret", "=secret", "A,B", "A=secret\0", "PACELINE_JOB_KEY=secret", "RANK"])
def test_env_refuses_bad_item_without_quoting_value(item: str) -> None:
    with pytest.raises(UsageError) as raised:
        Job("train", env=(item,))
    assert "secret" not in str(raised.value)
