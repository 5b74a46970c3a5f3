"""Starts, signals and kills the processes of a run, and exchanges messages with them."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import socket
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from paceline.core.launcher.watchdog import Whose
from paceline.core.memory.channel import Channel, Closed
from paceline.protocol import messages
from paceline.system.process_stats import descendants, handles

FORKSERVER: Whose = ("zygote", 0)


class RunProcesses:
    """The workers, servers and other processes of a run. ``forkserver``: the socket to the process that forks them.
    ``setup``, ``descriptors``: settings and open files for each process. ``expected``: how many start at first."""

    def __init__(
        self, forkserver: Channel, logs: Path, setup: bytes, descriptors: tuple[int, ...], expected: int
    ) -> None:
        self._logs, self._descriptors, self.setup = logs, descriptors, setup
        self.expected = expected  # number of requested processes that are not forked yet
        self.alive: dict[Whose, int] = {}  # (role, rank) -> process ID
        self._kill_at_s: float | None = None
        self._channels: dict[Whose, Channel] = {}
        self._selector = selectors.DefaultSelector()
        self._register(FORKSERVER, forkserver)

    def fork_first(self, servers: int, workers: int, parties: int) -> None:
        self.expected = 0
        for role, count in (("server", servers), ("party", parties), ("worker", workers)):
            for rank in range(count):
                self.fork(role, rank)

    def fork(self, role: str, rank: int) -> None:
        self.expected += 1
        log = os.open(self._logs / f"{role}-{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
        run_state, *payload = self._descriptors
        self.send(FORKSERVER, messages.Fork(role, rank, self.setup), (run_state, log, *payload))
        os.close(log)

    def forked(self, role: str, rank: int, pid: int, fd: int) -> None:
        """Registers a new process. ``fd``: the launcher's end of the socket to this process; ``ended`` closes it."""
        self._register((role, rank), Channel(socket.socket(fileno=fd)))
        self.alive[role, rank] = pid
        self.expected -= 1

    def ended(self, role: str, rank: int) -> None:
        self._close((role, rank))
        self.alive.pop((role, rank), None)

    def give_up(self) -> None:
        """Forgets all processes, because the process that forked them has ended, and they end with it."""
        self.alive.clear()
        self.expected = 0

    # --- messages ---

    def _register(self, whose: Whose, channel: Channel) -> None:
        self._channels[whose] = channel
        self._selector.register(channel, selectors.EVENT_READ, whose)

    def _close(self, whose: Whose) -> None:
        if channel := self._channels.pop(whose, None):
            self._selector.unregister(channel)
            channel.close()

    def close(self) -> None:
        for whose in list(self._channels):
            self._close(whose)
        self._selector.close()

    @property
    def have_forkserver(self) -> bool:
        """True while the process that forks workers is connected."""
        return FORKSERVER in self._channels

    def ready(self, wait_s: float) -> Iterator[Whose]:
        """Waits for messages for at most ``wait_s``. Yields (role, rank) of each process that has sent a message."""
        for key, _ in self._selector.select(wait_s):
            if self._channels.get(key.data) is key.fileobj:  # False if the caller has closed the socket meanwhile
                yield key.data

    def read(self, whose: Whose) -> list[tuple[messages.AnyMessage, tuple[int, ...]]]:
        """Returns a process's new messages, each with its file descriptors. Never blocks."""
        found: list[tuple[messages.AnyMessage, tuple[int, ...]]] = []
        channel = self._channels.get(whose)
        try:
            while channel is not None and (arrived := channel.drain()):
                found += arrived
        except Closed:
            self._close(whose)
        return found

    def send(self, whose: Whose, message: messages.AnyMessage, descriptors: tuple[int, ...] = ()) -> None:
        """Sends a message and file descriptors to a process. Does nothing if the process has ended."""
        if channel := self._channels.get(whose):
            with contextlib.suppress(Closed):
                channel.send(message, descriptors)

    def send_all(self, roles: Sequence[str], message: messages.AnyMessage, descriptors: tuple[int, ...] = ()) -> None:
        for whose in self._channels:
            if whose[0] in roles:
                self.send(whose, message, descriptors)

    # --- signals ---

    def signal_scripts(self, number: int) -> bool:
        """Sends a signal to the workers whose scripts handle the signal. Returns False if no script does."""
        workers = [pid for (role, _), pid in self.alive.items() if role == "worker"]
        pids = [pid for pid in workers if handles(pid, number)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return bool(pids)

    def end_within(self, wait_s: float) -> None:
        """Sets the time at which all processes are killed to ``wait_s`` from now, unless an earlier time is set."""
        self._kill_at_s = min(self._kill_at_s or 2**62, time.monotonic() + wait_s)

    @property
    def are_late(self) -> bool:
        return self._kill_at_s is not None and time.monotonic() > self._kill_at_s

    def kill_all(self) -> None:
        self._kill_at_s = None
        if self.expected:
            self.give_up()  # some processes are still being forked; the zygote kills them when the launcher ends
        for role, rank in self.alive:
            self.kill(role, rank)

    def kill(self, role: str, rank: int) -> None:
        """Kills a process. Sends SIGCONT to its child processes, since a stopped child process could not notice the
        death of its parent and exit."""
        pid = self.alive[role, rank]
        for each, number in [(pid, signal.SIGKILL), *((child, signal.SIGCONT) for child in descendants(pid))]:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(each, number)
