"""Decides when parameter servers start, leave, and update parameters (docs/design/checkpoints-and-scaling.md)."""

from __future__ import annotations

from paceline.protocol.effects import AddProcess, Effect, Replace, SetServers, ShowMessage
from paceline.protocol.server_group import server_group_word


class Servers:
    """Tracks a run's parameter servers, ``count`` at the start. Only servers that are ready and were not asked to leave
    update the parameters. A dead server is replaced, up to ``restarts`` times in a row."""

    def __init__(self, count: int, restarts: int) -> None:
        self.wanted = self._server_group = self._kept = count
        self._crews = 0  # how many times the set of active servers has changed
        self.deaths: dict[int, int] = {}  # server -> how many times it has died since the workers last finished a step
        self._restarts = restarts
        self._here = set(range(count))  # ranks of the servers that are running or will be restarted
        self._coming: dict[int, int] = {}  # added server that is not ready yet -> how many times it has died
        self._leaving: set[int] = set()  # servers that were asked to leave the run

    def scale(self, count: int) -> list[Effect]:
        """Starts and stops servers. The highest ranks leave first; server 0 stays."""
        self.wanted = count
        self._leaving |= {rank for rank in self._here if rank >= count}
        return self._open_missing()

    def joined(self, rank: int) -> list[Effect]:
        """Called when a server is ready. Lets an added server update parameters; does nothing for a restarted one."""
        if self._coming.pop(rank, None) is None:
            return []
        text = f"server {rank} has joined and updates its part of the parameters"
        told = [] if rank in self._leaving else [ShowMessage("join", text, "server", rank)]
        return [*told, *self._change_server_group()]

    def died(self, rank: int, status: int, what: str, *, may_replace: bool) -> list[Effect]:
        """Called when a server's process has ended. Replaces the server, unless it was asked to leave. Returns an empty
        list if the run must fail."""
        if rank in self._leaving and status == 0:
            return self._left(rank)
        if not may_replace:
            return []
        if rank in self._coming:
            self._coming[rank] += 1
            if self._coming[rank] > self._restarts:
                self.wanted = min(self.wanted, rank)
                self._leaving |= {other for other in self._here if other >= rank}
                return [ShowMessage("died", f"{what}; the others go on without it", "server", rank), *self._left(rank)]
        else:
            self.deaths[rank] = self.deaths.get(rank, 0) + 1
            if self.deaths[rank] > self._restarts:
                return []
        return replaced("server", rank, what)

    def _left(self, rank: int) -> list[Effect]:
        self._here.discard(rank)
        self._leaving.discard(rank)
        self._coming.pop(rank, None)
        number = len(self._here)
        text = f"server {rank} has left; {number} {'goes' if number == 1 else 'go'} on"
        return [ShowMessage("leave", text, "server", rank), *self._open_missing()]

    def _open_missing(self) -> list[Effect]:
        """Starts the missing servers. While a server is leaving, starts none with a higher rank, since higher ranks
        must leave too. Announces the wanted number of servers first; otherwise a new server would leave at once."""
        missing = [rank for rank in range(self._kept_now) if rank not in self._here]
        self._here |= set(missing)
        self._coming |= dict.fromkeys(missing, 0)
        return [*self._change_server_group(), *(AddProcess(rank, "server") for rank in missing)]

    @property
    def _kept_now(self) -> int:
        return min([self.wanted, *self._leaving])

    def _change_server_group(self) -> list[Effect]:
        """Announces which servers update the parameters, if that has changed. Excludes servers that were asked to
        leave, even if the user has asked for more servers since then."""
        away = self._coming.keys() | self._leaving
        server_group = next((rank for rank in range(self.wanted) if rank in away), self.wanted)
        kept = self._kept_now
        if (server_group, kept) == (self._server_group, self._kept):
            return []
        self._crews += server_group != self._server_group
        self._server_group, self._kept = server_group, kept
        return [SetServers(server_group_word(self._crews, server_group), kept)]


def replaced(role: str, rank: int, what: str, then: str = "another takes its place") -> list[Effect]:
    return [ShowMessage("died", f"{what}; {then}", role, rank), Replace(rank, role)]
