"""Reports the output, signals, errors and end of a worker's process to its proxy.

``adopted_worker.py`` does the same for a worker that needs no proxy.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from paceline.engine.process.file_snapshot import FileSnapshot
from paceline.engine.worker.worker import Worker
from paceline.hosts.last_step import LastStep
from paceline.hosts.remote_seat import RemoteSeat
from paceline.network.link_ends import LinkEnded
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages


class RemoteWorker:
    """Reports the output, signals, errors and end of a remote worker's process to its proxy."""

    def __init__(self, seat: RemoteSeat) -> None:
        self.worker, self._seat, self._line = Worker(seat), seat, seat.line
        self.rank, self.job, self.directory, self.tell = seat.rank, seat.job, seat.directory, seat.tell

    @property
    def is_over(self) -> bool:
        """True if nothing more can be reported to the coordinator: the script has finished or failed, or the
        coordinator or a server is lost."""
        return self._line.is_over

    def stand_by(self, hand: socket.socket, files: FileSnapshot) -> None:
        """Makes this worker save a checkpoint of the last step if the coordinator's machine is lost.

        ``hand``: the socket on which this machine's agent process requests that. Call this before the script runs.
        """
        self._seat.last_step = LastStep(self._seat, hand, files)

    def printed(self, data: bytes) -> None:
        """Sends the script's output to the worker's log on the coordinator's host. Any thread may call this."""
        with suppress(LinkEnded):
            self._line.link.send(remote_messages.Printed(data))

    def terminated(self, *, comes_again: bool) -> None:
        """Asks all workers to stop after the same step, since this process got a SIGTERM. ``comes_again``: the process
        may start again. Any thread may call this method."""
        with suppress(LinkEnded):
            self._line.link.send(remote_messages.Terminated(comes_again))

    def finish(self) -> None:
        """Reports that the script has ended. Raises SystemExit if the run was stopped, or if the coordinator or a
        server is lost."""
        self.worker.finish()

    def broke(self, failure: messages.Failed) -> None:
        if not self.is_over:
            self._seat.broke(failure)

    def abandon(self) -> None:
        self._seat.abandon()
