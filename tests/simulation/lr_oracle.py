"""Checks the learning-rate schedulers of the world ``schedulers``.

The expected counts follow from the plan and from the batches that were trained on, by the rules in
docs/design/data.md, "Schedules follow the run". Nothing here reads paceline's positions or patterns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.simulation.claims import Batch, Invariants
from tests.simulation.plans import Plan


class SchedulerOracle:
    """``first_plan``: that of the run before its resume, or ``plan`` itself."""

    def __init__(self, plan: Plan, first_plan: Plan, claims: Invariants) -> None:
        self._plan, self._first_plan, self._claims = plan, first_plan, claims
        self._counts_at_epoch_start: list[tuple[int, int, int, int]] = []  # rank, epoch, count, allowed lead

    def before_batch(self, rank: int, epoch: int, batch: Batch, count: int, rate: float) -> None:
        plan, ordinal = self._plan, batch[1]
        what = f"worker {rank} trains on batch {batch} at count {count}"
        # A resumed optimizer has the checkpoint's rate until the scheduler steps.
        assert rate in (plan.rate_at(count), self._first_plan.rate_at(count)), f"{what} with the rate {rate}"
        if plan.warm_up_steps:
            assert count <= plan.warm_up_steps, f"{what}; the warm-up ends at {plan.warm_up_steps}"
        elif not plan.batch_limit:
            self._claims.trains_at(rank, epoch, count)
        step = ordinal // plan.workers // plan.interval
        # A resumed worker reads the batches after its shard's last step again, when the others may have stepped.
        is_remainder = (step + 1) * plan.interval > len(range(rank, plan.batches[epoch], plan.workers))
        if self._first_plan.is_in_lockstep and not (is_remainder and plan is not self._first_plan):
            expected = epoch * plan.steps_per_epoch + step
            expected = min(expected, plan.warm_up_steps or expected)
            assert count == expected, f"{what}; a single process has {expected}"

    def after_warm_up(self, rank: int, count: int) -> None:
        peak = self._plan.warm_up_steps
        assert count == peak, f"worker {rank}'s warm-up has ended at count {count}, not {peak}"
        self._claims.met["a warm-up has ended"] += 1

    def before_epoch(self, rank: int, epoch: int, count: int) -> None:
        """After ``break``, the barrier comes with the next loop, so the count is known only at its first batch."""
        plan = self._plan
        # A quorum moves a batch that it has dropped before ``break`` to the next epoch.
        if plan.batch_limit and not (plan.warm_up_steps or plan.pace.quorum):
            # A restarted worker may now copy the scheduler of a peer that has begun this epoch.
            may_copy = self._claims.kills or plan.worker_scalings
            lead = sum(batch[0] == epoch for batch in self._claims.read_batches) if may_copy else 0
            self._counts_at_epoch_start.append((rank, epoch, count, lead))

    def check_counts_after_breaks(self, trained: Sequence[Batch]) -> None:
        """An epoch that is left by ``break`` has a position for every N batches. ``trained``: of the whole run."""
        plan = self._plan
        num_batches = Counter(epoch for epoch, _ in trained)
        for rank, epoch, count, lead in self._counts_at_epoch_start:
            lengths = [-(-num_batches[earlier] // plan.workers) for earlier in range(epoch)]
            # The script does not show what it would do about a part of an interval, so that may count or not.
            least = sum(length // plan.interval for length in lengths)
            if self._claims.kills and plan.pace.averages_parameters and plan.pace.is_synchronous:
                # Until a dead worker is detected, the scheduler follows the fastest worker, and is not rewound later.
                period = plan.pace.local_steps * plan.interval  # in batches
                lengths = [max(length, min(period, plan.batch_limit)) for length in lengths]
            most = lead + sum(-(-length // plan.interval) for length in lengths)
            assert least <= count <= most, f"worker {rank} begins epoch {epoch} at count {count}, not {least} to {most}"
            self._claims.met["a scheduler after break"] += 1
