"""Steps a scheduler on the run's behalf, so that a warm-up still ends at its peak if the script counts the calls.

Such a schedule rises for ever, and the script stops calling it. Its count is one worker's, which is faster or slower
than the run. So above the optimizer's own rate, a warm-up takes one step for each call. Below it, it follows the run.
"""

from __future__ import annotations

from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint.schedulers import prepare_undo, step_scheduler
from paceline.protocol.schedule import SchedulerProgress

_TOLERANCE = 1e-6  # relative; some schedulers reach their peak by many multiplications


def take_due_steps(scheduler: LRScheduler, progress: SchedulerProgress, num_due: int) -> SchedulerProgress:
    num_taken = 0
    lag = progress.warm_up_lag
    while lag is not None and (num_taken < num_due or (lag > 0 and _relative_rate(scheduler) > 1 + _TOLERANCE)):
        before = _relative_rate(scheduler)
        undo = prepare_undo(scheduler) if lag <= 0 else None
        step_scheduler(scheduler, 1)
        rate = _relative_rate(scheduler)
        if undo is not None and rate > max(before, 1 + _TOLERANCE):
            undo()
            num_due = num_taken
            break
        num_taken += 1
        lag = lag - 1 if rate > before or before == rate < 1 - _TOLERANCE else None
    step_scheduler(scheduler, num_due - num_taken)
    return progress.after_steps(max(num_due, num_taken))._replace(warm_up_lag=lag)


def finish_warm_up(scheduler: LRScheduler, progress: SchedulerProgress) -> SchedulerProgress:
    """Makes up for skipped calls, up to the peak. Call it when the script has stopped calling the scheduler."""
    for _ in range(progress.warm_up_lag or 0):
        before = _relative_rate(scheduler)
        undo = prepare_undo(scheduler)
        step_scheduler(scheduler, 1)
        if not before < _relative_rate(scheduler) <= 1 + _TOLERANCE:
            undo()
            break
        progress = progress.after_steps(1)
    return progress._replace(warm_up_lag=None)


def _relative_rate(scheduler: LRScheduler) -> float:
    """Returns the scheduler's last rate as a share of its peak. ``OneCycleLR`` and ``CyclicLR`` name their own peak."""
    groups = scheduler.optimizer.param_groups
    rates = getattr(scheduler, "_last_lr", None) or [group["lr"] for group in groups]
    peaks = getattr(scheduler, "max_lrs", None) or [each.get("max_lr", each.get("initial_lr", 0)) for each in groups]
    try:
        return float(sum(rates)) / float(sum(peaks))
    except (TypeError, ZeroDivisionError):  # a custom scheduler that names no peak
        return 1.0
