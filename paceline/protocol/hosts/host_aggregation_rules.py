"""Decides whether a synchronous step uses the all-reduced average of a group of workers, or their separate gradients.

An average cannot be taken apart, so a step uses it only if it includes all workers of the group:

1. Each worker *offers* its gradient for a step, once the all-reduce has all of it.
2. When all have offered, the first of them (the *root*) gets the average. Then, under the run's lock, the root records
   which gradients the average includes, and writes the step's number to its own element of ``pushed``. With this
   write, all these gradients are part of the step. The other workers update their elements later. For a dead worker,
   the process that handles its death does so.
3. If a worker does not take part (it waits at the end of an epoch, has ended, or has a gradient that cannot be
   averaged), each worker sends its own gradient. A worker that finds this out withdraws its offer under the same lock.
   So either its gradient is in the average, or the average is not used.
4. If a worker of the group dies or leaves, the others send their own gradients until they form a new group.

To request a gradient norm before the step, workers do the same with the column ``asked``. Norms and steps are numbered
in the order in which workers reach them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from paceline.protocol import sync_steps
from paceline.protocol.sync_steps import NORM_IDS_PER_STEP, IntColumn, RunStateView, Waiting, is_excluded


class DeathCounts(Protocol):
    def __getitem__(self, worker: int, /) -> int: ...


class HostSlot(Protocol):
    def aggregator_rank(self, step: int) -> int | None:
        """Returns the worker that stores the host's averaged gradient. None if this worker's gradient is not in it."""


_RANK_RADIX = 2**16  # larger than any rank, so that one integer can store a version and a rank
# status of a worker that has permanently stopped averaging gradients with the other workers on its host
STATUS_OPTED_OUT = 2**62


def ready_to_aggregate_status(step: int, norm_id: int | None = None) -> int:
    """Returns the status by which a worker offers its gradient for averaging on its host, either for step ``step`` or
    for the gradient norm ``norm_id``."""
    return unaggregated_status(step, norm_id) + 1


def unaggregated_status(step: int, norm_id: int | None = None) -> int:
    """Returns the status that a worker publishes if it sends its own gradient, not its host's average."""
    return 2 * (norm_id or (step + 1) * NORM_IDS_PER_STEP)


def has_gradient_for_step(step: int, member: int, statuses: IntColumn) -> bool:
    """True if this worker has a gradient for step ``step``, to be averaged on its host or sent alone."""
    return statuses[member] in (ready_to_aggregate_status(step), unaggregated_status(step))


def check_can_aggregate(
    step: int,
    members: Sequence[int],
    statuses: IntColumn,
    deaths: DeathCounts,
    run_state: RunStateView,
    norm_id: int | None = None,
) -> bool | Waiting:
    """True if step ``step`` uses the average of these workers. False if each sends its own gradient."""
    ready = ready_to_aggregate_status(step, norm_id)
    refusals = (unaggregated_status(step, norm_id), STATUS_OPTED_OUT)
    missing = [member for member in members if statuses[member] != ready]
    for member in missing:
        if statuses[member] in refusals or is_excluded(member, run_state):
            return False
    if any(deaths[member] for member in members):
        return False
    if missing:
        return Waiting(missing[0], f"worker {missing[0]} has not offered its gradient for step {step}")
    return True


def is_group_intact(members: Sequence[int], statuses: IntColumn, deaths: DeathCounts) -> bool:
    """True while these workers can average their gradients: none has died or left."""
    return not any(deaths[member] or statuses[member] == STATUS_OPTED_OUT for member in members)


def is_in_pushed_average(
    worker: int, step: int, pushed: IntColumn, slots: Sequence[HostSlot], min_value: int | None = None
) -> bool:
    """True if step ``step`` uses a host's average that includes this worker's gradient. To ask about a gradient norm
    instead, pass each worker's last requested norm as ``pushed``, and the norm's number as ``min_value``."""
    local_root = slots[worker].aggregator_rank(step)
    return (
        local_root is not None
        and slots[local_root].aggregator_rank(step) == local_root
        and pushed[local_root] >= (min_value or step)
    )


def last_pushed_step(worker: int, statuses: IntColumn, pushed: IntColumn, slots: Sequence[HostSlot]) -> int:
    """Returns the number of the last step that uses this dead worker's gradient, alone or in its host's average."""
    step = statuses[worker] // (2 * NORM_IDS_PER_STEP) - 1
    return (
        step
        if statuses[worker] == ready_to_aggregate_status(step) and is_in_pushed_average(worker, step, pushed, slots)
        else pushed[worker]
    )


def dead_worker_last_norm_request(
    worker: int, statuses: IntColumn, requested_norms: IntColumn, slots: Sequence[HostSlot]
) -> int:
    """Returns the number of the last gradient norm that this dead worker has requested, directly or through its
    host."""
    norm_id = statuses[worker] // 2
    step = norm_id // NORM_IDS_PER_STEP
    is_ready = norm_id % NORM_IDS_PER_STEP != 0 and statuses[worker] == ready_to_aggregate_status(step, norm_id)
    return (
        norm_id
        if is_ready and is_in_pushed_average(worker, step, requested_norms, slots, norm_id)
        else requested_norms[worker]
    )


class WorkerProgressColumns(Protocol):
    """The progress that workers publish in one optimizer's shared memory. Each property has a value for each worker."""

    @property
    def last_pushed_step(self) -> IntColumn: ...
    @property
    def last_norm_request(self) -> IntColumn: ...
    @property
    def last_norm_response(self) -> IntColumn: ...
    @property
    def first_step(self) -> IntColumn: ...
    @property
    def ready_for_aggregation(self) -> IntColumn: ...


def is_waiting_for_rank(worker: int, rank: int, step: int, columns: WorkerProgressColumns) -> bool:
    """True if ``worker`` waits for worker ``rank`` in step ``step``. A gradient that is ready to be averaged on its
    host counts as sent."""
    statuses = columns.ready_for_aggregation
    since = columns.first_step
    pushed = [
        step if since[member] <= step and has_gradient_for_step(step, member, statuses) else last
        for member, last in enumerate(columns.last_pushed_step)
    ]
    requested_norms = [
        last if status == STATUS_OPTED_OUT else max(last, status // 2)
        for last, status in zip(columns.last_norm_request, statuses, strict=True)
    ]
    return sync_steps.is_peer_waiting_for_rank(
        worker, rank, step, pushed, requested_norms, columns.last_norm_response, since
    )


def parameter_version(step: int, num_loads: int) -> int:
    """Returns the version of the parameters after step ``step`` and ``num_loads`` loaded checkpoints."""
    return step + num_loads + 1


# The functions below encode two things in one integer: the last parameter version sent to a host, and, while it is in
# transit, the worker that receives it. The coordinator sends the next version only after this one has arrived.
# Otherwise two versions, sent over different workers' connections, could arrive out of order.


def encode_version_in_transit(version: int, worker: int) -> int:
    return version * _RANK_RADIX + worker + 1


def encode_version_arrived(version: int) -> int:
    return version * _RANK_RADIX


def has_param_version(word: int, version: int) -> bool:
    return word >= encode_version_arrived(version)


def check_transfer_finished(word: int) -> bool | Waiting:
    """True if the last parameters that were sent have arrived."""
    receiver = word % _RANK_RADIX - 1
    if receiver < 0:
        return True
    return Waiting(receiver, f"what worker {receiver} is sent for its host has not arrived")
