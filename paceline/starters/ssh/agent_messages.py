"""The settings of a machine's agent process (agent.py), and the messages between the agent and the coordinator."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from paceline.core.process.file_snapshot import FileSnapshot
from paceline.protocol.hosts.leader_election import Term
from paceline.protocol.messages import Number
from paceline.run_lock import ORDER, agent_directory
from paceline.starters.actor_task import ActorTask
from paceline.system.socket_frames import receive_frame, send_frame

Address = tuple[str, int]
NOT_REACHED = -1000  # in place of an exit code: the worker was not started, since its machine does not answer


class Machine(msgspec.Struct, frozen=True):
    """Describes one machine of the run. The paths are valid on that machine."""

    name: str  # the machine's name in messages to the user
    host: str  # the host ID that ``this_host()`` returns on the machine
    cores: int
    script: str
    args: tuple[str, ...]
    directory: str  # the run's directory


class AgentConfig(msgspec.Struct, frozen=True):
    """The settings that a machine's new agent process reads from stdin. Machine 0 is where ``paceline run`` began."""

    name: str  # the run's random name, which both ends of a connection must send
    key: str  # the job key in hex
    job: dict[str, Any]  # the run's configuration, encoded as a dict
    argv: tuple[str, ...]
    hash_seed: str
    machines: tuple[Machine, ...]
    ranks: tuple[int, ...]  # rank -> index of the worker's machine at the start of the run
    fewest: int  # the fewest workers with which the run can continue
    has_standby: bool
    addresses: tuple[Address | None, ...]  # by machine: where its agent listens; None if not known yet
    me: int = 0
    folder: str = ""  # the agent's working directory; empty until the agent runs
    files: FileSnapshot = FileSnapshot()  # the user's files as they were when the run started

    @property
    def directory(self) -> Path:
        return Path(self.machines[self.me].directory)

    def save(self) -> None:
        """Saves these settings so that the machine can rejoin the run; only the owner can read them. Raises OSError."""
        path = agent_directory(self.directory, self.me) / ORDER
        new = path.with_suffix(".tmp")
        with open(new, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(msgspec.json.encode(self))
        new.replace(path)

    def forget(self) -> None:
        with suppress(OSError):
            (agent_directory(self.directory, self.me) / ORDER).unlink()


def saved_order(directory: Path) -> AgentConfig | None:
    """Returns the settings that a machine's agent has saved in ``directory``, or None."""
    try:
        return msgspec.json.decode((directory / ORDER).read_bytes(), type=AgentConfig)
    except (OSError, msgspec.DecodeError):
        return None


class Takeover(msgspec.Struct, frozen=True):
    """The settings that a new coordinator reads from stdin when it takes over from a lost one."""

    order: AgentConfig
    part: tuple[int, ...]  # the machines with which the new coordinator begins, its own first
    lost: int  # the index of the previous coordinator's machine


class Start(msgspec.Struct, frozen=True, tag=1):
    """Tells a machine's agent to start a worker. The agent first kills any earlier process of this worker."""

    machine: Number
    attempt: Number  # how often the worker was started before
    task: ActorTask
    term: Term = Term()  # the election term, set by the agent on the coordinator's machine; stale requests are ignored


class WorkerExited(msgspec.Struct, frozen=True, tag=2):
    """Tells the coordinator that a worker's process has ended. Sent by the agent of the worker's machine."""

    rank: Number
    attempt: Number
    code: int
    said: str  # the last output of the process


class TrainedSoFar(msgspec.Struct, frozen=True, tag=3):
    """Reports the run's progress to the agent process on the coordinator's machine.

    On the first report, the agent starts to copy the run's files to the other machines.
    """

    step: int
    samples: int


class View(msgspec.Struct, frozen=True, tag=4):
    """The state of the run's machines.

    The agent on the coordinator's machine sends it to the coordinator on changes.
    """

    address: Address  # where the agent on the coordinator's machine listens
    present: tuple[int, ...]  # the machines whose agents follow this coordinator
    standby: int | None = None  # the machine that could take over the run now; None if there is none
    stops: bool = False  # True once the user has asked to stop the run
    winner: int | None = None  # the machine whose coordinator replaces this one; None while this one continues
    shuts_down: bool = False  # True once the agent on the coordinator's machine has received SIGTERM

    @property
    def heir(self) -> int | None:
        """The machine that will continue the run because this one shuts down."""
        return self.standby if self.shuts_down and not self.stops else None


class UserLine(msgspec.Struct, frozen=True, tag=5):
    """A line of text for the user, which the agent on the coordinator's machine sends to the coordinator."""

    text: str


Local = Start | WorkerExited | TrainedSoFar | View | UserLine


class AgentChannel:
    """The socket between a coordinator and its machine's agent process. The kernel closes it when either is killed."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._lock = sock, threading.Lock()
        sock.set_inheritable(False)

    def send(self, message: Local) -> None:
        """Sends a message, or does nothing if the other process has ended. Any thread may call this."""
        with self._lock, suppress(OSError):
            send_frame(self._sock, msgspec.json.encode(message))

    def __iter__(self) -> Iterator[Local]:
        """Yields messages until either side has ended. Then closes the socket."""
        decoder = msgspec.json.Decoder(Local)
        with self._sock, suppress(OSError, msgspec.DecodeError):
            while True:
                yield decoder.decode(receive_frame(self._sock))

    def hang_up(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
