"""Says how the script's batches relate to the global batch of a step.

Divided batches keep the script's steps, schedule and learning rate. So ``--auto`` divides them unless that would change
the gradient, which only the running script can show. The first decision holds for all workers, and for the whole run.
"""

from __future__ import annotations

from enum import IntEnum

from paceline.config import Job

SLOW_LINK_REASON = "the link is too slow for that"  # with ``Job.whole_batches``


class BatchSplit(IntEnum):
    """Checkpoints store these values."""

    UNDECIDED = 0
    DIVIDED = 1  # the workers divide each of the script's batches, or its accumulation steps
    PER_WORKER = 2  # each worker trains on whole batches, so the global batch is larger than the script's
    SIZED_BY_SCRIPT = 3  # as PER_WORKER, but the script was written for this number of workers, and needs no scaling

    @property
    def may_divide(self) -> bool:
        return self in (BatchSplit.UNDECIDED, BatchSplit.DIVIDED)


def current_batch_split(job: Job, decided: int) -> BatchSplit:
    """``decided``: what the workers have decided so far, which counts only if the options leave them the choice."""
    if job.chooses_batch_split:
        return BatchSplit(decided)
    return BatchSplit.DIVIDED if job.split_batches else BatchSplit.PER_WORKER


def describe_changed_job(batch_size: int, factor: int, num_steps: int | None, reason: str = "", unit: str = "") -> str:
    """Returns the line for a run whose steps have ``factor`` of the script's batches. ``batch_size``: 0 if unknown.
    ``num_steps``: the script's, in the span that ``unit`` names. ``reason``: why the batches are not divided."""
    text = f"batch {batch_size} becomes {factor * batch_size}" if batch_size else f"a step has {factor} batches"
    if num_steps is not None and num_steps > 1:
        text += f", {num_steps:,} steps{unit and f' {unit}'} become {-(-num_steps // factor):,}"
    return f"note: {text}" + (f"; batches are not divided, since {reason}" if reason else "")
