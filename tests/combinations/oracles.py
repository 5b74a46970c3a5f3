"""What the manual promises of a row's results. Each function yields a sentence for each broken promise."""

from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from tests.combinations.dimensions import (
    KILLS,
    OVERLAP_STEPS,
    SCALINGS,
    SYNCHRONOUS,
    UNWRAPPED,
    count_workers,
    has_leases,
)
from tests.combinations.pairwise import Row
from tests.combinations.script import BATCH_SIZE, EPOCHS, STEPS

Results = dict[tuple[int, int], dict[str, Any]]  # by rank and fold


def is_repeatable(row: Row) -> bool:
    """True if the run must end with the results of an undisturbed one (faults.md, unchanged-scripts.md)."""
    if "per_step" in row:
        return True
    if row & {"balance", "codec", *SCALINGS}:
        return False
    return bool(row & UNWRAPPED and "sync" in row if row & KILLS else row & SYNCHRONOUS)


def may_schedules_differ(row: Row) -> bool:
    """True if a scheduler skips batches, and so counts its worker's steps, of which workers take unequally many."""
    has_equal_steps = row & {*SYNCHRONOUS, "counted"} and not (row & SCALINGS or _may_divide_again(row))
    return {"scheduler", "accumulation"} <= row and not has_equal_steps


def list_inexact_variables(row: Row) -> set[str]:
    """Returns the variables of a restarted script that may differ if the run says so (design/variables.md)."""
    names = {"average", "evaluations"} if row & (KILLS | SCALINGS) else set()
    return names if row & SYNCHRONOUS else names | {"num_steps"}


def allow_unsent_changes(row: Row, results: Results, last_batches: list[tuple[int, int, list[int]]]) -> None:
    """At overlap, the batches of a dead worker's last full period may be missing from a fragment, unless an early
    average has followed. Counts these as trained. ``last_batches``: that worker's (epoch, step, samples)."""
    last_epoch, last_step, _ = last_batches[-1]
    first_epoch = last_epoch  # since the last early average
    if "break" in row and row & UNWRAPPED:  # then only a barrier ends a period early
        first_epoch = 2 if "freezing" in row and "plain" not in row and last_epoch >= 2 else 0
    elif "in_eval" in row:
        return
    num_periods = ((last_epoch - first_epoch) * STEPS + last_step + ("in_eval" in row)) // OVERLAP_STEPS
    last_fold = max(fold for _, fold in results)
    halves = [half for (_, fold), result in results.items() if fold == last_fold for half in result["counts"]]
    for (epoch, step, samples), half in product(last_batches, halves):
        if num_periods and ((epoch - first_epoch) * STEPS + step) // OVERLAP_STEPS == num_periods - 1:
            half[epoch] = "".join(max(count, "1") if i in samples else count for i, count in enumerate(half[epoch]))


def allow_lost_periods(row: Row, results: Results, num_deaths: int) -> None:
    """Like ``allow_unsent_changes``, for rows in which periods are hard to follow: any H batches for each death."""
    max_missing = num_deaths * OVERLAP_STEPS * BATCH_SIZE * (2 if "accumulation" in row else 1)
    last_fold = max(fold for _, fold in results)
    for half in (half for (_, fold), result in results.items() if fold == last_fold for half in result["counts"]):
        missing = [_count_samples(row) - len(counts) + counts.count("0") for counts in half[:EPOCHS]]
        if sum(missing) <= max_missing:
            half[:EPOCHS] = [
                counts.replace("0", "1", max(count, 0)) for counts, count in zip(half, missing, strict=False)
            ]


def compare_with_undisturbed(row: Row, results: Results, undisturbed: Results) -> Iterator[str]:
    """Compares bits, except after a kill on five hosts: the star adds in another order than a ring (guarantees.md)."""
    last_fold = max(fold for _, fold in results)
    for (rank, fold), result in results.items():
        expected = undisturbed[0 if "per_step" in row else rank, fold]
        if "per_step" in row:  # the other results depend on which batches a worker has taken
            expected = {name: expected[name] for name in ("weights", "counts", "schedulers", "rates")}
        elif "5_hosts" in row and row & KILLS and fold == last_fold:
            expected = _allow_rounding(expected)
        if names := [name for name in result if name in expected and result[name] != expected[name]]:
            yield f"worker {rank}, fold {fold}: not as in the undisturbed run: {names}"


def _allow_rounding(result: dict[str, Any]) -> dict[str, Any]:
    """Returns the result without its hashes, and with tolerances for float32. A step moves a weight by about 1e-3."""
    return {name: value for name, value in result.items() if name not in {"weights", "average", "frozen"}} | {
        "weight_sums": pytest.approx(result["weight_sums"], abs=1e-5),
        "evaluations": [pytest.approx(evaluation, rel=1e-6) for evaluation in result["evaluations"]],
    }


def check_counts(row: Row, results: Results) -> Iterator[str]:
    for (rank, fold), result in results.items():
        problems = list(_check_rates(result))
        if _skips_last_epoch_barrier(row) and "accumulation" not in row:
            # A scheduler follows the run only until its worker leaves the last epoch, so the last worker's decides.
            counts = (other["schedulers"] for key, other in results.items() if key[1] == fold)
            result = result | {"schedulers": max(counts)}
        problems += [*_check_samples(row, result), *_check_steps(row, rank, result), *_check_evaluations(row, result)]
        if result["weights"] != results[0, fold]["weights"]:
            problems.append("the weights are not worker 0's")
        if _has_common_schedule(row) and result["schedulers"] != results[0, fold]["schedulers"]:
            problems.append(
                f"the schedulers are at {result['schedulers']}, worker 0's at {results[0, fold]['schedulers']}"
            )
        if len(set(result.get("frozen", ()))) > 1:
            problems.append("the frozen layer has changed")
        yield from (f"worker {rank}, fold {fold}: {problem}" for problem in problems)


def _has_common_schedule(row: Row) -> bool:
    """True if a scheduler that steps after each batch must end at the same count on all workers."""
    is_left_early = _skips_last_epoch_barrier(row) or ("break" in row and row.isdisjoint(SYNCHRONOUS))
    return "accumulation" not in row and not is_left_early


def _skips_last_epoch_barrier(row: Row) -> bool:
    """True if a worker may finish the last epoch while others still train, because the script skips its barrier."""
    has_late_kill = {"in_eval", "then_kill"} <= row  # the second fault is in the last epoch
    is_counted_alone = {"counted", "scheduler"} <= row and "wrap" in row and (has_late_kill or not row & SYNCHRONOUS)
    return is_counted_alone or (has_leases(row) and "break" in row)


def _may_divide_again(row: Row) -> bool:
    """True if the stop may come while one worker is behind. With unequal batches, the resume then cuts new ones."""
    return {"balance", "then_ctrl_c"} <= row and bool(row & (KILLS | SCALINGS))


def _count_samples(row: Row) -> int:
    """Returns how many samples an epoch trains on."""
    num_batches = STEPS * count_workers(row) * (2 if "accumulation" in row else 1)
    return (num_batches - ("uneven" in row and "break" not in row)) * BATCH_SIZE


def _check_samples(row: Row, result: dict[str, Any]) -> Iterator[str]:
    """Each sample is trained on once per epoch, by each optimizer (guarantees.md)."""
    expected = _count_samples(row)
    # A gradient that is dropped just before ``break`` is computed again in the next epoch (guarantees.md, Limits).
    carried_over = expected // STEPS if {"quorum", "break"} <= row else 0
    for half, epochs in enumerate(result["counts"]):  # an epoch has one digit for each sample
        trained = [len(counts) - counts.count("0") for counts in epochs]
        repeated = [sum(digit > "1" for digit in counts) for counts in epochs]
        if repeated[0] or max(repeated) > carried_over:
            yield f"half {half} of the model has trained on {repeated} samples more than once in an epoch"
        if {"quorum", "break"} <= row:  # the script also counts the batches that come again
            is_right = 0 < sum(trained) <= EPOCHS * expected
        else:  # ``drop_last`` also applies to the rest of an epoch that is divided again (guarantees.md)
            max_dropped = BATCH_SIZE - 1 if "uneven" in row and _may_divide_again(row) else 0
            is_right = max(trained) == expected and 0 <= EPOCHS * expected - sum(trained) <= max_dropped
            is_right &= not any(trained[EPOCHS:])
        if not is_right:
            yield f"half {half} of the model has trained on {trained} samples, not {expected} in {EPOCHS} epochs"


def _check_steps(row: Row, rank: int, result: dict[str, Any]) -> Iterator[str]:
    """Counters are restored exactly (faults.md). Schedulers follow all workers' batches (design/data.md)."""
    own_steps = result.get("num_steps")
    has_fixed_share = row.isdisjoint({"per_step", *SCALINGS}) and not _may_divide_again(row)
    if row & {*SYNCHRONOUS, "counted", "break"} and has_fixed_share:
        lacks_step = "uneven" in row and rank == count_workers(row) - 1 and row.isdisjoint({"break", "accumulation"})
        own_steps = EPOCHS * (STEPS - lacks_step)
    if result.get("num_steps", own_steps) != own_steps:
        yield f"the script has counted {result['num_steps']} steps, not {own_steps}"
    if "epoch_scheduler" in row:
        expected = EPOCHS
    elif row & SCALINGS and "per_step" not in row:
        expected = None  # the number of steps has changed
    else:
        expected = own_steps if "accumulation" in row else EPOCHS * STEPS
    if expected is not None and set(result["schedulers"]) - {expected}:
        yield f"the schedulers have taken {result['schedulers']} steps, not {expected}"


def _check_rates(result: dict[str, Any]) -> Iterator[str]:
    expected = [0.98**count for count in result["schedulers"]] or [1] * len(result["rates"])
    if result["rates"] != pytest.approx(expected):
        yield f"the rates have fallen to {result['rates']}, not {expected}"


def _check_evaluations(row: Row, result: dict[str, Any]) -> Iterator[str]:
    if "evaluations" not in result:
        return
    missing = [int(evaluation["missing"]) for evaluation in result["evaluations"]]
    most = EPOCHS * (2 if "inner_eval" in row else 1)
    least = EPOCHS if has_leases(row) else most  # a slow worker's epoch may end before the evaluation within it
    if any(missing) or not least <= len(missing) <= most:
        yield f"the evaluations lack {missing} samples, not 0 in each of {most}"
