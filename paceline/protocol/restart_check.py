"""Defines the trials of ``paceline check``, and decides whether a trial with a fault matches a fault-free one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from paceline.errors import format_names

TRIAL_ENV_VAR = "_PACELINE_CHECK"  # holds a ``Trial`` as JSON
STATE_FILE = "state.msgpack"
FAULT_FILE = "fault"  # holds the step in which the fault was injected
UNRESTORED_FILE = "unrestored"  # has a line for each value that a worker has reported as not restored exactly
STEPS_FILE = "steps"  # has a byte for each step of worker 0


class Trial(msgspec.Struct, frozen=True):
    """Settings of one trial run of ``paceline check``. Steps count from 1; step 0 means never."""

    directory: str  # where the trial writes its results
    fault: Literal["", "interrupt", "kill"] = ""  # the fault that is injected once, into worker 0
    fault_step: int = 0
    # Seconds of training after which the fault is injected even if ``fault_step`` is not reached; 0: no time limit.
    fault_after_s: float = 0.0
    compared_step: int = 0  # worker 0 writes its ``ScriptChecksums`` before this step's update
    exit_step: int = 0
    has_no_replay: bool = False  # True: save the script's variables just before the fault, so that no batch is replayed


class ScriptChecksums(msgspec.Struct):
    parameters: dict[str, int] = {}
    buffers: dict[str, int] = {}
    variables: dict[str, int] = {}  # "name" or "name.attribute.key" -> checksum
    derived_names: dict[str, list[str]] = {}  # variable -> the variables that the script computes from it
    sampled_values: dict[str, list[float]] = {}  # for the keys of numbers and tensors above: some of their values
    unread_names: list[str] = []  # variables and parameters that have no checksum


class TrialResult(msgspec.Struct):
    exit_code: int
    error: str
    steps: int
    # the variables and files that, according to the run's warnings and notes, were not restored exactly
    named: list[str]
    state: ScriptChecksums | None  # None if the script has not reached the compared step
    files: dict[str, str]  # path -> hash, for each file that the script has written
    file_sizes: dict[str, int] = {}
    fault_step: int = 0  # 0 if no fault was injected
    steps_of_worker_0: int = 0


class Verdict(msgspec.Struct, frozen=True):
    agrees: bool
    text: str
    not_compared: tuple[str, ...] = ()


def compare_trials(trial: TrialResult, baselines: Sequence[TrialResult], *, has_exact_buffers: bool) -> Verdict:
    """Compares a trial with the undisturbed ``baselines``, and reports the first difference. Ignores values that the
    run has reported as not restored, and values that differ between the baselines."""
    states = [baseline.state for baseline in baselines if baseline.state is not None]
    if trial.exit_code:
        return Verdict(False, f"fails: {trial.error or f'exit code {trial.exit_code}'}")
    if trial.steps != baselines[0].steps:
        return Verdict(False, f"differs: it ends after {trial.steps:,} steps, not {baselines[0].steps:,}")
    if trial.state is None or len(states) < len(baselines):
        return Verdict(False, "cannot be compared: worker 0 has no batch in the last step; try other --steps")
    if not trial.fault_step:
        return Verdict(False, "cannot be compared: worker 0 has ended before its fault; try other --steps")
    if any(state.parameters != states[0].parameters for state in states):
        return Verdict(False, "cannot be compared: two undisturbed runs have different weights")
    variables = _differing_keys(trial.state.variables, [state.variables for state in states])
    named_roots = {name.partition(".")[0] for name in trial.named}
    derived = {name for root in named_roots for name in trial.state.derived_names.get(root, ())}
    named = sorted({name.partition(".")[0] for name in variables} & (named_roots | derived))
    files = _differing_keys(trial.files, [baseline.files for baseline in baselines])
    differences = {
        "variable": [name for name in variables if name.partition(".")[0] not in named],
        "parameter": _differing_keys(trial.state.parameters, [state.parameters for state in states]),
        "buffer": _differing_keys(trial.state.buffers, [state.buffers for state in states]) * has_exact_buffers,
        # skip the files if a variable was reported as not restored, since a file may contain its value
        "file": [] if trial.named else files,
    }
    warned = f"; the run has named {', '.join(trial.named)}" if trial.named else ""
    not_compared = _list_not_compared(trial, baselines, has_exact_buffers=has_exact_buffers)
    for kind, names in differences.items():
        if names:
            name = names[0]
            if kind == "file":
                size = _describe_file_difference(trial.file_sizes.get(name), baselines[0].file_sizes[name])
            else:
                size = _describe_difference(*(each.sampled_values.get(name, []) for each in (trial.state, states[0])))
            more = f" and {len(names) - 1} more" * (len(names) > 1)
            return Verdict(False, f"differs in the {kind} {name}{size}{more}{warned}", not_compared)
    if accepted := [*named, *files]:
        text = f"same weights; other {', '.join(accepted)}, but the run has named {', '.join(trial.named)}"
        return Verdict(True, text, not_compared)
    text = "same weights, variables and files" + " as far as compared" * bool(not_compared)
    compared = {*trial.state.variables, *trial.files} - {*trial.state.unread_names}
    if unchecked := [name for name in trial.named if name not in compared]:
        text += f"; the run has named {', '.join(unchecked)}"
    return Verdict(True, text, not_compared)


def _list_not_compared(
    trial: TrialResult, baselines: Sequence[TrialResult], *, has_exact_buffers: bool
) -> tuple[str, ...]:
    assert trial.state is not None
    states = [baseline.state for baseline in baselines if baseline.state is not None]
    names_by_reason = {
        "not plain data": trial.state.unread_names,
        "different in each run": [
            *(key.partition(".")[0] for key in _unstable_keys([state.variables for state in states])),
            *_unstable_keys([state.buffers for state in states]),
            *_unstable_keys([baseline.files for baseline in baselines]),
        ],
        "written only in this run": [name for name in trial.files if name not in baselines[0].files],
        "changed by replayed batches": ["the model's buffers"] * bool(trial.state.buffers and not has_exact_buffers),
    }
    return tuple(f"{format_names(names)} ({reason})" for reason, names in names_by_reason.items() if names)


def _describe_difference(values: Sequence[float], expected: Sequence[float]) -> str:
    if not values or len(values) != len(expected):
        return ""
    value, right = max(
        zip(values, expected, strict=True), key=lambda pair: (pair[0] != pair[1], abs(pair[0] - pair[1]))
    )
    if value == right:
        return f" (in none of {len(values)} sampled values)"
    return f" (by {'at least ' * (len(values) > 1)}{abs(value - right):.2g}: {value:.8g}, not {right:.8g})"


def _describe_file_difference(size_bytes: int | None, expected_bytes: int) -> str:
    if size_bytes is None:
        return " (it is missing)"
    return " (same size)" if size_bytes == expected_bytes else f" ({size_bytes:,} bytes, not {expected_bytes:,})"


def _unstable_keys(baselines: Sequence[Mapping[str, object]]) -> list[str]:
    return [key for key, value in baselines[0].items() if any(other.get(key) != value for other in baselines)]


def _differing_keys(values: Mapping[str, object], baselines: Sequence[Mapping[str, object]]) -> list[str]:
    unstable = set(_unstable_keys(baselines))
    return [key for key, value in baselines[0].items() if key not in unstable and values.get(key) != value]
