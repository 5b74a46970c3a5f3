"""Decides when a synchronous step has all its gradients, and when a worker may continue after the end of an epoch.

All functions are pure. They read the *run state*, the shared memory in which workers publish their state.

Words
  - In a *synchronous step*, gradients are averaged, and the optimizer updates the parameters once.
  - A worker *pushes* a step when its gradient for this step is complete in shared memory.
  - The *updaters* of a step update the parameters, a shard each. They are the workers that have pushed the step, or
    the parameter servers.
  - An *epoch* is one iteration over a loader, for training or for evaluation.
  - A worker is ALIVE, EXITED (it has ended) or RESTARTING (it has died and will be replaced).
  - A worker is *excluded* if it is not ALIVE, or if it waits at a barrier (law 2) and may not continue yet.

Laws
  1. A step is complete when every worker that is not excluded has pushed it. These workers are its *contributors*.
  2. A worker waits at a *barrier* at the end of an epoch, until every worker that is not EXITED has finished the epoch.
     A waiting worker cannot push, so steps do not wait for it. It then waits in the same way for workers that have
     accumulated gradients left, until these have stepped or gone on.
  3. No worker pushes the next step before all updaters have updated their shards in this step.
  4. A worker that got no batch in an epoch waits as *empty* if no worker is known to train on the loader. Such a worker
     may continue early once another worker has read the loader without a step: the epoch was an evaluation, which each
     worker does by itself. If all workers wait and none may continue, one empty worker continues.
  5. With ``--assign lease``, workers may return unused batches. So a worker that finds no batch left first waits at the
     *end of its shard*. The worker continues if a batch is returned, or if the epoch is *drained*: no batch is left,
     and all workers wait there or have finished the epoch. Workers decide this under the run's lock. Law 4 also
     holds at the end of a shard.
  6. When a worker has died, its complete gradient is still used. The first living contributor updates the rest of the
     dead worker's shard. If only dead workers have pushed the step and no living worker can, a living worker completes
     the step for them, under the lock. The end of an epoch waits for a dead worker's replacement; steps do not. The
     replacement takes part from the first step that no worker has pushed yet.
  7. A worker that is added to a running job is EXITED while it replays earlier epochs, so no worker waits for it. It
     then joins, under the run's lock, in the epoch of the slowest worker. So a barrier that has already opened never
     closes again.

``exclusion.py`` decides by these laws which workers are excluded, and ``step_completion.py`` when a step is over.
docs/design/sync-steps-and-log.md has the proof that all workers find the same contributors.

A *column* of the run state has a value for each worker.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

type IntColumn = Sequence[int] | memoryview[int]

# Values of ``RunState.worker_state``: the worker runs, has ended, or has died and will be replaced.
ALIVE = 0
EXITED = 1
RESTARTING = 2
NEVER_STEP = 2**63 - 1  # stored as a dead worker's next step: a step number that is never reached
# The i-th gradient norm (from 1) that is computed in step r has number r * NORM_IDS_PER_STEP + i.
NORM_IDS_PER_STEP = 1 << 10
MAX_RENDEZVOUS_BYTES = 504  # size limit of the values that a worker publishes while the hosts form an all-reduce
UNSYNCED = 2  # a value of ``RunState.loader_evaluated``: each worker reads this loader without waiting for the others

# Values of ``RunState.wait_state``, which says where a worker waits. 0: it does not wait. At the end of an epoch the
# value is the loader's index + 1, plus flags. GOT_NO_BATCH: the worker got no batch. AWAITS_LEASES: other workers may
# still give back unused batches. AWAITS_RESHARD: a lost worker's batches may still be redistributed.
NOT_WAITING = 0
AT_LOOP_BARRIER = 1 << 31  # the worker waits in ``run.barrier()`` within a training epoch
GOT_NO_BATCH = 1 << 32
AWAITS_LEASES = 1 << 33
AWAITS_RESHARD = 1 << 34
AWAITS_LEFTOVER_STEP = 1 << 61  # see ``leftover_wait_state``
# Two more values of ``RunState.wait_state``. AWAITS_FINAL_AVERAGE: the worker has no batch left, and waits to average
# the last local steps (``--pace local``). AWAITS_QUORUM + i: waits until enough workers have a gradient for optimizer i
# (``--pace quorum``).
AWAITS_FINAL_AVERAGE = 1 << 62
AWAITS_QUORUM = 1 << 63
AWAITS_STOP = 2**64 - 1  # the worker waits for the others to stop (``stop_agreement.py``); no quorum waits for it


class RunStateView(Protocol):
    """The state that workers publish in shared memory."""

    # One value for each worker, by rank.
    worker_state: IntColumn  # ALIVE, EXITED (it has ended) or RESTARTING (it has died and will be replaced)
    # 1 + the index of the loader if the worker waits at the end of an epoch for the others; 0 if it does not wait
    wait_state: IntColumn
    # 1: steps do not wait for the worker. ``exclusion.py`` computes this from the rest of the state.
    excluded: IntColumn
    leftover_holds: IntColumn  # a ``leftover_wait_state`` while the worker may still step after that epoch, else 0
    num_deaths: IntColumn  # how many times the worker's process has died
    reconciled_deaths: IntColumn  # how many of the worker's deaths the other workers have cleaned up after
    leaving: IntColumn  # 1: the launcher has asked the worker to leave the run
    permanently_lost: IntColumn  # 1: the worker has died and will not be replaced
    joining: IntColumn  # 1: the worker was added to the running job and does not train yet
    end_status: IntColumn  # 0 while the worker trains. 1: training has ended. 2: Ctrl-C has ended it.
    state_requests: IntColumn  # how many times a joining worker has requested script state from other workers
    # set equal to ``state_requests`` when a joining worker's request for script state, such as schedulers, has been
    # answered
    state_responses: IntColumn

    # One value for each loader.
    # 1: a worker has evaluated on the loader. 2: workers do not wait for each other at its end.
    loader_evaluated: IntColumn
    loader_trained: IntColumn  # 1: a worker has trained on a batch of the loader
    returned_batches: IntColumn  # number of unused batches that workers have returned for others to take
    drained_epochs: IntColumn  # the number of epochs whose batches are all used up

    # Two values for each loader: one for even epochs, one for odd epochs (``epoch_slot`` gives the index).
    sharding_ids: IntColumn  # a counter that rises each time that the epoch's batches are divided among the workers
    # 1: the epoch's batches must be divided again, since a worker has died and will not be replaced.
    needs_reshard: IntColumn

    num_exclusions: IntColumn  # a counter that is incremented just before workers are excluded from synchronous steps
    rank_limit: int  # the highest rank that any worker has had so far, plus 1
    num_joins: int  # how many workers were added to the running job and have begun to train
    any_rank: int  # a pseudo-rank to wait for when a change by any worker or server may end the wait

    def finished_epochs(self, loader: int) -> IntColumn:
        """Returns how many epochs over the loader each worker has finished."""


@dataclass(frozen=True, slots=True)
class WaitDone:
    """The wait is over. ``contributors``: the workers or servers that have done their part, lowest rank first."""

    contributors: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Waiting:
    """Result of a check that cannot be decided yet. The caller must check again when worker or server ``awaited_rank``
    has changed its state. ``reason`` explains the wait."""

    awaited_rank: int
    reason: str


def find_contributors(
    sync_id: int,
    pushed_steps: IntColumn,
    run_state: RunStateView,
    first_step: IntColumn,
    norm_requests: IntColumn,
    step: int | None = None,
) -> WaitDone | Waiting:
    """Returns the workers whose gradients are averaged in synchronous step ``sync_id``, or Waiting if a gradient is
    missing.

    ``pushed_steps[w]``: the last step for which worker w has completed its gradient. ``first_step[w]``: the first step
    that includes worker w. ``norm_requests[w]``: the last gradient norm that worker w has requested. To get the workers
    that take part in a norm, pass the norm's number, ``norm_requests`` as ``pushed_steps``, and the step as ``step``.
    Call it only when a gradient or request for this number exists.
    """
    current_step = sync_id if step is None else step
    while True:
        num_exclusions = run_state.num_exclusions[0]
        snapshot = list(pushed_steps)
        contributors = tuple(worker for worker in range(run_state.rank_limit) if snapshot[worker] >= sync_id)
        for worker in range(run_state.rank_limit):
            is_missing = snapshot[worker] < sync_id and (
                first_step[worker] <= current_step or _died_before_step(worker, current_step, first_step, norm_requests)
            )
            if is_missing and not is_excluded(worker, run_state):
                return Waiting(worker, f"worker {worker} has not pushed step {sync_id}")
        # Repeat the check if a worker has completed its gradient or dropped out of the step meanwhile.
        if (run_state.num_exclusions[0], list(pushed_steps)) == (num_exclusions, snapshot):
            return WaitDone(contributors)


def _died_before_step(worker: int, step: int, first_step: IntColumn, norm_requests: IntColumn) -> bool:
    """True if the worker died before step ``step``. The step must wait until the dead worker's unused batches are
    released, since another worker may take one of them and then join the step."""
    return first_step[worker] == NEVER_STEP and norm_requests[worker] // NORM_IDS_PER_STEP < step


def is_at_barrier(wait_state: int) -> bool:
    return NOT_WAITING < wait_state < AWAITS_FINAL_AVERAGE


def loader_from_wait_state(wait_state: int) -> int:
    return (wait_state & GOT_NO_BATCH - 1) - 1


def sharding_id_from_wait_state(wait_state: int) -> int:
    return wait_state >> 35


def leftover_wait_state(loader: int, epoch: int) -> int:
    """Returns the ``wait_state`` of a worker that waits for other workers' step after the loop of this epoch."""
    return AWAITS_LEFTOVER_STEP | epoch % 2**26 << 35 | loader + 1


def find_leftover_holders(wait_state: int, run_state: RunStateView) -> list[int]:
    """Returns the workers that a worker in this ``leftover_wait_state`` waits for."""
    return [
        worker
        for worker in range(run_state.rank_limit)
        if run_state.leftover_holds[worker] == wait_state and run_state.worker_state[worker] == ALIVE
    ]


def epoch_slot(loader: int, epoch: int) -> int:
    """Returns the index of the loader's epoch ``epoch`` (from 0) in ``RunState.sharding_ids`` and
    ``RunState.needs_reshard``."""
    return 2 * loader + epoch % 2


def check_can_pass_barrier(worker: int, run_state: RunStateView) -> bool | Waiting:
    """True if a worker that waits at the barrier at the end of an epoch may continue."""
    return not is_excluded(worker, run_state) or Waiting(
        run_state.any_rank, "other workers have not finished their parts of the data"
    )


def check_loop_barrier(worker: int, run_state: RunStateView, *, may_skip_idle_workers: bool) -> bool | Waiting:
    """True if a worker that has called ``run.barrier()`` within a training epoch may continue. It waits for a dead
    worker's replacement, which may still have to write a file. ``may_skip_idle_workers``: it does not wait for workers
    without batches."""
    if run_state.wait_state[worker] != AT_LOOP_BARRIER:
        return True  # another worker has opened the barrier
    for other in range(run_state.rank_limit):
        state = run_state.worker_state[other]
        is_alive = state == ALIVE and run_state.num_deaths[other] == run_state.reconciled_deaths[other]
        is_idle = may_skip_idle_workers and is_excluded(other, run_state)
        if state != EXITED and not (is_alive and (is_idle or run_state.wait_state[other] == AT_LOOP_BARRIER)):
            return Waiting(run_state.any_rank, f"worker {other} has not reached the barrier")
    return True


def check_returned_batches(worker: int, run_state: RunStateView) -> bool | Waiting:
    """True if a worker that has run out of batches may take unused batches that other workers have given back. False if
    the epoch is over."""
    wait_state = run_state.wait_state[worker]
    loader = loader_from_wait_state(wait_state)
    if run_state.drained_epochs[loader] > run_state.finished_epochs(loader)[worker]:
        return False
    if run_state.returned_batches[loader]:
        return True
    if not is_excluded(worker, run_state):
        return False
    return Waiting(run_state.any_rank, "other workers may still return unused batches")


def is_epoch_drained(loader: int, epoch: int, run_state: RunStateView) -> bool:
    """True if no worker has a batch of epoch ``epoch`` left. Call it while holding the run's lock."""
    alive = [worker for worker in range(run_state.rank_limit) if not run_state.worker_state[worker]]
    finished_epochs = run_state.finished_epochs(loader)
    out_of_batches = [w for w in alive if run_state.wait_state[w] & ~GOT_NO_BATCH == loader + 1 + AWAITS_LEASES]
    return (
        bool(alive)
        and not run_state.returned_batches[loader]
        and all(finished_epochs[worker] + (worker in out_of_batches) >= epoch for worker in alive)
    )


def check_quorum(
    quorum: int, ready: Sequence[int], run_state: RunStateView, is_in_sum: Callable[[int], bool] = lambda _: False
) -> WaitDone | Waiting:
    """For ``--pace quorum``: returns the workers whose gradients the next step averages, or Waiting.

    ``ready``: the workers whose gradients are ready. The step begins when ``quorum`` gradients are ready, or when no
    other worker can still send one. Call it while holding the run's lock.

    A straggler misses steps, so it must take further ones to reach a ``run.sum`` in which the others already wait. With
    a quorum of all workers there are no stragglers: then that is a fault of the script, and the watchdog reports it.
    """
    if len(ready) >= quorum:
        return WaitDone(tuple(ready))
    ready_states = [run_state.wait_state[worker] for worker in ready]
    for worker in range(run_state.rank_limit):
        waits_elsewhere = (
            run_state.wait_state[worker] >= AWAITS_QUORUM and run_state.wait_state[worker] not in ready_states
        ) or (quorum < run_state.rank_limit and is_in_sum(worker))
        if worker not in ready and not waits_elsewhere and not is_excluded(worker, run_state):
            return Waiting(worker, f"{len(ready)} of {quorum} pushes are there, worker {worker}'s is not")
    return WaitDone(tuple(ready))


def check_staleness(worker: int, staleness: int, clocks: IntColumn, run_state: RunStateView) -> Waiting | None:
    """For ``--pace bounded`` (Ho et al. 2013): returns what ``worker`` waits for before its next step, or None.

    ``clocks``: the number of finished steps of each worker. A worker may be at most ``staleness`` steps ahead of the
    slowest worker that has batches left.
    """
    for other in range(run_state.rank_limit):
        if clocks[worker] - clocks[other] > staleness and not is_excluded(other, run_state):
            return Waiting(other, f"worker {other} is {clocks[worker] - clocks[other]} steps behind")
    return None


def clock_after_wait(worker: int, clocks: IntColumn, run_state: RunStateView) -> int:
    """Returns the clock with which ``worker`` goes on after a wait in which others have trained: at least that of the
    slowest of them. Workers that still wait at the end of their shards are about to raise their own clocks, so they
    count only if no other worker does."""
    peers = [other for other in range(run_state.rank_limit) if other != worker and not is_excluded(other, run_state)]
    idle = [other for other in peers if _waits_for_more_training_batches(run_state.wait_state[other])]
    highest_idle = max((clocks[other] for other in idle), default=0)
    return max(clocks[worker], min((clocks[other] for other in peers if other not in idle), default=highest_idle))


def _waits_for_more_training_batches(wait_state: int) -> bool:
    is_at_end_of_shard = is_at_barrier(wait_state) and wait_state & (AWAITS_LEASES | AWAITS_RESHARD)
    return bool(is_at_end_of_shard) and not wait_state & GOT_NO_BATCH


def check_final_average_turn(worker: int, run_state: RunStateView) -> Waiting | None:
    """For ``--pace local``: returns None if ``worker``, which has no batches left, may start the final averaging of the
    workers' local updates; otherwise Waiting. Only one worker may start it: two workers would deadlock if each began
    with a different optimizer."""
    for other in range(run_state.rank_limit):
        waits_too = run_state.wait_state[other] == AWAITS_FINAL_AVERAGE and other > worker
        if other != worker and not waits_too and not is_excluded(other, run_state):
            return Waiting(other, f"worker {other} is to begin the step")
    return None


def is_excluded(worker: int, run_state: RunStateView) -> bool:
    """True if steps do not wait for this worker: it has ended, has died, or waits at the end of an epoch."""
    return run_state.excluded[worker] != 0


def next_awaited_worker(run_state: RunStateView) -> int | None:
    """Returns the worker that an idle parameter server waits for, or ``RunState.any_rank`` if this can be any worker.
    Returns None if all workers have ended."""
    alive = [worker for worker in range(run_state.rank_limit) if run_state.worker_state[worker] != EXITED]
    for worker in alive:
        if not is_excluded(worker, run_state):
            return worker
    return run_state.any_rank if alive else None


def is_peer_waiting_for_rank(
    worker: int,
    rank: int,
    step: int,
    pushed_steps: IntColumn,
    norm_requests: IntColumn,
    norm_responses: IntColumn,
    first_step: IntColumn,
) -> bool:
    """True if ``worker`` waits for worker ``rank`` in step ``step``: ``worker`` has completed its gradient or requested
    a gradient norm, and ``rank`` has not. A complete gradient counts even if ``worker`` has died."""
    if pushed_steps[worker] >= step:
        return True
    return first_step[worker] <= step and _norm_id_in_step(norm_requests[worker], step) > max(
        norm_responses[worker], _norm_id_in_step(norm_requests[rank], step)
    )


def _norm_id_in_step(norm_id: int, step: int) -> int:
    """Returns ``norm_id``, the ID of a gradient norm request, if the request was made in step ``step``; otherwise 0."""
    return norm_id if norm_id // NORM_IDS_PER_STEP == step and norm_id % NORM_IDS_PER_STEP else 0


def is_barrier_open(loader: int, epoch: int, run_state: RunStateView) -> bool:
    """True if all workers have finished ``epoch`` epochs over ``loader`` or have left the run."""
    return find_barrier_blocker(loader, epoch, run_state) is None


def find_barrier_blocker(loader: int, epoch: int, run_state: RunStateView) -> Waiting | None:
    """Returns Waiting for the first worker that has not finished ``epoch`` epochs over ``loader``, else None."""
    finished_epochs = run_state.finished_epochs(loader)
    while True:
        joins = run_state.num_joins
        for worker in range(run_state.rank_limit):
            # Read ``worker_state`` after ``finished_epochs``: a worker may finish its epoch and leave the run between
            # the two reads.
            if finished_epochs[worker] < epoch and run_state.worker_state[worker] != EXITED:
                return Waiting(worker, f"worker {worker} has not finished its part of the data")
        if run_state.num_joins == joins:
            return None
