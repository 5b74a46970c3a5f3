"""A trial of ``paceline check`` agrees only if all that two undisturbed runs share is the same, or was named."""

import msgspec
import pytest

from paceline.protocol.restart_check import ScriptChecksums, TrialResult, compare_trials


def result(*, weight=1, statistics=1, total=1, start=1, log="a", **changes) -> TrialResult:
    state = ScriptChecksums({"weight": weight}, {"mean": statistics}, {"meter.total": total, "start": start})
    state.sampled_values = {"weight": [0.5, weight], "meter.total": [total]}
    trial = TrialResult(0, "", 20, [], state, {"log.csv": log}, {"log.csv": len(log)}, fault_step=13)
    return msgspec.structs.replace(trial, **changes)


@pytest.mark.parametrize(
    ("trial", "agrees", "text"),
    [
        (result(), True, "same weights, variables and files"),
        (result(start=3), True, "same weights, variables and files"),
        (result(total=2, log="b", named=["meter.total"]), True, "the run has named meter.total"),
        (result(total=2, weight=2), False, "differs in the variable meter.total"),
        (result(total=2, weight=2, named=["meter"]), False, "differs in the parameter weight"),
        (result(statistics=2), False, "differs in the buffer mean"),
        (result(log="b"), False, "differs in the file log.csv"),
        (result(files={}), False, "differs in the file log.csv"),
        (result(total=3), False, "meter.total (by 2: 3, not 1)"),
        (result(weight=1.25), False, "weight (by at least 0.25: 1.25, not 1)"),
        (result(log="aa"), False, "log.csv (2 bytes, not 1)"),
        (result(named=["totals"]), True, "the run has named totals"),
        (result(fault_step=0), False, "has ended before its fault"),
        (result(steps=25), False, "ends after 25 steps, not 20"),
        (result(exit_code=3, error="it was refused"), False, "fails: it was refused"),
        (result(state=None), False, "cannot be compared"),
    ],
)
def test_first_difference_is_named(trial: TrialResult, agrees: bool, text: str) -> None:
    verdict = compare_trials(trial, [result(), result(start=2)], has_exact_buffers=True)
    assert (verdict.agrees, text in verdict.text) == (agrees, True), verdict


def test_script_without_repeatable_weights_does_not_pass() -> None:
    verdict = compare_trials(result(), [result(), result(weight=2)], has_exact_buffers=True)
    assert (verdict.agrees, "two undisturbed runs" in verdict.text) == (False, True)


def test_pass_lists_what_was_not_compared() -> None:
    trial = result(files={"log.csv": "a", "last.pt": "b"})
    trial.state.unread_names = ["totals"]
    verdict = compare_trials(trial, [result(), result(start=2)], has_exact_buffers=False)
    assert (verdict.agrees, verdict.text) == (True, "same weights, variables and files as far as compared")
    names = [each.partition(" (")[0] for each in verdict.not_compared]
    assert names == ["totals", "start", "last.pt", "the model's buffers"]
