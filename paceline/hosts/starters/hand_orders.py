"""What a hand (hand.py) is told at its start, and what it exchanges with the coordinator on its machine."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from paceline.hosts.starters.ray_actors import ActorTask
from paceline.protocol.hosts.succession import Term
from paceline.protocol.messages import Number
from paceline.run_lock import ORDER, hand_folder

Address = tuple[str, int]
NOT_REACHED = -1000  # in place of an exit code: the worker was not started, since its machine does not answer


class Machine(msgspec.Struct, frozen=True):
    """A machine of the run. Paths are those of this machine."""

    name: str  # as the user calls it
    host: str  # see ``this_host``
    cores: int
    script: str
    args: tuple[str, ...]
    directory: str  # of the run


class Order(msgspec.Struct, frozen=True):
    """What a new hand reads from its standard input. Machine 0 is the one of ``paceline run``."""

    name: str  # of the run's links
    key: str  # the job key in hex
    job: dict[str, Any]  # see ``encode_job``
    argv: tuple[str, ...]
    hash_seed: str
    machines: tuple[Machine, ...]
    ranks: tuple[int, ...]  # the machine of each worker, as the run begins
    fewest: int  # how many workers the run needs
    has_standby: bool
    addresses: tuple[Address | None, ...]  # where the hands listen; None if that is not known yet
    me: int = 0
    folder: str = ""  # the hand's working directory, once it runs

    @property
    def directory(self) -> Path:
        return Path(self.machines[self.me].directory)

    def save(self) -> None:
        """Saves this order so that the machine can rejoin the run. Only the owner can read it. Raises OSError."""
        path = hand_folder(self.directory, self.me) / ORDER
        new = path.with_suffix(".tmp")
        with open(new, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(msgspec.json.encode(self))
        new.replace(path)

    def forget(self) -> None:
        with suppress(OSError):
            (hand_folder(self.directory, self.me) / ORDER).unlink()


def saved_order(folder: Path) -> Order | None:
    """Returns the order that a hand has saved in its folder, or None."""
    try:
        return msgspec.json.decode((folder / ORDER).read_bytes(), type=Order)
    except (OSError, msgspec.DecodeError):
        return None


class Takeover(msgspec.Struct, frozen=True):
    """What a coordinator that continues the run reads from its standard input."""

    order: Order
    part: tuple[int, ...]  # the machines with which it begins, its own first
    lost: int  # the machine of the coordinator before it


class Start(msgspec.Struct, frozen=True, tag=1):
    """Coordinator to a machine's hand: start a worker. An earlier process of this worker is killed first."""

    machine: Number
    attempt: Number  # how often the worker was started before
    task: ActorTask
    term: Term = Term()  # set by the leader


class Over(msgspec.Struct, frozen=True, tag=2):
    """Hand to coordinator: a worker's process has ended."""

    rank: Number
    attempt: Number
    code: int
    said: str  # its last output


class TrainedSoFar(msgspec.Struct, frozen=True, tag=3):
    """Coordinator to leader: the run's progress. The first one says that the run's files can be copied."""

    step: int
    samples: int


class View(msgspec.Struct, frozen=True, tag=4):
    """Leader to coordinator, after each change."""

    address: Address  # of the leader
    present: tuple[int, ...]  # the machines whose hands obey the coordinator
    standby: int | None = None  # the machine that can continue the run now
    stops: bool = False  # True once the user has asked to stop the run
    winner: int | None = None  # the machine to whose coordinator this one must yield
    shuts_down: bool = False  # True once the leader has got SIGTERM

    @property
    def heir(self) -> int | None:
        """The machine that will continue the run because this one shuts down."""
        return self.standby if self.shuts_down and not self.stops else None


class UserLine(msgspec.Struct, frozen=True, tag=5):
    """Leader to coordinator: a line for the user."""

    text: str


Local = Start | Over | TrainedSoFar | View | UserLine


class HandLine:
    """The socket between a coordinator and the hand of its machine. The kernel closes it when either is killed."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._lock = sock, threading.Lock()
        sock.set_inheritable(False)

    def send(self, message: Local) -> None:
        """Does nothing if the other process has ended. Any thread may call this."""
        with self._lock, suppress(OSError):
            self._sock.sendall(msgspec.json.encode(message) + b"\n")

    def __iter__(self) -> Iterator[Local]:
        """Yields messages until either side has ended. Then closes the socket."""
        decoder = msgspec.json.Decoder(Local)
        with self._sock, suppress(OSError, msgspec.DecodeError), self._sock.makefile("rb") as lines:
            yield from map(decoder.decode, lines)

    def hang_up(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
