"""The coordinator's side of its machine's agent (``agent.py``): follows the member table, and tells the user of it."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue

from msgspec.structs import replace

from paceline.errors import HostError, PacelineError, WorkersLost
from paceline.protocol import messages
from paceline.protocol.hosts.cluster_membership import TableChange
from paceline.protocol.hosts.member_table import Member, MemberState, MemberTable
from paceline.protocol.hosts.remote_messages import STOPPED_EXIT_CODE
from paceline.starters.agent.agent_messages import (
    AgentChannelMessage,
    AgentCoordinatorChannel,
    AgentNotice,
    ClusterView,
    WorkerExited,
)
from paceline.starters.launcher_client import LauncherClient
from paceline.system.processes import signal_own_process

NO_ANSWER_REASON = "its machine does not answer"
_POLL_INTERVAL_S = 0.02


def describe_standby(coordinator_name: str, standby_name: str, attach_command: str) -> str:
    """The label ``command`` keeps the console from wrapping the command, however narrow the terminal is."""
    text = f"if {coordinator_name} is lost, {standby_name} continues the run"
    return f"{text}; to watch it there:\n  command  {attach_command}" if attach_command else text


def never_connected_error(process: str, host: str, output: str) -> PacelineError:
    """Explains why a process has ended before it was connected. ``output``: its last output."""
    why = f"its last output: {output}" if output else ""
    fix = "check that its machine can reach this one; --interface chooses another address"
    if "ImportError" in output or "ModuleNotFoundError" in output:
        fix = f"install what is missing on {host}"
    return WorkersLost(f"{process} on {host} has ended before it was connected", why=why, fix=fix)


class ClusterMonitor:
    """``on_poll`` lets the owner act on the table, as by starting missing agents. Call ``close`` at the end."""

    def __init__(
        self,
        table: MemberTable,
        channel: AgentCoordinatorChannel,
        on_poll: Callable[[MemberTable, LauncherClient], None] = lambda table, launcher: None,
    ) -> None:
        self._channel = channel
        self._on_poll = on_poll
        self._messages = SimpleQueue[AgentChannelMessage | None]()  # None once the agent has ended
        self.view = ClusterView(table)
        self._num_sent_changes = 0
        self._exits = list[WorkerExited]()
        self._announced_standby: int | None = None
        self._has_agent_ended = False
        self.restart_failure_reason = ""  # why a lost worker could not be started again
        threading.Thread(target=self._read_messages, daemon=True).start()

    @property
    def table(self) -> MemberTable:
        return self.view.table

    @property
    def should_stop_training(self) -> bool:
        """True if this coordinator was replaced or stopped, or its machine shuts down."""
        return bool(self.view.step_down_reason) or self.view.is_stop_requested or self.view.is_shutting_down

    def send(self, message: AgentChannelMessage) -> None:
        """Sends a message to this machine's agent, which forwards it if it is for another machine."""
        self._num_sent_changes += isinstance(message, TableChange)
        self._channel.send(message)

    @property
    def is_table_current(self) -> bool:
        """True if the table includes all changes that were sent."""
        return self.view.num_applied_changes == self._num_sent_changes

    def wait_until(self, condition: Callable[[], bool], launcher: LauncherClient) -> None:
        """Also returns if training must stop. Raises HostError."""
        self.poll(launcher)
        while not (condition() or self.should_stop_training):
            if self._has_agent_ended:
                raise _agent_ended_error()
            time.sleep(_POLL_INTERVAL_S)
            self.poll(launcher)

    def poll(self, launcher: LauncherClient) -> None:
        while not self._messages.empty():
            match self._messages.get():
                case None:
                    self._has_agent_ended = True
                    launcher.fail_run(_agent_ended_error())
                case ClusterView() as view if not self.view.step_down_reason:
                    self._apply_view(view, launcher)
                case AgentNotice(text=text):
                    launcher.notify_user(text)
                case WorkerExited() as exited:
                    self._exits.append(exited)
        if not self.view.step_down_reason:
            self._on_poll(self.table, launcher)

    def take_exits(self) -> list[WorkerExited]:
        exits, self._exits = self._exits, []
        return exits

    def record_restart_failure(self, exited: WorkerExited) -> None:
        if exited.kill is not None:
            self.restart_failure_reason = f"its last process {exited.kill.description}"
        # The last output of a process that was told to stop does not explain why a restart failed.
        elif exited.exit_code > 0 and exited.exit_code != STOPPED_EXIT_CODE:
            self.restart_failure_reason = exited.last_output.rpartition("\n")[2]

    def step_down(self, reason: str, launcher: LauncherClient) -> None:
        """Ends this coordinator, since the result of another one counts."""
        self._apply_view(replace(self.view, step_down_reason=reason), launcher)

    def close(self) -> None:
        """Ends the agents, unless another coordinator continues the run."""
        self._channel.shutdown()

    def _read_messages(self) -> None:
        for message in self._channel:
            self._messages.put(message)
        self._messages.put(None)

    def _apply_view(self, view: ClusterView, launcher: LauncherClient) -> None:
        previous, self.view = self.view, view
        if view.step_down_reason:
            launcher.fail_run(HostError(view.step_down_reason))
            return
        table = view.table
        for member in table.members:
            self._report_change(previous.table.get(member.id), member, launcher)
        if view.is_standby_ready and table.standby not in (None, self._announced_standby):
            assert table.standby is not None
            self._announced_standby = table.standby
            standby = table[table.standby]
            command = standby.machine.attach_command if standby.machine else ""
            launcher.notify_user(describe_standby(table.leader.name, standby.name, command), "standby")
        if view.is_stop_requested and not previous.is_stop_requested:
            launcher.enqueue(messages.Interrupt(1))
        if view.is_shutting_down and not previous.is_shutting_down:
            if (successor := view.planned_handover_host) is not None:
                launcher.notify_user(f"{table.leader.name} shuts down; {table[successor].name} will continue the run")
            # stops the run; harmless if the system has sent this process SIGTERM too
            signal_own_process(signal.SIGTERM)

    def _report_change(self, before: Member | None, member: Member, launcher: LauncherClient) -> None:
        if member.state is MemberState.LEFT:
            if before is not None and before.state is not MemberState.LEFT:
                launcher.notify_user(f"{member.name} has left the run")
        elif member.is_connected and before is not None and before.is_lost:
            launcher.notify_user(f"{member.name} has reconnected")
        elif member.is_connected and member.state is MemberState.JOINING and not (before and before.is_connected):
            outlook = ", and starts the script while the others train"
            if self.table.has_fixed_ranks:  # the others wait for a rank that moves there, which gets a line of its own
                outlook = (
                    ""
                    if self.table.is_admitted(member)
                    else ", and loads the model and the data before a rank moves there"
                )
            launcher.notify_user(f"{member.name} has connected{outlook}")
        elif member.is_lost and not (before and before.is_lost):
            self.restart_failure_reason = NO_ANSWER_REASON


def _agent_ended_error() -> HostError:
    return HostError("the process that starts this machine's workers has ended", fix="paceline attach")
