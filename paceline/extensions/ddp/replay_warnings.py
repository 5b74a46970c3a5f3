"""Warns while a script trains if a replay would be slow, or could take another path."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.core.interpreter.loop_counters import can_loops_end_early
from paceline.errors import format_names, format_warning
from paceline.extensions.ddp.history import CallRecord, StepRecord

_SLOW_REPLAY_S = 60.0
_MIN_SLOW_STEPS = 100
# Each change of phase repeats one evaluation, which matters only if it can end a loop. With more than this many, early
# stopping may end the replay from where the script's loops do not show it, as in a library.
_MAX_UNRECORDED_EVALUATIONS = 2
_SUGGESTED_RESULTS_MB = 750  # leaves room for the latest steps within the history's 1 GB


class ReplayWarnings:
    """Shows each of its warnings at most once."""

    def __init__(self, rank: int, show_notice: Callable[[str], None]) -> None:
        self._subject = f"after a failure or a resume, worker {rank}"
        self._show_notice = show_notice
        self._has_warned_of_time = False
        self._has_warned_of_evaluation = False
        self._has_warned_of_dropped_call = False
        self._can_loops_end_early = False  # True if that held at any snapshot so far

    def after_snapshot(
        self,
        repeated_steps: Sequence[StepRecord],
        step_s: float,
        unsaved_names: list[str],
        dropped_call: CallRecord | None,
    ) -> None:
        count = len(repeated_steps)
        why = "its loops, loaders or models change as it trains"
        if unsaved_names:
            why = f"its snapshots cannot hold {format_names(unsaved_names)}"
        if count * step_s > _SLOW_REPLAY_S and count > _MIN_SLOW_STEPS and not self._has_warned_of_time:
            self._has_warned_of_time = True
            self._show_notice(format_warning(f"{self._subject} would compute {count:,} steps again", why=why))
        if dropped_call is not None and not self._has_warned_of_dropped_call:
            self._has_warned_of_dropped_call = True
            self._show_notice(self._format_dropped_call(dropped_call, why))
        self._can_loops_end_early = self._can_loops_end_early or can_loops_end_early()
        unrecorded = [step.number - 1 for step in repeated_steps if step.evaluation_outputs is None]
        max_unrecorded = 0 if self._can_loops_end_early else _MAX_UNRECORDED_EVALUATIONS
        if len(unrecorded) > max_unrecorded and not self._has_warned_of_evaluation:
            self._has_warned_of_evaluation = True
            text = format_warning(
                f"{self._subject} would repeat the evaluation after step {unrecorded[0]} with newer weights; "
                "if the result can end a loop, the restart may fail",
                why=f"{why}, and the evaluation's outputs are too large to record, or not from a call of the model",
                fix="pass the model, the optimizer and a DataLoader to run.wrap",
            )
            self._show_notice(text)

    def _format_dropped_call(self, call: CallRecord, why: str) -> str:
        name = f"{call.name} at {call.location}" if call.location else call.name
        return format_warning(
            f"{self._subject} would repeat {name} with only its own values, from step {call.num_steps_before + 1} on; "
            "if the script decides by the result, the restart may fail",
            why=f"{why}, and the history has no room for the results of the steps that it must repeat",
            fix=f"paceline run --save-variables {_SUGGESTED_RESULTS_MB} ...",
        )
