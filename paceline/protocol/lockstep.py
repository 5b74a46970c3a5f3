"""Decides when a step or collective is complete in a run that needs every rank. Such a run waits for replacements.

Also declares those calls of a rank that are the same on every host. ``LockstepRuntime`` implements them.
"""

from __future__ import annotations

from typing import Protocol

from paceline.errors import ConfigError
from paceline.protocol.messages import NonNegativeInt
from paceline.protocol.sync_steps import EXITED, IntColumn, RunStateView, WaitDone, Waiting


class RankGoneError(ConfigError):
    """A rank that the others wait for has ended, or is lost and will not be replaced."""


def check_all_arrived(number: int, arrivals: IntColumn, run_state: RunStateView) -> WaitDone | Waiting:
    """Returns WaitDone once every rank's counter in ``arrivals`` is at least ``number``. Raises RankGoneError."""
    for rank in range(run_state.rank_limit):
        # Read the rank's state before ``arrivals``: a rank may arrive and then end between the two reads.
        is_gone = run_state.worker_state[rank] == EXITED or run_state.permanently_lost[rank]
        if arrivals[rank] >= number:
            continue
        if is_gone:
            raise RankGoneError(
                f"rank {rank} has ended, and other ranks wait for it in a step or a collective",
                why="as under torchrun, all ranks must take the same steps and make the same collective calls",
                fix="give each rank the same number of batches, as DistributedSampler does",
            )
        return Waiting(rank, f"rank {rank} has not arrived")
    return WaitDone(tuple(range(run_state.rank_limit)))


class RankNotifications(Protocol):
    def append_history(self, data: bytes) -> None:
        """Appends to the history. The data is stored before any later step or collective of this rank takes effect."""

    def report_batches(self, samples: NonNegativeInt, epoch: NonNegativeInt) -> None:
        """Reports the samples and the epoch of the next step, for metrics only."""


class RankCalls(RankNotifications, Protocol):
    def share_secrets(self, index: NonNegativeInt, data: bytes) -> bytes:
        """Returns the ``data`` of rank 0's call number ``index``, and waits for it. The data stays in memory until the
        launcher ends: a replacement gets the same, and a resumed rank 0 must call again. Raises ConfigError."""

    def request_snapshots(self, step: NonNegativeInt) -> None:
        """Asks all ranks for a snapshot of their script at the end of a step that this rank has yet to begin."""

    def answer_snapshot_request(self, step: NonNegativeInt) -> None:
        """Reports that this rank's history has the snapshot of this step, or will never have it."""

    def wait_for_snapshot(self, rank: NonNegativeInt, step: NonNegativeInt) -> None:
        """Waits for that rank's answer. Gives up if the rank has ended, the run is stopping, or after two minutes."""

    def count_checkpoint_steps(self) -> list[NonNegativeInt] | None:
        """Returns each optimizer's synchronous step count in the checkpoint that this process resumes from, if any."""

    def join_after_replay(self, has_stepped: bool) -> None:
        """Joins the run's steps and loads the run's parameters. Waits for the dead process's last step.
        ``has_stepped``: True if the script has replayed a step since an optimizer was last wrapped."""

    def save_checkpoint_if_due(self) -> None:
        """Saves this rank's part of a checkpoint now, instead of before the next step."""

    def average_for_read(self, is_after_loop: bool) -> None:
        """Called when a script saves or evaluates. Ends the period of local steps, unless another worker has gone on.
        At asynchronous paces, sends the local steps; after the loop, also waits for the others' last updates."""

    def pull_exact_parameters(self) -> None:
        """Fetches uncompressed parameters from the coordinator, unless the script has edited any. No collective."""
