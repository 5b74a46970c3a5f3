"""Reads which workers' gradients the recent steps have averaged, and how much each counted.

The servers that hold embedding rows need this to apply the same steps (``protocol/applied_steps.py``). A worker
overwrites this record only after all these servers have applied the step. So a record that is read too late does no
harm: the servers skip that step.
"""

from __future__ import annotations

from collections.abc import Mapping

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.shards import counting
from paceline.protocol.applied_steps import AppliedStep, RecentSteps
from paceline.protocol.update_log import RING, STEP, Entry


def recent_steps(dist_optimizer: DistOptimizer, since: int, saved: Entry | None = None) -> RecentSteps:
    """Returns the optimizer steps after step ``since`` that an embedding server may not have applied yet.

    The list ends with the last step that this worker's parameters include or, if ``saved`` is given, at that
    checkpoint's log entry. Do not hold the run's lock during the call.
    """
    number = dist_optimizer.synchronizer.version if saved is None else saved.version
    if number <= since:
        return RecentSteps(number)
    if dist_optimizer.step_synchronizer is None:
        with dist_optimizer.lock:
            return RecentSteps(
                number, _from_log(dist_optimizer, max(since, number - dist_optimizer.spec.workers), number)
            )
    memory = dist_optimizer.memory
    pushed = {w: memory.slots[w] for w, last in enumerate(memory.pushed) if last >= number}
    weights = {worker: slot.weight(number) for worker, slot in pushed.items() if slot.pushed_in(number)}
    return RecentSteps(number, (_step(number, weights),))


def _from_log(dist_optimizer: DistOptimizer, since: int, last: int) -> tuple[AppliedStep, ...]:
    memory, steps = dist_optimizer.memory, list[AppliedStep]()
    for place in range(memory.log.appended, max(memory.log.appended - RING, 0), -1):
        entry = memory.log.entry(place)
        if entry.version <= since:
            break
        if entry.kind == STEP and entry.version <= last:
            steps.append(_step(entry.version, {w: memory.slots[w].weight(memory.pushed[w]) for w in entry.members}))
    return tuple(reversed(steps))


def _step(number: int, weights: Mapping[int, float]) -> AppliedStep:
    counted = zip(weights, counting([*weights.values()]), strict=True)
    return AppliedStep(number, {worker: weight for worker, weight in counted if weight is not None})
