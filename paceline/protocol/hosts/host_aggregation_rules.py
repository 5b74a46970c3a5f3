"""Decides whether the workers of a remote host send one averaged gradient for a synchronous step, or each its own.

An average cannot be taken apart, so it is used with the gradients of all workers of the host, or not at all:

1. Each worker *offers* its gradient for a step, once the other workers of its host can read all of it.
2. When all have offered, the first of them (the *lead*) sends the average. Then, under the run's lock, the lead records
   which gradients the average includes, and writes the step's number to its own element of ``pushed``. With this write,
   all these gradients are part of the step. The other workers update their elements later. For a dead worker, the
   process that handles its death does so.
3. If a worker does not take part (it waits at the end of an epoch, has ended, or has a gradient that cannot be
   averaged), each worker sends its own gradient. A worker that finds this out withdraws its offer under the same lock.
   So either its gradient is in the average, or the average is not used.
4. If a worker of the host dies or leaves, the others send their own gradients from then on.

To request a gradient norm before the step, workers do the same with the column ``asked``. Norms and steps are numbered
in the order in which workers reach them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from paceline.protocol import sync_steps
from paceline.protocol.sync_steps import NORMS, Column, RunStateView, Waiting, is_out


class HostSlot(Protocol):
    def lies_in(self, number: int) -> int | None:
        """Returns the worker that stores the host's averaged gradient. None if this worker's gradient is not in it."""


_WORKERS = 2**16  # larger than any rank, so that one integer can store a version and a rank
# status that a worker publishes when it permanently stops averaging gradients with the other workers of its host
LEAVES = 2**62


def offer(number: int, norm: int | None = None) -> int:
    """Returns the status that a worker publishes if its gradient for step ``number``, or for the gradient norm
    ``norm``, may be averaged with those of its host's other workers."""
    return alone(number, norm) + 1


def alone(number: int, norm: int | None = None) -> int:
    """Returns the status that a worker publishes if it sends its own gradient, not its host's average."""
    return 2 * (norm or (number + 1) * NORMS)


def comes_to(number: int, member: int, offered: Column) -> bool:
    """True if this worker has a gradient for step ``number``, to be averaged on its host or sent alone."""
    return offered[member] in (offer(number), alone(number))


def are_together(
    number: int,
    members: Sequence[int],
    offered: Column,
    deaths: Column,
    run_state: RunStateView,
    norm: int | None = None,
) -> bool | Waiting:
    """True if these workers of one host send one averaged gradient for step ``number``. False if each sends its own."""
    missing = [member for member in members if offered[member] != offer(number, norm)]
    for member in missing:
        if offered[member] in (alone(number, norm), LEAVES) or is_out(member, run_state):
            return False
    if any(deaths[member] for member in members):
        return False
    if missing:
        return Waiting(missing[0], f"worker {missing[0]} has not offered its gradient for round {number}")
    return True


def is_one(members: Sequence[int], offered: Column, deaths: Column) -> bool:
    """True while these workers can average their gradients: none has died or left."""
    return not any(deaths[member] or offered[member] == LEAVES for member in members)


def is_pushed(worker: int, number: int, pushed: Column, slots: Sequence[HostSlot], least: int | None = None) -> bool:
    """True if step ``number`` uses a host's average that includes this worker's gradient. To ask about a gradient norm
    instead, pass each worker's last requested norm as ``pushed``, and the norm's number as ``least``."""
    lead = slots[worker].lies_in(number)
    return lead is not None and slots[lead].lies_in(number) == lead and pushed[lead] >= (least or number)


def pushed_for(worker: int, offered: Column, pushed: Column, slots: Sequence[HostSlot]) -> int:
    """Returns the number of the last step that uses this dead worker's gradient, alone or in its host's average."""
    number = offered[worker] // (2 * NORMS) - 1
    return number if offered[worker] == offer(number) and is_pushed(worker, number, pushed, slots) else pushed[worker]


def asked_for(worker: int, offered: Column, asked: Column, slots: Sequence[HostSlot]) -> int:
    """Returns the number of the last gradient norm that this dead worker has requested, itself or through its host."""
    norm = offered[worker] // 2
    number = norm // NORMS
    is_offer = norm % NORMS != 0 and offered[worker] == offer(number, norm)
    return norm if is_offer and is_pushed(worker, number, asked, slots, norm) else asked[worker]


class PushColumns(Protocol):
    """The progress that workers publish in one optimizer's shared memory. Each property has a value for each worker."""

    @property
    def pushed(self) -> Column: ...
    @property
    def asked(self) -> Column: ...
    @property
    def answered(self) -> Column: ...
    @property
    def since(self) -> Column: ...
    @property
    def offered(self) -> Column: ...


def awaits(worker: int, me: int, number: int, columns: PushColumns) -> bool:
    """True if ``worker`` waits for worker ``me`` in step ``number``. A gradient that is ready to be averaged on its
    host counts as sent."""
    offered, since = columns.offered, columns.since
    pushed = [
        number if since[one] <= number and comes_to(number, one, offered) else last
        for one, last in enumerate(columns.pushed)
    ]
    asked = [
        last if word == LEAVES else max(last, word // 2) for last, word in zip(columns.asked, offered, strict=True)
    ]
    return sync_steps.awaits(worker, me, number, pushed, asked, columns.answered, since)


def version(number: int, loads: int) -> int:
    """Returns the version of the parameters after step ``number`` and ``loads`` loaded checkpoints."""
    return number + loads + 1


# The functions below encode two things in one integer: the last parameter version sent to a host, and, while it is in
# transit, the worker that receives it. The coordinator sends the next version only after this one has arrived.
# Otherwise two versions, sent over different workers' connections, could arrive out of order.


def sent(version: int, worker: int) -> int:
    return version * _WORKERS + worker + 1


def arrived(version: int) -> int:
    return version * _WORKERS


def has_version(word: int, version: int) -> bool:
    return word >= arrived(version)


def is_there(word: int) -> bool | Waiting:
    """True if the last parameters that were sent have arrived."""
    over = word % _WORKERS - 1
    if over < 0:
        return True
    return Waiting(over, f"what worker {over} is sent for its host has not arrived")
