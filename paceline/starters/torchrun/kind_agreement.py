"""Lets the ranks of ``cli/torchrun_rank.py`` agree that their script calls ``paceline.init``.

Rank 0 publishes the answer in torch's store, where ranks that torchrun restarts find it too.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from paceline.errors import HostError, PacelineError, UsageError
from paceline.protocol import messages
from paceline.starters.torchrun import rendezvous, torchrun
from paceline.starters.torchrun.torchrun_coordinator import TorchrunEnvironment

_USES_WRAP_KEY = "uses_wrap"
_POLL_INTERVAL_S = 0.05


def broadcast_uses_wrap(decide: Callable[[], bool]) -> bool:
    """Returns True if the script is known to call ``paceline.init``. All ranks call this function; only the first
    process of rank 0 calls ``decide``. Raises HostError."""
    rank = TorchrunEnvironment.from_environment(os.environ)
    store = torchrun.connect_to_store(rank.run_id)
    if rank.rank == 0 and not store.check([_USES_WRAP_KEY]):
        store.set(_USES_WRAP_KEY, str(int(decide())))
    _wait_for_keys(store, [_USES_WRAP_KEY], "rank 0 has not started")
    return bool(int(store.get(_USES_WRAP_KEY)))


def end_run_to_use_wrap(error: UsageError) -> bool:
    """Ends the run with the ``error`` of ``paceline.init``, and waits for the coordinator's exit. Returns False if the
    run has ended for another reason, such as a signal. All ranks must call this function; else it raises HostError."""
    assert torchrun.joined_run is not None
    rank, coordinator, store, worker, _ = torchrun.joined_run
    # A barrier: the coordinator of a failed run kills the workers that still run their script.
    arrival_keys = [f"coordinator/{coordinator.generation}/init/{other}" for other in range(rank.world_size)]
    store.set(arrival_keys[rank.rank], "")
    _wait_for_keys(store, arrival_keys, "only some ranks have called paceline.init")
    with suppress(SystemExit, PacelineError):  # another rank's report may have ended the run already
        worker.report_exception(messages.ProcessFailed.from_error(error))
    end_key = f"coordinator/{coordinator.generation}/ended"
    if rank.rank == 0:
        store.set(_USES_WRAP_KEY, "1")
        store.set(end_key, str(coordinator.wait_for_exit_code()))
    _wait_for_keys(store, [end_key], "rank 0 has not ended the run")
    return int(store.get(end_key)) == error.exit_code


def _wait_for_keys(store: Any, keys: Sequence[str], what: str) -> None:
    """Polls, since ``store.wait`` would ignore Ctrl-C. ``what``: the text of the HostError if keys stay missing."""
    deadline_s = time.monotonic() + rendezvous.JOIN_TIMEOUT_S
    try:
        while not store.check(keys):
            if time.monotonic() > deadline_s:
                raise HostError(
                    f"{what} within {rendezvous.JOIN_TIMEOUT_S:g} s", why="the other ranks' output has more"
                )
            time.sleep(_POLL_INTERVAL_S)
    except RuntimeError:  # torch raises it if the process that served the store has ended
        raise HostError(what, why="torchrun has ended on the first node") from None
