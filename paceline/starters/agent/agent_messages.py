"""The messages between a coordinator and its machine's agent, and those that agents forward."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from paceline.config.forwarded_variables import EncodedVariables
from paceline.protocol.hosts.cluster_membership import TableChange
from paceline.protocol.hosts.leader_election import Term
from paceline.protocol.hosts.member_table import MemberTable
from paceline.protocol.hosts.process_kill import ProcessKill
from paceline.protocol.messages import NonNegativeInt
from paceline.starters.actor_task import RemoteProcessTask
from paceline.system.socket_frames import receive_frame, send_frame

# Reported instead of an exit code if the worker was never started because its machine does not answer.
HOST_UNREACHABLE_EXIT_CODE = -1000


class StartWorker(msgspec.Struct, frozen=True, tag=1):
    """Tells a machine's agent to start a worker, stage or server. The agent kills any previous instance of it."""

    host: NonNegativeInt
    attempt: NonNegativeInt  # sequence number of this request among all start requests of the coordinator
    task: RemoteProcessTask
    term: Term = Term()  # the election term, set by the agent on the coordinator's machine; stale requests are ignored


class WorkerExited(msgspec.Struct, frozen=True, tag=2):
    """Tells the coordinator that a worker's process has ended. Sent by the agent of the worker's machine."""

    rank: NonNegativeInt
    attempt: NonNegativeInt  # the ``attempt`` of the StartWorker message that started the process
    exit_code: int
    last_output: str  # the last output of the process
    is_out_of_memory: bool = False  # True if the kernel has killed it for that reason

    @property
    def kill(self) -> ProcessKill | None:
        """None unless a signal has ended the process."""
        is_killed = HOST_UNREACHABLE_EXIT_CODE < self.exit_code < 0
        return ProcessKill(self.exit_code, self.is_out_of_memory) if is_killed else None


class VariablesShared(msgspec.Struct, frozen=True, tag=40):
    """The values of ``--env``. An agent sends them on each new link, since a reboot loses them."""

    variables: EncodedVariables


class TrainingProgress(msgspec.Struct, frozen=True, tag=3):
    """Reports the run's progress to the agent process on the coordinator's machine.

    On the first report, the agent starts to copy the run's files to the other machines.
    """

    step: int
    samples: int


class ClusterView(msgspec.Struct, frozen=True, tag=4):
    """The state of the run's machines.

    The agent on the coordinator's machine sends it to the coordinator whenever it changes.
    """

    table: MemberTable
    num_applied_changes: int = 0  # how many of this coordinator's changes the table includes
    is_standby_ready: bool = False  # True if the standby could take over now
    is_stop_requested: bool = False
    is_shutting_down: bool = False  # True once the agent on the coordinator's machine has received SIGTERM
    step_down_reason: str = ""  # empty while this coordinator continues

    @property
    def planned_handover_host(self) -> int | None:
        """The machine that will continue the run after this machine has shut down."""
        is_planned = self.is_standby_ready and self.is_shutting_down and not self.is_stop_requested
        return self.table.standby if is_planned else None


class AgentNotice(msgspec.Struct, frozen=True, tag=5):
    """A line of text for the user, which the agent on the coordinator's machine sends to the coordinator."""

    text: str


AgentChannelMessage = StartWorker | WorkerExited | TrainingProgress | ClusterView | AgentNotice | TableChange


class AgentCoordinatorChannel:
    """The socket between a coordinator and its machine's agent process. The kernel closes it when either is killed."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._lock = threading.Lock()
        sock.set_inheritable(False)

    def send(self, message: AgentChannelMessage) -> None:
        """Sends a message, or does nothing if the other process has ended. Any thread may call this."""
        with self._lock, suppress(OSError):
            send_frame(self._sock, msgspec.json.encode(message))

    def __iter__(self) -> Iterator[AgentChannelMessage]:
        """Yields messages until either side has ended. Then closes the socket."""
        decoder = msgspec.json.Decoder(AgentChannelMessage)
        with self._sock, suppress(OSError, msgspec.DecodeError):
            while True:
                yield decoder.decode(receive_frame(self._sock))

    def shutdown(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
