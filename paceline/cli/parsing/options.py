"""Defines the options of a run, and collects their values from flags, environment variables and the --config file.

A flag (``--workers``) wins over a variable (``PACELINE_WORKERS``), and a variable over the file.
"""

from __future__ import annotations

import difflib
import os
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, TypeAlias

from paceline import config_file
from paceline.config import (
    ASSIGN_MODES,
    CODECS,
    DEFAULT_COMPENSATION,
    DEPRECATED_OPTION,
    FIELD_ALIASES,
    MAX_PROFILED_STEPS,
    NEVER,
    OPTION_NAMES,
    SCRIPT_KINDS,
    TRACKERS,
    Job,
    option_name,
    translate_old_options,
)
from paceline.config_values import parse_duration_s, parse_layout
from paceline.errors import UsageError, format_warning
from paceline.paces import parse_pace
from paceline.starters.ssh.ssh_hosts import count_workers_on_hosts
from paceline.store_address import parse_run_dir

# Help texts: maps the title of each group in ``--help`` to its options and their descriptions. The key "" holds the
# description of the group itself. docs/cli.md must have the same descriptions.
OptionTable: TypeAlias = Mapping[str, Mapping[str, str]]
# The options on a command line: ``{"run_dir": "runs", "json": True}`` for ``--run-dir runs --json``
Flags: TypeAlias = Mapping[str, Any]

JOB_OPTIONS: OptionTable = {
    "Common": {
        "--workers, -n N": "number of worker processes; with `paceline run` also auto: the best, measured [default: 2]",
        "--pace MODE": "synchronization mode: sync, quorum:K (first K gradients), bounded:S (at most S steps apart), "
        "async, async:H, local:H (average every H steps), local:H:nesterov (DiLoCo); with `paceline run` also "
        "auto: sync or async [default: sync]",
        "--epochs N": "stop after N epochs [default: when the script ends]",
        "--steps N": "stop after N steps [default: when the script ends]",
        "--run-dir DIR": "directory in which each run gets its own directory [default: runs]",
    },
    "Checkpoints and failures": {
        "--checkpoint-every N": "save a checkpoint every N steps, or every 30s, 5m, 2h; never: only at a signal "
        "[default: every 1 to 30 minutes]",
        "--keep-checkpoints N": "number of checkpoints to keep, also when the run is done [default: 2 while it trains]",
        "--restarts N": "replace a worker that dies, at most N times in a row without progress [default: 3]",
        "--min-workers N": "keep training while at least N workers are left [default: all; 1 with --hosts]",
        "--hang-timeout S": "replace a worker that blocks the others for S seconds [default: 600]",
    },
    "Restarted scripts": {
        "--save-variables MB": "restore up to MB megabytes of the script's variables, plus 8 times the model, after a "
        "failure or a resume; 0: none [default: 256]",
        "--allow-changes": "resume although the data or the job differs from the checkpoint's in a way that may spoil "
        "the result [default: off]",
    },
    "Scripts for torchrun": {
        "--script-kind KIND": f"how the script is distributed: {', '.join(SCRIPT_KINDS)}; wrap means by run.wrap "
        "[default: detected from its imports]",
        "--script-env LIST": "variables for Accelerate in every worker: ACCELERATE_MIXED_PRECISION=bf16; separate "
        "several by commas [default: none]",
    },
    "Stopping": {
        "--until-loss X": "stop when the loss reaches X [default: off]",
        "--patience N": "stop after N loss checks without improvement, one every 100 steps and after each epoch "
        "[default: off]",
    },
    "Data": {
        "--data WHERE": "shared: every worker can read all data; own: each worker has its own part; served: worker 0 "
        "sends batches to all workers [default: shared]",
        "--assign HOW": f"how samples are divided among workers: {', '.join(ASSIGN_MODES)} [default: "
        "lease at bounded and async, else round_robin]",
        "--init-weights FILE": "start from the weights in this safetensors file [default: the script's own]",
        "--save-weights FILE": "write the trained weights to this safetensors file [default: none]",
        "--local-parties NAMES": "tables in run.columns that are each read by a separate process: weather,airport "
        "[default: "
        "none]",
        "--party NAME=KEY": "train with another data owner, who has table NAME and the same key file KEY (see paceline "
        "join); for several: A=KEY,B=KEY",
    },
    "Tuning": {
        "--layout HOW": "pipeline:S splits each worker's model by layers over S processes; pipeline:S:M uses M "
        "micro-batches, otherwise up to 4 [default: none]",
        "--threads N": "number of torch threads in each process [default: cores / processes, at most OMP_NUM_THREADS; "
        "1 with --batches-per-step]",
        "--seed N": "seed for torch, numpy, random and the order of samples [default: 0]",
        "--clip X": "clip the global gradient norm to X [default: off]",
        "--split-batches": "divide each batch of the script among the workers: steps, schedules and the result are "
        "those of one process (sync) [default: off]",
        "--batches-per-step V": "make each step of V batches, whichever workers compute them: the weights are "
        "bitwise identical with any number of workers (sync) [default: one batch of each worker]",
        "--audit SHARE": "in this fraction of the steps, let a second worker compute a batch again, and name a worker "
        "that computes wrongly: 0.01 (sync) [default: 0]",
        "--check-first-step HOW": "if several workers will not train as one process: warn, error (end the run) or off "
        "[default: warn]",
        "--balance": "give slower workers smaller parts of each global batch; the result stays the same (sync) "
        "[default: off]",
        "--slow W:Nx": "slow down worker W to 1/N of its speed, to try out unequal workers: 1:3x [default: none]",
        "--staleness-damping": "divide the learning rate by each gradient's staleness (bounded, async) [default: off]",
        "--compensate LAMBDA": "correct stale gradients by delay compensation; the paper uses 0.04 (bounded, async) "
        "[default: off]",
    },
    "Servers and scaling": {
        "--servers K": "number of parameter servers [default: 0, workers update the parameters]",
        "--adapt NUMBERS": "what may change during the run to make it faster: workers, servers, pace (S of bounded:S, "
        "H of local:H); separate several by commas; workers:8 means at most 8 [default: workers with --workers auto]",
        "--max-workers N": "limit for `paceline scale --workers` [default: 2 x workers, at least 8]",
        "--max-servers K": "limit for `paceline scale --servers` [default: 2 x servers]",
        "--embedding-memory SIZE": "memory of each machine for the rows of paceline.Embedding, such as 8GB; other rows "
        "are on disk [default: half of the free memory]",
    },
    "Several machines": {
        "": "These are for --hosts and --engine ray. Under torchrun, set environment variables instead: "
        "PACELINE_CODEC=int4",
        "--hosts LIST": "start a worker on each of these machines over SSH: localhost,10.0.0.7; HOST:N starts N there "
        "[default: none]",
        "--standby WHO": "with --hosts, auto: the next machine continues the run if this one is lost; none: nobody "
        "does [default: auto]",
        "--engine ENGINE": "local: start workers on this machine; ray: on a Ray cluster [default: local]",
        "--ray-address ADDRESS": "address of the Ray cluster [default: the one Ray finds, else a new one here]",
        "--gpus N": "GPUs that Ray gives each worker; with 0.5, two workers share one [default: 0]",
        "--codec HOW": f"compress gradients between machines: {', '.join(CODECS)} [default: none]",
        "--interface WHICH": "network that workers connect to: interface name, address or subnet [default: "
        "the one that SSH or Ray uses]",
        "--port N": "the only port of each machine with --hosts; else the first of one port for each worker "
        "[default: any free]",
        "--insecure": "connect without encryption and authentication [default: off]",
        "--server-hosts N": "number of machines for the parameter servers; own or own:N: 1 or N machines without "
        "workers [default: one per server with Ray, else 1]",
        "--reconnect-timeout S": "wait S seconds for a lost worker to reconnect [default: 60]",
    },
    "Output": {
        "--copy-to ADDRESS": "keep a copy of the newest checkpoint in an object store: s3://bucket/runs "
        "[default: none]",
        "--track NAMES": f"send the loss, the speed and what run.log gets to {', '.join(TRACKERS)}; separate several "
        "by commas [default: none]",
        "--watch-gradients N": "record each layer's gradient norm every N steps, and warn before it vanishes or "
        "explodes [default: off]",
        "--profile N": f"record what each worker does in N steps, at most {MAX_PROFILED_STEPS}, in a file for "
        "https://ui.perfetto.dev [default: off]",
    },
}


def option_to_flag(option: str) -> str:
    return "--" + option_name(option).replace("_", "-")


def env_var_name(option: str) -> str:
    return "PACELINE_" + option_name(option).upper()


def flag_to_job_field(flag: str) -> str:
    """Returns ``run_dir`` for ``--run-dir``, and ``keep`` for ``--keep-checkpoints``."""
    name = flag[2:].replace("-", "_")
    return FIELD_ALIASES.get(name, name)


def _current_and_legacy_env_names(option: str) -> list[str]:
    """Returns the name of the option's environment variable, then its former name, which exported jobs may
    still use."""
    return [env_var_name(option), *(["PACELINE_" + option.upper()] if option in OPTION_NAMES else [])]


def option_descriptions(table: OptionTable) -> dict[str, str]:
    """Returns all options of the table without their groups: ``{"--workers, -n N": "number of ..."}``."""
    return {label: text for options in table.values() for label, text in options.items() if label}


def parse_option_label(label: str) -> tuple[str, str]:
    """Returns ``("--workers", "N")`` for ``--workers, -n N``, and ``("--json", "")`` for ``--json``."""
    flag, *rest = label.replace(",", "").split(" ")
    return flag, next((word for word in rest if not word.startswith("-")), "")


_DESCRIPTIONS = {
    flag_to_job_field(parse_option_label(label)[0]): text for label, text in option_descriptions(JOB_OPTIONS).items()
}
OPTION_FIELDS = (*_DESCRIPTIONS, DEPRECATED_OPTION)
OUTPUT_SWITCHES = ("dry_run", "quiet", "json")
_NON_OPTION_ENV_VARS = ("config", "resume", "job_key", "job_key_file", "groups", "devices", "slurm_progress_file")


@dataclass(frozen=True)
class RunOptions:
    """The options of a run. ``sources`` maps each option to the flag, variable or file that set it, or to "default"."""

    values: Mapping[str, Any]
    sources: Mapping[str, str]
    script: str | None = None  # path of the script, if the --config file names one
    args: tuple[str, ...] = ()

    def is_set_by_user(self, option: str) -> bool:
        return self.sources[option] not in ("default", "the script")

    def to_job(self, name: str) -> Job:
        try:
            return Job(name=name, **self.values)
        except UsageError as error:
            sources = [self.sources.get(option, "") for option, value in error.options.items() if value is None]
            variables = [source for source in sources if source.startswith(env_var_name(""))]
            if variables and self.values.get("script_kind"):
                # The option comes from an environment variable, so the fix is to unset that variable, not to remove a
                # flag.
                error.fix = f"unset {' '.join(variables)}"
                error.options = {}
            raise


@dataclass(frozen=True, kw_only=True)
class OutputFlags:
    """The options that decide what a command prints."""

    dry_run: bool = False
    quiet: bool = False
    json: bool = False
    all: bool = False


def default_value_text(option: str) -> str:
    return _DESCRIPTIONS[option].partition(" [default: ")[2].removesuffix("]")


def resolve_options(
    flags: Flags,
    environment: Mapping[str, str],
    config: str | None = None,
    defaults: Mapping[str, object] | None = None,
) -> RunOptions:
    """Collects the values of all options. ``config``: path of a config.toml. ``defaults``: values for options that are
    not set. Raises UsageError, ConfigError."""
    config = config or flags.get("config") or environment.get(env_var_name("config")) or None
    file = config_file.load_config(Path(config)) if config else {}
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for option in OPTION_FIELDS:
        if option in flags:
            values[option] = parse_option_value(option, flags[option], option_to_flag(option))
            sources[option] = option_to_flag(option)
        elif name := next(filter(environment.get, _current_and_legacy_env_names(option)), None):
            values[option] = parse_option_value(option, environment[name], name)
            sources[option] = name
        elif option in file:
            values[option] = file[option]
            sources[option] = str(config)
        else:
            sources[option] = "default"
            if defaults and option in defaults:
                values[option] = defaults[option]
    if values.get("hosts") and values.get("engine", "local") in ("local", "ssh"):
        fields = translate_old_options(values)
        num_server_only_hosts = max(fields.get("server_hosts", 1), 1) if fields.get(DEPRECATED_OPTION) else 0
        num_stages, _ = parse_layout(values.get("layout", "none"))
        workers = count_workers_on_hosts(values["hosts"], num_stages, num_server_only_hosts)
        values |= {"engine": "ssh", "workers": workers, "max_workers": workers}
    if isinstance(values.get("server_hosts"), str):  # `--server-hosts own` also sets servers_apart
        sources[DEPRECATED_OPTION] = sources["server_hosts"]
    script = file.get("script")
    args = file.get("args", ())
    assert script is None or isinstance(script, str)
    assert isinstance(args, tuple)
    return RunOptions(values, sources, script, args)


def unknown_env_var_warnings(environment: Mapping[str, str]) -> list[str]:
    """Returns a warning for each unknown variable that begins with PACELINE_."""
    known_names = [
        name
        for option in (*OPTION_FIELDS, *OUTPUT_SWITCHES, *_NON_OPTION_ENV_VARS)
        for name in _current_and_legacy_env_names(option)
    ]
    warnings = []
    for name in sorted(environment):
        if name.startswith(env_var_name("")) and name not in known_names:
            matches = difflib.get_close_matches(name, known_names, n=1, cutoff=0.8)
            fix = f"export {matches[0]}={shlex.quote(environment[name])}" if matches else f"unset {name}"
            warnings.append(format_warning(f"paceline does not know the variable {name}", fix=fix))
    return warnings


def options_set_to_auto(flags: Flags, environment: Mapping[str, str]) -> list[str]:
    """Returns which of the options "workers" and "pace" are set to ``auto``, and so must be chosen by a benchmark."""
    return [name for name in ("workers", "pace") if flags.get(name, environment.get(env_var_name(name))) == "auto"]


def runs_root_directory(flags: Flags) -> Path:
    return parse_run_dir(flags.get("run_dir") or os.environ.get("PACELINE_RUN_DIR") or "runs")


def int_option(flags: Flags, option: str, default: int | None = None) -> Any:
    """Returns an option's value as a number, or ``default`` if the option is not given. Raises UsageError."""
    return parse_option_value(option, flags[option], option_to_flag(option)) if option in flags else default


def resolve_output_flags(flags: Flags, environment: Mapping[str, str]) -> OutputFlags:
    """Returns the output options, from flags and environment variables (``PACELINE_JSON=1``). Raises UsageError."""
    env_switches = {
        name: parse_option_value(name, environment.get(env_var_name(name), ""), env_var_name(name))
        for name in OUTPUT_SWITCHES
    }
    return OutputFlags(
        **{name: bool(flags.get(name)) or env_switches.get(name, False) for name in (*OUTPUT_SWITCHES, "all")}
    )


def parse_option_value(option: str, text: str | bool, source: str) -> Any:
    """Converts an option's text to its value. ``source``: name of the flag or variable, for the error message."""
    if isinstance(text, bool):
        return text
    convert, expected, example = _PARSER_BY_OPTION.get(option, _INT_PARSER)
    try:
        return convert(text)
    except ValueError:
        fix = f"unset {source}" if source in _current_and_legacy_env_names(option) else ""
        raise UsageError(f"{source} is {text!r}; it must be {expected}", fix=fix, options={option: example}) from None


def example_option_value(option: str) -> str:
    """Returns a valid value of an option, to show in an error message, or "" if the value can be any text."""
    return str(_PARSER_BY_OPTION.get(option, _INT_PARSER)[2])


def _parse_bool(text: str) -> bool:
    if text.strip().lower() in ("", "0", "false", "no", "off"):
        return False
    if text.strip().lower() in ("1", "true", "yes", "on"):
        return True
    raise ValueError


def _parse_server_hosts(text: str) -> int | str:
    return text if text.strip().lower().startswith("own") else int(text)


def _parse_steps_or_duration(text: str) -> int | str:
    return text if text == NEVER or parse_duration_s(text) else int(text)


# (parser, description of valid values, an example).
_ValueParser: TypeAlias = tuple[Callable[[str], object], str, object]
_JOB_FIELD_TYPES = {field.name: str(field.type) for field in fields(Job)}
BOOLEAN_OPTIONS = [name for name, kind in _JOB_FIELD_TYPES.items() if kind == "bool"]
_INT_PARSER: _ValueParser = (int, "an integer", 2)
_TEXT_PARSER: _ValueParser = (str, "text", "")
_PARSER_BY_OPTION: dict[str, _ValueParser] = {
    **dict.fromkeys((*BOOLEAN_OPTIONS, *OUTPUT_SWITCHES), (_parse_bool, "1 or 0", True)),
    **{name: _TEXT_PARSER for name, kind in _JOB_FIELD_TYPES.items() if "str" in kind},
    "hosts": (str, "a list of machines", "localhost,10.0.0.7"),
    **dict.fromkeys(("config", "image", "key", "kind", "output", "peer", "rate"), _TEXT_PARSER),
    "gpus": (float, "a number", 1),
    "return_timeout": (float, "a number of seconds", 60),
    "compensate": (float, "a number", DEFAULT_COMPENSATION),
    "audit": (float, "a fraction from 0 to 1", 0.01),
    "clip": (float, "a number", 1.0),
    "hang_timeout": (float, "a number of seconds", 600),
    "checkpoint_every": (_parse_steps_or_duration, "a number of steps, a time (30s, 5m, 2h) or never", "5m"),
    "pace": (parse_pace, "a pace", "sync"),
    "server_hosts": (_parse_server_hosts, "an integer, own or own:N", 2),
    "until_loss": (float, "a number", 0.1),
    "run_dir": (parse_run_dir, "a directory", "runs"),
}
