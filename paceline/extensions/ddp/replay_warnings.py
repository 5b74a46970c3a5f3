"""Warns while a script trains if a replay would be slow, or could take another path."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.core.interpreter.loop_counters import can_loops_end_early
from paceline.errors import format_names, format_warning
from paceline.extensions.ddp.history import StepRecord

_SLOW_REPLAY_S = 60.0
_MIN_SLOW_STEPS = 100
# Each change of phase repeats one evaluation, which matters only if it can end a loop. With more than this many, early
# stopping may end the replay from where the script's loops do not show it, as in a library.
_MAX_UNRECORDED_EVALUATIONS = 2


class ReplayWarnings:
    """Shows each of its warnings at most once."""

    def __init__(self, rank: int, show_notice: Callable[[str], None]) -> None:
        self._subject = f"after a failure or a resume, worker {rank}"
        self._show_notice = show_notice
        self._has_warned_of_time = False
        self._has_warned_of_evaluation = False
        self._can_loops_end_early = False  # True if that held at any snapshot so far

    def after_snapshot(self, repeated_steps: Sequence[StepRecord], step_s: float, unsaved_names: list[str]) -> None:
        count = len(repeated_steps)
        why = "its loops, loaders or models change as it trains"
        if unsaved_names:
            why = f"its snapshots cannot hold {format_names(unsaved_names)}"
        if count * step_s > _SLOW_REPLAY_S and count > _MIN_SLOW_STEPS and not self._has_warned_of_time:
            self._has_warned_of_time = True
            self._show_notice(format_warning(f"{self._subject} would compute {count:,} steps again", why=why))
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
