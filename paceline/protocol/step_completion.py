"""Decides who updates the parameters in a synchronous step (a *round*), and when the step is over.

``sync_steps.py`` has the laws, and decides when the step has all its gradients. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from paceline.protocol.sync_steps import Column, RunStateView, WaitDone, Waiting, close_round


def steppers(contributors: Sequence[int], mirrored: Sequence[bool]) -> tuple[int, ...]:
    """Returns the workers that update the coordinator's parameters, one shard each. ``contributors``: the workers with
    a gradient for this step. ``mirrored[i]``: True if ``contributors[i]`` is on a host that updates its own full copy.
    Such workers are chosen only if all contributors are of this kind."""
    beside_coordinator = tuple(worker for worker, is_apart in zip(contributors, mirrored, strict=True) if not is_apart)
    return beside_coordinator or tuple(contributors)


@dataclass(frozen=True, slots=True)
class Rescue:
    """The caller must finish the parameter update of ``worker``, which has died."""

    worker: int


def all_stepped(
    number: int, stepped: Column, contributors: Sequence[int], since: Column, me: int, of_round: int | None = None
) -> WaitDone | Waiting | Rescue:
    """Returns WaitOver if all workers have updated their shards of the parameters in step ``number``. Returns Rescue if
    worker ``me`` must update a dead worker's shard. To wait for a gradient norm instead, pass the norm's ID as
    ``number`` and its step as ``of_round``."""
    dead = [worker for worker in contributors if since[worker] > (number if of_round is None else of_round)]
    rescuer = next(worker for worker in contributors if worker not in dead)
    for worker in contributors:
        if stepped[worker] >= number:
            continue
        if worker not in dead:
            return Waiting(worker, f"worker {worker} has not stepped its share of round {number}")
        if rescuer == me:
            return Rescue(worker)
        return Waiting(rescuer, f"the share of worker {worker}, which died, is not stepped")
    return WaitDone(tuple(contributors))


@dataclass(frozen=True, slots=True)
class Abandoned:
    """All workers in this step died before its end, so the caller must complete the step. ``contributors``: the dead
    workers with a complete gradient. Empty if they had only requested a gradient norm."""

    contributors: tuple[int, ...]


def is_over(
    number: int,
    pushed: Column,
    stepped: Column,
    servers: Sequence[int],
    since: Column,
    asked: Column,
    run_state: RunStateView,
) -> bool | Abandoned | Waiting:
    """Returns True if the newest synchronous step, ``number``, is complete. Called by processes that do not take part
    in the step. ``servers``: the parameter servers that update the parameters; empty if the workers do."""
    while True:
        seen = list(pushed)
        answer = _is_over(number, seen, stepped, servers, since, asked, run_state)
        if list(pushed) == seen:  # no worker has completed a gradient during the check
            return answer


def _is_over(
    number: int,
    pushed: Column,
    stepped: Column,
    servers: Sequence[int],
    since: Column,
    asked: Column,
    run_state: RunStateView,
) -> bool | Abandoned | Waiting:
    if max(pushed) > number:
        return True
    pushers = [worker for worker, last in enumerate(pushed) if last == number]
    if pushers:
        unfinished = [member for member in servers or pushers if stepped[member] < number]
        if not unfinished:
            return True
        dead = [worker for worker in pushers if since[worker] > number]
        # Wait only for living workers. They also finish the parameter updates of dead workers.
        alive = [member for member in (*unfinished, *pushers) if member not in dead]
        if alive:
            return Waiting(alive[0], f"member {unfinished[0]} is not done with round {number}")
    elif max(stepped) >= number:
        return True  # all workers of the step had died, and another worker has ended the step
    closed = close_round(number, pushed, run_state, since, asked)
    return Abandoned(closed.contributors) if isinstance(closed, WaitDone) else closed


def reached(number: int, column: Column, members: Sequence[int]) -> WaitDone | Waiting:
    """Returns WaitOver if ``column[member]`` has reached ``number`` for all these workers or servers, else Waiting."""
    for member in members:
        if column[member] < number:
            return Waiting(member, f"member {member} is not done with round {number}")
    return WaitDone(tuple(members))


def at_work(number: int, stepped: Column, servers: Sequence[int], server_group: Column) -> Sequence[int]:
    """Returns the servers that update the parameters in step ``number``, or only server 0 while their count is unknown.
    Server 0 writes the count to ``server_group[0]`` when it has updated its shard."""
    if not servers or stepped[servers[0]] < number:
        return servers[:1]
    return servers[: server_group[0]]
