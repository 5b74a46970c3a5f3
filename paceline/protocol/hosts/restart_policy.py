"""Decides whether a run on several machines restarts from its newest checkpoint, and on which machines."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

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


def order_ranks_by_availability(
    host_by_rank: Sequence[int], available_hosts: Collection[int], min_ranks: int
) -> tuple[list[int], int]:
    """Gives the lowest ranks to the available hosts. Returns each rank's host, and how many ranks start at once.

    If the available hosts have fewer than ``min_ranks`` ranks, the order is unchanged, and the run waits for all hosts.
    """
    available = [host for host in host_by_rank if host in available_hosts]
    if len(available) < min_ranks:
        return list(host_by_rank), len(host_by_rank)
    return [*available, *(host for host in host_by_rank if host not in available_hosts)], len(available)


def move_ranks_to_available_hosts(
    host_by_rank: Sequence[int], available_hosts: Collection[int], coordinator_host: int
) -> list[int]:
    """Moves each rank of an unavailable host to the available host with the fewest ranks. Returns each rank's host.

    Used for runs with a fixed set of ranks. No rank moves to a host that had none. If no host is left, nothing changes.
    Rank 0 moves to the coordinator's host, as the all-reduce between hosts requires.
    """
    moved = list(host_by_rank)
    targets = sorted({*host_by_rank} & {*available_hosts})
    for rank, host in enumerate(host_by_rank):
        if targets and host not in targets:
            moved[rank] = (
                coordinator_host if not rank and coordinator_host in targets else min(targets, key=moved.count)
            )
    return moved


def choose_server_hosts(
    coordinator_host: int, available_hosts: Collection[int], excluded_hosts: Collection[int], max_hosts: int
) -> list[int]:
    """Returns the hosts of the parameter servers. The coordinator's host is always the first, even if excluded."""
    others = sorted(set(available_hosts) - {coordinator_host, *excluded_hosts})
    return [coordinator_host, *others][:max_hosts]
