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

from paceline.config.forwarded_variables import EncodedVariables
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.protocol.hosts.leader_election import Term
from paceline.protocol.messages import NonNegativeInt
from paceline.run_lock import AGENT_CONFIG_FILE, agent_directory
from paceline.starters.actor_task import RemoteProcessTask
from paceline.system.socket_frames import receive_frame, send_frame

Address = tuple[str, int]
# Reported instead of an exit code if the worker was never started because its machine does not answer.
HOST_UNREACHABLE_EXIT_CODE = -1000


class RunHostDescription(msgspec.Struct, frozen=True):
    """Describes one machine of the run. The paths are valid on that machine."""

    display_name: str = msgspec.field(name="name")  # the machine's name in messages to the user
    host_id: str = msgspec.field(name="host")  # the host ID that ``host_id()`` returns on the machine
    cores: int
    script: str
    args: tuple[str, ...]
    run_directory: str = msgspec.field(name="directory")  # the run's directory
    attach_command: str = ""  # the shell command that shows the run on the machine, from any directory
    max_threads: int = 0  # upper limit on each process's threads, from OMP_NUM_THREADS; 0: none


class AgentConfig(msgspec.Struct, frozen=True):
    """The settings that a machine's new agent process reads from stdin. Machine 0 is where ``paceline run`` began."""

    session_id: str = msgspec.field(name="name")  # the run's random name, which both ends of a connection must send
    job_key_hex: str = msgspec.field(name="key")  # the job key in hex
    encoded_job: dict[str, Any] = msgspec.field(name="job")  # the run's configuration, encoded as a dict
    argv: tuple[str, ...]
    hash_seed: str
    hosts: tuple[RunHostDescription, ...] = msgspec.field(name="machines")
    # Rank -> index of the worker's machine at the start of the run. With --layout, each stage has a rank here.
    host_by_rank: tuple[int, ...] = msgspec.field(name="ranks")
    min_workers: int = msgspec.field(name="fewest")  # the fewest workers with which the run can continue
    has_standby: bool
    # By machine: where its agent listens; None if not known yet.
    agent_addresses: tuple[Address | None, ...] = msgspec.field(name="addresses")
    host_index: int = msgspec.field(default=0, name="me")
    # The agent's working directory; empty until the agent runs.
    working_directory: str = msgspec.field(default="", name="folder")
    # The user's files as they were when the run started.
    file_snapshot: FileSnapshot = msgspec.field(default=FileSnapshot(), name="files")
    # The values of --env, which are never saved. None until another agent has sent them to one that has restarted.
    variables: EncodedVariables | None = {}
    copy_name: str = ""  # the first machine's ``copy_name()``

    @property
    def run_directory(self) -> Path:
        return Path(self.hosts[self.host_index].run_directory)

    def with_variables(self, variables: EncodedVariables | None) -> AgentConfig:
        return msgspec.structs.replace(self, variables=variables)

    def save(self) -> None:
        """Saves these settings so that the machine can rejoin the run; only the owner can read them. Raises OSError."""
        path = agent_directory(self.run_directory, self.host_index) / AGENT_CONFIG_FILE
        temporary_path = path.with_suffix(".tmp")
        with open(temporary_path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(msgspec.json.encode(self.with_variables(None) if self.variables else self))
        temporary_path.replace(path)

    def delete_saved_copy(self) -> None:
        with suppress(OSError):
            (agent_directory(self.run_directory, self.host_index) / AGENT_CONFIG_FILE).unlink()


def load_agent_config(directory: Path) -> AgentConfig | None:
    """Returns the settings that a machine's agent has saved in ``directory``, or None."""
    try:
        return msgspec.json.decode((directory / AGENT_CONFIG_FILE).read_bytes(), type=AgentConfig)
    except (OSError, msgspec.DecodeError):
        return None


class FailoverConfig(msgspec.Struct, frozen=True):
    """The settings that a new coordinator reads from stdin when it takes over from a lost one."""

    agent_config: AgentConfig
    surviving_hosts: tuple[int, ...]  # the machines with which the new coordinator begins, its own first
    lost_host: int  # the index of the previous coordinator's machine
    needs_last_average: bool = False  # True if this machine's checkpoints may be older than the run's


class StartWorker(msgspec.Struct, frozen=True, tag=1):
    """Tells a machine's agent to start a worker, stage or server. The agent kills any previous instance of it."""

    host_index: NonNegativeInt
    attempt: NonNegativeInt  # sequence number of this request among all start requests of the coordinator
    task: RemoteProcessTask
    term: Term = Term()  # the election term, set by the agent on the coordinator's machine; stale requests are ignored


class WorkerExited(msgspec.Struct, frozen=True, tag=2):
    """Tells the coordinator that a worker's process has ended. Sent by the agent of the worker's machine."""

    rank: NonNegativeInt
    attempt: NonNegativeInt  # the ``attempt`` of the StartWorker message that started the process
    exit_code: int
    last_output: str  # the last output of the process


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

    agent_address: Address  # where the agent on the coordinator's machine listens
    connected_hosts: tuple[int, ...]  # the machines whose agents follow this coordinator
    standby_host: int | None = None  # the machine that could take over the run now; None if there is none
    is_stop_requested: bool = False  # True once the user has asked to stop the run
    # The machine whose coordinator replaces this one; None while this one continues.
    new_coordinator_host: int | None = None
    is_shutting_down: bool = False  # True once the agent on the coordinator's machine has received SIGTERM

    @property
    def planned_handover_host(self) -> int | None:
        """The machine that will continue the run after this machine has shut down."""
        return self.standby_host if self.is_shutting_down and not self.is_stop_requested else None


class AgentNotice(msgspec.Struct, frozen=True, tag=5):
    """A line of text for the user, which the agent on the coordinator's machine sends to the coordinator."""

    text: str


AgentChannelMessage = StartWorker | WorkerExited | TrainingProgress | ClusterView | AgentNotice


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
