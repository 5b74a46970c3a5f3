"""Decides when a synchronous step has all its gradients, and when a worker may continue after the end of an epoch.

All functions are pure. They read the *board*, the shared memory in which workers publish their state.

Words
  - A *round* is one synchronous step: gradients are averaged, and the optimizer updates the parameters once.
  - A worker *pushes* a round when its gradient for this round is complete in shared memory.
  - The *steppers* of a round update the parameters, a share each. They are the workers that have pushed the round, or
    the parameter servers.
  - A *pass* is one iteration over a loader: a training epoch or an evaluation.
  - A worker is *gone* if it is LEFT (it has ended) or AWAY (it has died and will be replaced).
  - A worker is *out* if it is gone, or if it is parked (law 2) and may not continue yet.

Laws
  1. A round closes when every worker that is not out has pushed the round. The workers that have pushed the round are
     its *contributors*.
  2. A worker *parks* at the end of a pass: it waits until every worker that is not LEFT has finished the pass. A parked
     worker cannot push, so rounds do not wait for it.
  3. No worker pushes the next round before all steppers have updated their shares in this round.
  4. A worker that got no batch in a pass parks as *empty* if no worker is known to train on the loader. An empty worker
     may continue early once another worker has read the loader without a step: the pass was an evaluation, which each
     worker does by itself. If all workers are parked and none may continue, one empty worker continues.
  5. With ``--assign lease``, workers may return unused batches. So a worker that finds no batch left first parks at the
     *tail* of the pass. The worker continues if a batch is returned, or if the pass is *drained*: no batch is left,
     and all workers are at the tail or have finished the pass. Workers decide this under the run's lock. Law 4 also
     holds at the tail.
  6. When a worker has died, its complete gradient is still used. The first living contributor updates the rest of the
     dead worker's share. If only dead workers have pushed the round and no living worker can, a living worker completes
     the round for them, under the lock. The end of a pass waits for a dead worker's replacement; rounds do not. The
     replacement takes part from the first round that no worker has pushed yet.
  7. A worker that is added to a running job is LEFT while it replays earlier epochs, so no worker waits for it. It then
     joins, under the run's lock, in the pass of the slowest worker. So no worker that could already continue after
     a pass must wait again.

``exclusion.py`` decides by these laws which workers are out, and ``step_completion.py`` when a round is over.
docs/design/rounds-and-log.md has the proof that all workers find the same contributors.

A *column* of the board has a value for each worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

Column: TypeAlias = "Sequence[int] | memoryview[int]"

PRESENT, LEFT, AWAY = 0, 1, 2  # the worker runs, has ended, or has died and will be replaced
NEVER = 2**63 - 1  # stored as a dead worker's next step: a step number that is never reached
NORMS = 1 << 10  # the i-th gradient norm (from 1) that is computed in step r has number r * NORMS + i
APART = 2  # a value of ``RunState.evaluated``: each worker reads this loader without waiting for the others

# Values of ``RunState.parked``, which says where a worker waits. 0: it does not wait. At the end of an epoch the value
# is the loader's index + 1, plus flags. EMPTY: the worker got no batch. TAIL: other workers may still give back unused
# batches. DEAL: a lost worker's batches may still be redistributed.
NOT_PARKED = 0
EMPTY, TAIL, SHARDING = 1 << 32, 1 << 33, 1 << 34
# Two more values of ``RunState.parked``. CLOSING: the worker has no batch left, and waits to average the last local
# steps (``--pace local``). IN_QUORUM + i: waits until enough workers have a gradient for optimizer i (``--pace
# quorum``).
CLOSING, IN_QUORUM = 1 << 62, 1 << 63


class RunStateView(Protocol):
    """The state that workers publish in shared memory."""

    # One value for each worker, by rank.
    gone: Column  # PRESENT (the worker runs), LEFT (it has ended) or AWAY (it has died and will be replaced)
    # 1 + the index of the loader if the worker waits at the end of an epoch for the others; 0 if it does not wait
    parked: Column
    out: Column  # 1: steps do not wait for the worker. ``exclusion.py`` computes this from the rest of the state
    deaths: Column  # how many times the worker's process has died
    settled: Column  # how many of the worker's deaths were cleaned up by other workers
    leaving: Column  # 1: the launcher has asked the worker to leave the run
    given_up: Column  # 1: the worker has died and will not be replaced
    coming: Column  # 1: the worker was added to the running job and does not train yet
    ended: Column  # 0 while the worker trains. 1: training has ended. 2: Ctrl-C has ended it.
    asks: Column  # counts a joining worker's requests for the state of other workers' scripts
    # set equal to ``asks`` when a joining worker's request for script state, such as schedulers, has been answered
    answers: Column

    # One value for each loader.
    evaluated: Column  # 1: a worker has evaluated on the loader. 2: workers do not wait for each other at its end
    trained: Column  # 1: a worker has trained on a batch of the loader
    returned: Column  # number of unused batches that workers have returned for others to take
    drained: Column  # the number of epochs whose batches are all used up

    # Two values for each loader: one for even epochs, one for odd epochs (``place_of`` gives the index).
    shardings: Column  # a counter that rises each time that the epoch's batches are divided among the workers
    lost: Column  # 1: the epoch's batches must be divided again, since a worker has died and will not be replaced

    exits: Column  # a counter that is incremented just before workers are excluded from synchronous steps
    width: int  # the highest rank that any worker has had so far, plus 1
    joins: int  # how many workers were added to the running job and have begun to train
    common: int  # a pseudo-rank: a process waits on it if a change by any worker or server may end the wait

    def passes(self, loader: int) -> Column:
        """Returns how many epochs over the loader each worker has finished."""


@dataclass(frozen=True, slots=True)
class WaitDone:
    """The wait is over. ``contributors``: the workers or servers that have done their part, lowest rank first."""

    contributors: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Waiting:
    """Result of a check that cannot be decided yet. The caller must check again when worker or server ``on`` has
    changed its state. ``reason`` explains the wait."""

    on: int
    reason: str


def close_round(
    number: int, pushed: Column, run_state: RunStateView, since: Column, asked: Column, of_round: int | None = None
) -> WaitDone | Waiting:
    """Returns the workers whose gradients are averaged in synchronous step ``number``, or Waiting if a gradient is
    missing.

    ``pushed[w]``: the last step for which worker w has completed its gradient. ``since[w]``: the first step that
    includes worker w. ``asked[w]``: the last gradient norm that worker w has requested. To get the workers that take
    part in a norm, pass the norm's number, ``asked`` as ``pushed``, and the step as ``of_round``. Call it only when a
    gradient or request for this number exists.
    """
    first = number if of_round is None else of_round
    while True:
        exits, seen = run_state.exits[0], list(pushed)
        contributors = tuple(worker for worker in range(run_state.width) if seen[worker] >= number)
        for worker in range(run_state.width):
            is_missing = seen[worker] < number and (since[worker] <= first or _died_before(worker, first, since, asked))
            if is_missing and not is_out(worker, run_state):
                return Waiting(worker, f"worker {worker} has not pushed round {number}")
        # Repeat the check if a worker has completed its gradient or dropped out of the step meanwhile.
        if (run_state.exits[0], list(pushed)) == (exits, seen):
            return WaitDone(contributors)


def _died_before(worker: int, number: int, since: Column, asked: Column) -> bool:
    """True if the worker died before step ``number``. The step must wait until the dead worker's unused batches are
    released, since another worker may take one of them and then join the step."""
    return since[worker] == NEVER and asked[worker] // NORMS < number


def is_parked(parked: int) -> bool:
    return NOT_PARKED < parked < CLOSING


def parked_at(parked: int) -> int:
    return (parked & EMPTY - 1) - 1


def sharding_parked_at(parked: int) -> int:
    return parked >> 35


def place_of(loader: int, number: int) -> int:
    """Returns the index of the loader's epoch ``number`` (from 0) in ``RunState.shardings`` and ``RunState.lost``."""
    return 2 * loader + number % 2


def may_continue(worker: int, run_state: RunStateView) -> bool | Waiting:
    """True if a worker that waits at the barrier at the end of an epoch may continue."""
    return not is_out(worker, run_state) or Waiting(
        run_state.common, "other workers have not finished their parts of the data"
    )


def more_at_tail(worker: int, run_state: RunStateView) -> bool | Waiting:
    """True if a worker that has run out of batches may take unused batches that other workers have given back. False if
    the epoch is over."""
    parked = run_state.parked[worker]
    loader = parked_at(parked)
    if run_state.drained[loader] > run_state.passes(loader)[worker]:
        return False
    if run_state.returned[loader]:
        return True
    if not is_out(worker, run_state):
        return False
    return Waiting(run_state.common, "other workers may still return unused batches")


def is_drained(loader: int, number: int, run_state: RunStateView) -> bool:
    """True if no worker has a batch of epoch ``number`` left. Call it while holding the run's lock."""
    present = [worker for worker in range(run_state.width) if not run_state.gone[worker]]
    passes = run_state.passes(loader)
    at_tail = [w for w in present if run_state.parked[w] & ~EMPTY == loader + 1 + TAIL]
    return (
        bool(present)
        and not run_state.returned[loader]
        and all(passes[worker] + (worker in at_tail) >= number for worker in present)
    )


def quorum_met(count: int, offered: Sequence[int], run_state: RunStateView) -> WaitDone | Waiting:
    """For ``--pace quorum``: returns the workers whose gradients the next step averages, or Waiting.

    ``offered``: the workers whose gradients are ready. The step begins when ``count`` gradients are ready, or when no
    other worker can still send one. Call it while holding the run's lock.
    """
    if len(offered) >= count:
        return WaitDone(tuple(offered))
    here = [run_state.parked[worker] for worker in offered]
    for worker in range(run_state.width):
        waits_elsewhere = run_state.parked[worker] >= IN_QUORUM and run_state.parked[worker] not in here
        if worker not in offered and not waits_elsewhere and not is_out(worker, run_state):
            return Waiting(worker, f"{len(offered)} of {count} pushes are there, worker {worker}'s is not")
    return WaitDone(tuple(offered))


def within_bound(worker: int, staleness: int, clocks: Column, run_state: RunStateView) -> Waiting | None:
    """For ``--pace bounded`` (Ho et al. 2013): returns what ``worker`` waits for before its next step, or None.

    ``clocks``: the number of finished steps of each worker. A worker may be at most ``staleness`` steps ahead of the
    slowest worker that has batches left.
    """
    for other in range(run_state.width):
        if clocks[worker] - clocks[other] > staleness and not is_out(other, run_state):
            return Waiting(other, f"worker {other} is {clocks[worker] - clocks[other]} steps behind")
    return None


def closes_first(worker: int, run_state: RunStateView) -> Waiting | None:
    """For ``--pace local``: returns None if ``worker``, which has no batches left, may start the final averaging of the
    workers' local updates; otherwise Waiting. Only one worker may start it: two workers that start with different
    optimizers would deadlock."""
    for other in range(run_state.width):
        waits_too = run_state.parked[other] == CLOSING and other > worker
        if other != worker and not waits_too and not is_out(other, run_state):
            return Waiting(other, f"worker {other} is to begin the round")
    return None


def is_out(worker: int, run_state: RunStateView) -> bool:
    """True if steps do not wait for this worker: it has ended, has died, or waits at the end of an epoch."""
    return run_state.out[worker] != 0


def next_to_act(run_state: RunStateView) -> int | None:
    """Returns the worker that an idle parameter server waits for, or ``RunState.common`` if this can be any worker.
    Returns None if all workers have ended."""
    present = [worker for worker in range(run_state.width) if run_state.gone[worker] != LEFT]
    for worker in present:
        if not is_out(worker, run_state):
            return worker
    return run_state.common if present else None


def awaits(worker: int, me: int, number: int, pushed: Column, asked: Column, answered: Column, since: Column) -> bool:
    """True if ``worker`` waits for worker ``me`` in step ``number``: ``worker`` has completed its gradient or requested
    a gradient norm, and ``me`` has not. A complete gradient counts even if ``worker`` has died."""
    if pushed[worker] >= number:
        return True
    return since[worker] <= number and _norm_of(asked[worker], number) > max(
        answered[worker], _norm_of(asked[me], number)
    )


def _norm_of(asked: int, number: int) -> int:
    """Returns ``asked``, the ID of a gradient norm request, if the request was made in step ``number``; otherwise 0."""
    return asked if asked // NORMS == number and asked % NORMS else 0


def barrier_open(loader: int, number: int, run_state: RunStateView) -> bool:
    """True if all workers have finished ``number`` epochs over ``loader`` or have left the run."""
    return holding(loader, number, run_state) is None


def holding(loader: int, number: int, run_state: RunStateView) -> Waiting | None:
    """Returns Waiting for the first worker that has not finished ``number`` epochs over ``loader``, else None."""
    passes = run_state.passes(loader)
    while True:
        joins = run_state.joins
        for worker in range(run_state.width):
            # Read ``gone`` after ``passes``: a worker may finish its epoch and leave the run between the two reads.
            if passes[worker] < number and run_state.gone[worker] != LEFT:
                return Waiting(worker, f"worker {worker} has not finished its part of the data")
        if run_state.joins == joins:
            return None
