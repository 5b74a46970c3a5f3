"""A worker's connection to the process that holds one data table and trains its sub-model.

If that process is lost, the worker waits for a replacement process. The worker then resends all messages since the last
optimizer step that the lost process had saved. So the training result stays the same.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from torch import Tensor

from paceline.core.exchange.step_synchronizer import StepSynchronizer
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import ReportWaiting
from paceline.errors import ConfigError, WorkersLost
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.party_channels import PartyLine, PartyNetwork
from paceline.network.remote_tensor_channel import Address
from paceline.network.tensor_channel import TensorHeader

_MAX_KEPT = 10  # maximum number of checkpoints that a table's process keeps of its sub-model


class PartyConnection:
    def __init__(
        self,
        welcome: party_messages.PartyWelcome,
        way: PartyNetwork,
        address: Address,  # where this worker listens for the table's process
        say: Callable[[str], None],
        waiting: ReportWaiting,
    ) -> None:
        self.name, self._welcome = welcome.party, welcome
        self.say, self._waiting = say, waiting
        # The step counter of the sub-model's optimizer; None before ``run.wrap``.
        self.rounds: StepSynchronizer | None = None
        self.here: party_messages.PartyDescription | None = None
        self._line: PartyLine | None = None
        self._replaced: list[PartyLine] = []  # connections to crashed processes, for the main thread to close
        self._is_closed = False
        # Messages to resend if the table's process is lost: (message, tensors, is read-only). A message is dropped once
        # its optimizer step is saved, or, if it is read-only, once it is answered.
        self._log: list[tuple[TensorHeader, Sequence[Tensor], bool]] = []
        self._saved_steps = -1  # number of the last optimizer step that the table's process has saved
        self._call = 0
        # ID of a prefetch request -> its answer, or None until the answer arrives
        self._later: dict[int, tuple[TensorHeader, list[Tensor]] | None] = {}
        self._kept = self._restored = -1
        self._changed = threading.Condition()
        self._stop_listening = way.listen(address, self._meet)

    @property
    def steps(self) -> int:
        """The number of the last finished optimizer step; -1 before ``run.wrap``."""
        return -1 if self.rounds is None else self.rounds.number

    def wait(self) -> party_messages.PartyDescription:
        """Blocks until the table's process has connected for the first time. Returns its description of the
        sub-model."""
        with self._waiting(), self._changed:
            while self.here is None:
                self._changed.wait(1.0)
            return self.here

    def send_async(self, order: str, told: Any = None, tensors: Sequence[Tensor] = (), **more: Any) -> int:
        """Sends a message to the table's process without waiting for the answer. Returns the message's ID.

        ``order``: the message type. ``told``: its payload. ``more``: further ``TensorHeader`` fields. The message is
        handled only after the optimizer step ``more["after"]``, by default the last finished step.
        """
        with self._changed:
            self._call += 1
            more.setdefault("after", self.steps)
            note = TensorHeader(self._call, 0, 1, order=order, told=party_messages.encode(told), **more)
            self._log.append((note, tensors, party_messages.is_question(order, told, trains=note.trains)))
            if self._line is not None:
                self._send(self._line, note, tensors)
            return self._call

    def ask(
        self, order: str, told: Any = None, tensors: Sequence[Tensor] = (), **more: Any
    ) -> tuple[bytes, list[Tensor]]:
        """Sends a message and returns the answer. Raises ConfigError if the table's process reports an error,
        WorkersLost if a lost process is not replaced in time."""
        return self.answer(self.send_async(order, told, tensors, **more))

    def answer(self, call: int) -> tuple[bytes, list[Tensor]]:
        note, tensors = self._later.pop(call, None) or self._receive(call)
        with self._changed:
            self._saved_steps = max(self._saved_steps, note.after)
            self._log = [
                (one, its, is_question)
                for one, its, is_question in self._log
                if one.after >= note.after and not (is_question and one.call == call)
            ]
        if note.failure:
            raise ConfigError(f"{self.name}: {note.failure}")
        return note.told, tensors

    def later(self, call: int) -> None:
        """Keeps the answer to the message with ID ``call`` for later reading. Otherwise that answer would be discarded
        if it arrived while the worker waits for another answer."""
        self._later[call] = None

    def forget(self, call: int) -> None:
        """Discards the answer to the prefetch request with ID ``call``, because it is no longer needed."""
        self._later.pop(call, None)

    def _receive(self, call: int) -> tuple[TensorHeader, list[Tensor]]:
        while True:
            line = self._present()
            try:
                with self._waiting():
                    note, tensors = line.receive()
            except Closed:
                self._lost(line)
                continue
            if note.call == call:
                return note, tensors
            if note.call in self._later:
                self._later[note.call] = note, tensors

    def keep(self) -> int:
        """Makes the table's process save its current state for a checkpoint. Returns the saved state's number."""
        number = self.steps
        if number != self._kept:
            self.ask(party_messages.SAVE, party_messages.Save(number, _MAX_KEPT))
            self._kept = number
        return number

    def restore(self, number: int) -> None:
        if number != self._restored:
            self.ask(party_messages.LOAD, number)
            self._restored = number

    def close(self) -> None:
        """Closes the connection. The table's process still handles all messages that were sent."""
        self._stop_listening()
        with self._changed:
            line, self._line, self._is_closed = self._line, None, True
        self._close_replaced()
        if line is not None:
            line.close()

    # --- connecting and reconnecting to the table's process ---

    def _present(self) -> PartyLine:
        """Returns the connection to the table's process. If that process is lost, blocks until its replacement has
        connected; raises WorkersLost on timeout."""
        self._close_replaced()
        with self._changed:
            if self._line is not None:
                return self._line
        until_s = time.monotonic() + self._return_s
        with self._waiting(), self._changed:
            while self._line is None:
                if time.monotonic() > until_s:
                    raise WorkersLost(
                        f"party {self.name} was lost and did not come back within {self._return_s:.0f} s",
                        why=f"the process of {self.name} has ended, or its network has failed",
                    )
                self._changed.wait(1.0)
            return self._line

    @property
    def _return_s(self) -> float:
        assert self.here is not None
        return party_messages.return_s(self._welcome.return_s, self.here.start_s)

    def _close_replaced(self) -> None:
        """Closes the connections to lost processes that have been replaced."""
        while self._replaced:
            self._replaced.pop().close()

    def _lost(self, line: PartyLine) -> None:
        with self._changed:
            if self._line is not line:
                return
            self._line = None
        line.close()
        self.say(f"party {self.name} is lost; the run waits {self._return_s:.0f} s for it")

    def _send(self, line: PartyLine, note: TensorHeader, tensors: Sequence[Tensor]) -> None:
        with suppress(Closed):  # if the table's process is lost, the message is resent to its replacement
            line.send(note, tensors)

    def _meet(self, line: PartyLine) -> None:
        threading.Thread(target=self._take_in, args=(line,), name=f"paceline {self.name}", daemon=True).start()

    def _take_in(self, line: PartyLine) -> None:
        """Does the handshake with a newly connected table's process. Then resends all messages that this process has
        not yet handled, such as those that its crashed predecessor left unfinished."""
        try:
            welcome = msgspec.structs.replace(self._welcome, steps=self._saved_steps)
            line.send(TensorHeader(0, 0, 1, order=party_messages.WELCOME, told=party_messages.encode(welcome)))
            note, _ = line.receive()
            here = msgspec.msgpack.decode(note.told, type=party_messages.PartyDescription)
        except (Closed, msgspec.MsgspecError) as error:
            if not isinstance(error, Closed):
                self.say(f"{self.name} did not say what it has: {error}")
            line.close()
            return
        with self._changed:
            if self._is_closed:
                line.close()
                return
            if self._line is not None:
                self._replaced.append(self._line)
            is_back, self.here = self.here is not None, here
            for one, tensors, _ in self._log:
                if one.after >= here.steps or here.steps < 0:
                    self._send(line, one, tensors)
            self._line = line
            self._changed.notify_all()
        if is_back:
            self.say(f"party {self.name} is back; the run goes on")
