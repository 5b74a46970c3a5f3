"""Decides whether a run on several machines restarts from its newest checkpoint, and on which machines."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import cycle, islice

from paceline.errors import ReplayError, ServerLost, WorkersLost


@dataclass(frozen=True)
class RestartPolicy:
    """Limits restarts from a checkpoint. A run must restart when a server's or stage's parameters are lost.

    The run restarts at most ``max_restarts`` times from the same checkpoint. ``checkpoint_step``: that checkpoint's
    step; None if there is no checkpoint.
    """

    max_restarts: int
    has_stages: bool
    checkpoint_step: int | None
    num_restarts: int = 0

    def applies_to(self, lost: WorkersLost | ReplayError) -> bool:
        if isinstance(lost, ReplayError):
            return True
        return not lost.stopped_by and (isinstance(lost, ServerLost) or self.has_stages)

    def after_restart(self, checkpoint_step: int | None) -> RestartPolicy | None:
        """Returns a policy that counts one more restart from this checkpoint; None if that exceeds the limit."""
        is_newer = checkpoint_step is not None and (
            self.checkpoint_step is None or checkpoint_step > self.checkpoint_step
        )
        num_restarts = 1 if is_newer else self.num_restarts + 1
        if num_restarts > self.max_restarts:
            return None
        return RestartPolicy(self.max_restarts, self.has_stages, checkpoint_step, num_restarts)


def choose_server_hosts(
    coordinator_host: int, available_hosts: Collection[int], excluded_hosts: Collection[int], max_hosts: int
) -> list[int]:
    """Returns the hosts of the parameter servers. The coordinator's host is always the first, even if excluded."""
    others = sorted(set(available_hosts) - {coordinator_host, *excluded_hosts})
    return [coordinator_host, *others][:max_hosts]


def choose_stage_hosts(host_by_process: Sequence[int], num_workers: int) -> list[int]:
    """Returns the host of each worker and its stages, given the processes that the remaining hosts had. A worker keeps
    one stage, if need be on a shared host, since only a pipeline checks that the model fits."""
    num_stages = max(len(host_by_process) // num_workers, 2)
    return [*islice(cycle(host_by_process), num_workers * num_stages)]
