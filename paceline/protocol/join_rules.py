"""Decides whether a worker that joins a running job can still copy other workers' script state, such as schedulers.

``core/epochs/state_transfer.py`` copies that state. The board has two counters for each worker w. ``asks[w]`` and
``answers[w]`` are equal if worker w has no open request. ``asks[w]`` is 1 higher if worker w has joined and will send a
request, and 2 higher if worker w has sent it.
"""

from __future__ import annotations

from paceline.protocol.sync_steps import PRESENT, RunStateView, Waiting


def answer_to(joiner: int, run_state: RunStateView, collectives: int) -> bool | Waiting:
    """True if another worker has answered the request of the joining worker ``joiner``; False if no worker can.

    A worker cannot answer if it has ended or died, is joining itself, or waits in a collective call. ``collectives``:
    the loader number that stands for collective calls in ``RunState.parked``.
    """
    if run_state.answers[joiner] == run_state.asks[joiner]:
        return True
    for worker in range(run_state.width):
        trains = run_state.gone[worker] == PRESENT and not run_state.ended[worker]
        trains = trains and run_state.deaths[worker] == run_state.settled[worker]
        asks = run_state.asks[worker] != run_state.answers[worker]
        if worker != joiner and trains and not asks and run_state.parked[worker] != collectives + 1:
            return Waiting(run_state.common, f"nobody has told worker {joiner} what scripts keep")
    # Compare the counters again: a worker may have answered the request, and then ended, during the loop.
    return run_state.answers[joiner] == run_state.asks[joiner]


def asking(run_state: RunStateView) -> list[int]:
    """Returns the joining workers that have requested other workers' script state and have no answer yet."""
    return [
        w for w in range(run_state.width) if run_state.asks[w] != run_state.answers[w] and not run_state.asks[w] & 1
    ]
