"""The main loop of the process that holds one data table: connects to every worker, and handles their messages."""

from __future__ import annotations

import os
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import wait
from typing import Any

import msgspec
from torch import Tensor

from paceline.core.memory.channel import Closed
from paceline.errors import HostError, PacelineError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.party import Party
from paceline.extensions.columns.party_channels import PartyLine, PartyNetwork
from paceline.network.remote_tensor_channel import Address
from paceline.network.tensor_channel import TensorHeader


class PartyProcess:
    """The main loop of a table's process. ``address``: where worker 0 listens. ``tell``: shows the user a message.
    ``patience_s``: how long to try to connect to a worker."""

    def __init__(
        self, party: Party, way: PartyNetwork, address: Address, tell: Callable[[str], None], patience_s: float
    ) -> None:
        self._party, self._way = party, way
        self._workers = {0: address}
        self._welcome: party_messages.PartyWelcome | None = None
        self._tell, self._patience_s = tell, patience_s
        self._lines: dict[int, PartyLine] = {}
        # worker -> received messages, not yet handled
        self._notes: dict[int, deque[tuple[TensorHeader, list[Tensor]]]] = {}
        # Worker's rank -> error caused by a message that gets no answer; is sent with the next answer.
        self._failed: dict[int, str] = {}
        self._reached: deque[tuple[int, PartyLine | HostError]] = deque()  # connection attempts: (worker, result)
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)  # wakes the main loop after a connection attempt
        self._dialing = 0
        self._is_over = False

    def run(self) -> None:
        """Handles messages until all workers have left. Raises ConfigError if the run expects another table, HostError
        if worker 0 of another owner's run cannot be reached."""
        self._dial(0)
        try:
            while self._lines or self._dialing:
                lines: dict[Any, int] = {line: worker for worker, line in self._lines.items()}
                for ready in [line for line in lines if line.has_more] or wait([self._wake, *lines]):
                    if ready in lines:
                        self._receive(lines[ready])
                    else:
                        os.eventfd_read(self._wake)
                        self._join(*self._reached.popleft())
                self._work()
            if self._party.is_private:
                self._tell("the run is over")
        finally:
            self._is_over = True
            self._close_unused()
            for line in self._lines.values():
                line.close()

    # --- connections ---

    def _dial(self, worker: int) -> None:
        """Connects to a worker in a new thread. The main loop then calls ``_join``."""

        def dial() -> None:
            try:
                self._reached.append((worker, self._way.reach(self._workers[worker], self._patience_s)))
            except HostError as error:
                self._reached.append((worker, error))
            if self._is_over:  # ``run`` has ended, so this thread must close the connection
                self._close_unused()
            os.eventfd_write(self._wake, 1)

        self._dialing += 1
        threading.Thread(target=dial, name=f"paceline dial {worker}", daemon=True).start()

    def _close_unused(self) -> None:
        with suppress(IndexError):  # ``popleft`` raises IndexError when the queue is empty
            while True:
                _, line = self._reached.popleft()
                if not isinstance(line, HostError):
                    line.close()

    def _join(self, worker: int, line: PartyLine | HostError) -> None:
        self._dialing -= 1
        if isinstance(line, HostError):
            if self._welcome is None and self._party.is_private:
                raise line
            self._tell(str(line))
            return
        try:
            note, _ = line.receive()
        except Closed:
            line.close()
            self._dial(worker)
            return
        self._lines[worker], self._notes[worker] = line, deque()
        if self._welcome is None:
            self._welcome = msgspec.msgpack.decode(note.told, type=party_messages.PartyWelcome)
            self._party.enter(self._welcome)
            if self._party.is_private:
                within_s = party_messages.return_s(self._welcome.return_s, self._party.start_s)
                self._tell(
                    f"{self._party.name} takes part in the run {self._welcome.run}, until that is over. "
                    f"If this process is killed, start it again within {within_s:.0f} s"
                )
            for other, port in enumerate(self._welcome.ports[1:], 1):
                self._workers[other] = self._workers[0][0], port
                self._dial(other)
        with suppress(Closed):  # if the worker is lost, the next ``receive`` handles that
            line.send(
                TensorHeader(0, 0, 1, order=party_messages.HERE, told=party_messages.encode(self._party.describe()))
            )

    def _receive(self, worker: int) -> None:
        line = self._lines[worker]
        try:
            self._notes[worker].append(line.receive())
        except Closed:
            self._work()  # handles the messages that the lost worker had sent
            del self._lines[worker], self._notes[worker]
            self._failed.pop(worker, None)
            self._party.lost(worker)
            line.close()
            if not line.peer_left:
                self._dial(worker)

    # --- handling messages ---

    def _work(self) -> None:
        while True:
            first = {worker: notes[0][0] for worker, notes in self._notes.items() if notes}
            possible = [worker for worker, note in first.items() if self._can(note, first)]
            if not possible:
                return
            # Handles the ready messages of all workers before any worker's next message. That message may clip a
            # gradient, and so change the norm that other workers have requested.
            for worker in possible:
                self._obey(worker, *self._notes[worker].popleft())

    def _can(self, note: TensorHeader, first: dict[int, TensorHeader]) -> bool:
        try:
            return self._party.can(note, first)
        except msgspec.MsgspecError:
            return True  # the message is malformed; handling it sends the error to the worker

    def _obey(self, worker: int, note: TensorHeader, tensors: list[Tensor]) -> None:
        told, found, failure = None, list[Tensor](), ""
        try:
            told, found = self._party.obey(worker, note, tensors)
        except PacelineError as error:
            failure = str(error)
            if self._party.is_private:
                self._tell(f"refused a request of the run: {failure}")
        except Exception as error:  # noqa: BLE001  the error is sent to the worker, which raises it
            failure = traceback.format_exc()[-10_000:]
            if self._party.is_private:  # the workers' owner gets no traceback: it would reveal the table owner's code
                self._tell(failure)
                failure = f"{type(error).__name__} in the data owner's net; the output there has the traceback"
        if note.order in party_messages.UNANSWERED:
            if failure:
                self._failed.setdefault(worker, failure)
            return
        answer = TensorHeader(
            note.call,
            0,
            1,
            order=party_messages.ANSWERED,
            told=party_messages.encode(told),
            failure=self._failed.pop(worker, "") or failure,
            after=self._party.steps,
        )
        with suppress(Closed):  # if the worker is lost, the next ``receive`` handles that
            self._lines[worker].send(answer, [] if answer.failure else found)
