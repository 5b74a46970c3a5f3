"""Reads which workers' gradients the last optimizer steps have used, and their weights (``protocol/applied_steps.py``).

The servers that hold embedding rows need this to apply the same steps. A worker overwrites its gradient's weight only
after all these servers have applied that step. So a weight that is read too late belongs to a step that they skip.
"""

from __future__ import annotations

from collections.abc import Mapping

from paceline.engine.exchange.exchange import Exchange
from paceline.engine.exchange.shards import counting
from paceline.protocol.applied_steps import AppliedStep, RecentSteps
from paceline.protocol.log import RING, STEP, Entry


def recent_steps(exchange: Exchange, since: int, saved: Entry | None = None) -> RecentSteps:
    """Returns the optimizer steps after step ``since`` that a server of embedding rows may not have applied yet.

    They end at the last step in this worker's parameters or, if given, at the checkpoint's log entry ``saved``. Do not
    hold the run's lock during the call.
    """
    number = exchange.meeting.version if saved is None else saved.version
    if number <= since:
        return RecentSteps(number)
    if exchange.in_rounds is None:
        with exchange.lock:
            return RecentSteps(number, _from_log(exchange, max(since, number - exchange.spec.workers), number))
    memory = exchange.memory
    pushed = {w: memory.slots[w] for w, last in enumerate(memory.pushed) if last >= number}
    weights = {worker: slot.weight(number) for worker, slot in pushed.items() if slot.pushed_in(number)}
    return RecentSteps(number, (_step(number, weights),))


def _from_log(exchange: Exchange, since: int, last: int) -> tuple[AppliedStep, ...]:
    memory, steps = exchange.memory, list[AppliedStep]()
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
