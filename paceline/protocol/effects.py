"""Defines the events that the launcher reports to ``Coordinator.handle``, and the actions that this method returns."""

from __future__ import annotations

import msgspec

from paceline.protocol import messages


class MessageReceived(msgspec.Struct, frozen=True):
    """Event: a worker or server has sent ``message`` to the launcher."""

    role: str
    rank: int
    message: messages.AnyMessage


# ProcessExited: a process has ended. ScaleRequest: the user wants a different number of workers or servers, and the
# host has room for them. Interrupt: the user has pressed Ctrl-C; processes that die after that are not replaced.
CoordinatorEvent = (
    MessageReceived
    | messages.ProcessExited
    | messages.ScaleRequest
    | messages.Interrupt
    | messages.HostStatusChanged
    | messages.RemoteWorkerKilled
)


class AllocateSharedMemory(msgspec.Struct, frozen=True):
    """Create the shared memory of ``request``. Send it to ``workers`` and, if ``include_servers``, to all parameter
    servers."""

    request: messages.RequestMemory
    include_servers: bool
    workers: tuple[int, ...]


class SendSharedMemory(msgspec.Struct, frozen=True):
    """Send worker ``rank`` the shared memory for a collective call that the other workers have already made."""

    rank: int
    collective_id: int


class ReplaceProcess(msgspec.Struct, frozen=True):
    """Start a new process for a worker or server that has died, and tell the other workers."""

    rank: int
    role: str = "worker"


class AddProcess(msgspec.Struct, frozen=True):
    """Start an additional worker or server. Its rank is new, or was used by a process that has left the run."""

    rank: int
    role: str = "worker"


class RemoveWorker(msgspec.Struct, frozen=True):
    """Ask this worker, if it exists, to leave the run between two steps. The run no longer counts its rank."""

    rank: int


class KillWorker(msgspec.Struct, frozen=True):
    """Kill this worker's process, or its proxy."""

    rank: int


class SetServerGroup(msgspec.Struct, frozen=True):
    """Announce which parameter servers update the parameters from now on. ``server_group`` encodes their number
    (protocol/server_group.py). Servers with rank ``server_rank_limit`` or higher must leave the run."""

    server_group: int
    server_rank_limit: int


class DropDeadWorker(msgspec.Struct, frozen=True):
    """Let the other workers continue without worker ``rank``, which has died and is not replaced."""

    rank: int


class AbortRun(msgspec.Struct, frozen=True):
    """Stop all processes of the run, since the process with this role and rank has failed."""

    role: str
    rank: int
    failure: messages.ProcessFailed


class ShowMessage(msgspec.Struct, frozen=True):
    kind: str  # a kind or subkind of events.Notice
    text: str
    role: str = ""
    rank: int | None = None
    ends_run: bool = False  # True if the message reports a process's death that ends the run


class StopServers(msgspec.Struct, frozen=True):
    """Stop the parameter servers, since all workers have finished."""


Effect = (
    AllocateSharedMemory
    | SendSharedMemory
    | ReplaceProcess
    | AddProcess
    | RemoveWorker
    | KillWorker
    | SetServerGroup
    | DropDeadWorker
    | AbortRun
    | ShowMessage
    | StopServers
)
