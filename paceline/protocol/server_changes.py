"""Decides when parameter servers start, leave, and update parameters (docs/design/checkpoints-and-scaling.md)."""

from __future__ import annotations

from paceline.protocol.effects import AddProcess, Effect, ReplaceProcess, SetServerGroup, ShowMessage
from paceline.protocol.server_group import encode_server_group


class ServerScaler:
    """Tracks a run's parameter servers, of which there are ``count`` at first. Only servers that are ready and were not
    asked to leave update the parameters. A dead server is replaced, up to ``restarts`` times in a row."""

    def __init__(self, count: int, restarts: int) -> None:
        self.desired_count = count
        self._num_active = count
        self._announced_rank_limit = count
        self._group_version = 0  # how many times the set of active servers has changed
        # Server -> how many times it has died since the workers last finished a step.
        self.consecutive_deaths_by_server: dict[int, int] = {}
        self._max_restarts = restarts
        self._running_ranks = set(range(count))  # ranks of the servers that are running or will be restarted
        # For each added server that is not ready yet: how many times it has died.
        self._deaths_by_joining_server: dict[int, int] = {}
        self._leaving_ranks: set[int] = set()  # servers that were asked to leave the run

    def scale(self, count: int) -> list[Effect]:
        """Starts and stops servers. The highest ranks leave first; server 0 stays."""
        self.desired_count = count
        self._leaving_ranks |= {rank for rank in self._running_ranks if rank >= count}
        return self._start_missing()

    def on_server_ready(self, rank: int) -> list[Effect]:
        """Called when a server is ready. Lets an added server update parameters; does nothing for a restarted one."""
        if self._deaths_by_joining_server.pop(rank, None) is None:
            return []
        text = f"server {rank} has joined and updates its part of the parameters"
        notices = [] if rank in self._leaving_ranks else [ShowMessage("join", text, "server", rank)]
        return [*notices, *self._update_server_group()]

    def on_server_exit(self, rank: int, status: int, what: str, *, may_replace: bool) -> list[Effect]:
        """Called when a server's process has ended. Replaces the server, unless it was asked to leave. Returns an empty
        list if the run must fail."""
        if rank in self._leaving_ranks and status == 0:
            return self._remove_server(rank)
        if not may_replace:
            return []
        if rank in self._deaths_by_joining_server:
            self._deaths_by_joining_server[rank] += 1
            if self._deaths_by_joining_server[rank] > self._max_restarts:
                self.desired_count = min(self.desired_count, rank)
                self._leaving_ranks |= {other for other in self._running_ranks if other >= rank}
                return [
                    ShowMessage("died", f"{what}; the others go on without it", "server", rank),
                    *self._remove_server(rank),
                ]
        else:
            self.consecutive_deaths_by_server[rank] = self.consecutive_deaths_by_server.get(rank, 0) + 1
            if self.consecutive_deaths_by_server[rank] > self._max_restarts:
                return []
        return replacement_effects("server", rank, what)

    def _remove_server(self, rank: int) -> list[Effect]:
        self._running_ranks.discard(rank)
        self._leaving_ranks.discard(rank)
        self._deaths_by_joining_server.pop(rank, None)
        num_remaining = len(self._running_ranks)
        text = f"server {rank} has left; {num_remaining} {'goes' if num_remaining == 1 else 'go'} on"
        return [ShowMessage("leave", text, "server", rank), *self._start_missing()]

    def _start_missing(self) -> list[Effect]:
        """Starts the missing servers. While a server is leaving, starts none with a higher rank, since higher ranks
        must leave too. Announces the wanted number of servers first; otherwise a new server would leave at once."""
        missing = [rank for rank in range(self._rank_limit) if rank not in self._running_ranks]
        self._running_ranks |= set(missing)
        self._deaths_by_joining_server |= dict.fromkeys(missing, 0)
        return [*self._update_server_group(), *(AddProcess(rank, "server") for rank in missing)]

    @property
    def _rank_limit(self) -> int:
        return min([self.desired_count, *self._leaving_ranks])

    def _update_server_group(self) -> list[Effect]:
        """Announces which servers update the parameters, if that has changed. Excludes servers that were asked to
        leave, even if the user has asked for more servers since then."""
        inactive = self._deaths_by_joining_server.keys() | self._leaving_ranks
        num_active = next((rank for rank in range(self.desired_count) if rank in inactive), self.desired_count)
        rank_limit = self._rank_limit
        if (num_active, rank_limit) == (self._num_active, self._announced_rank_limit):
            return []
        self._group_version += num_active != self._num_active
        self._num_active = num_active
        self._announced_rank_limit = rank_limit
        return [SetServerGroup(encode_server_group(self._group_version, num_active), rank_limit)]


def replacement_effects(role: str, rank: int, what: str, outcome: str = "another takes its place") -> list[Effect]:
    return [
        ShowMessage("server_replaced" if role == "server" else "died", f"{what}; {outcome}", role, rank),
        ReplaceProcess(rank, role),
    ]
