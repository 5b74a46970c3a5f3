"""The coordinator's side of the machines' agents (agent.py): starts them over SSH, and tracks which are connected."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue

from msgspec.structs import replace

from paceline.errors import HostError
from paceline.protocol import messages
from paceline.protocol.hosts.leader_election import HOST_TIMEOUT_TICKS
from paceline.protocol.hosts.remote_messages import STOPPED_EXIT_CODE
from paceline.starters.agent.agent_messages import (
    AgentChannelMessage,
    AgentConfig,
    AgentCoordinatorChannel,
    AgentNotice,
    ClusterView,
    RunHostDescription,
    WorkerExited,
)
from paceline.starters.agent.worker_processes import ProcessTracker
from paceline.starters.launcher_client import LauncherClient
from paceline.starters.ssh.ssh_hosts import is_ssh_server_overloaded, never_connected_error

# A function that starts a machine's agent process over SSH.
AgentStarter = Callable[[AgentConfig], subprocess.Popen[bytes]]
RESTART_DELAY_S = 2.0  # pause before a worker or a machine's agent is started again


def describe_standby(coordinator_name: str, standby: RunHostDescription) -> str:
    """Returns the notice that names the standby machine. The label ``command`` keeps the console from wrapping the
    command, however narrow the terminal is."""
    text = f"if {coordinator_name} is lost, {standby.display_name} continues the run"
    return f"{text}; to watch it there:\n  command  {standby.attach_command}" if standby.attach_command else text


class AgentManager:
    """Starts and tracks the machines' agents. Call ``close`` at the end.

    ``start_agent`` starts an agent over SSH. It is None after a failover, since the new coordinator has no SSH access.
    ``expected_hosts``: the machines whose agents are running or will be started.
    """

    def __init__(
        self,
        config: AgentConfig,
        channel: AgentCoordinatorChannel,
        start_agent: AgentStarter | None,
        expected_hosts: Sequence[int],
    ) -> None:
        self._config = config
        self._agent_channel = channel
        self._start_agent_fn = start_agent
        self._expected_hosts = expected_hosts
        self._start_time_s = time.monotonic()
        # Callbacks that other threads have queued; ``poll`` runs them.
        self._callback_queue = SimpleQueue[Callable[[LauncherClient], WorkerExited | None]]()
        # the ssh process of each machine's agent
        self._ssh_sessions = ProcessTracker(
            lambda exited: self._callback_queue.put(partial(self._retry_or_fail_after_ssh_exit, exited))
        )
        # Machine -> earliest time at which its agent may be started again.
        self._next_agent_start_s_by_host = dict[int, float]()
        self._cluster_view: ClusterView | None = None
        self._hosts_ever_connected = set[int]()  # machines whose agents have ever joined this coordinator
        self._announced_standby_host: int | None = None  # the last standby machine that was announced to the user
        self.restart_failure_reason = ""  # why a lost worker could not be started again
        self.new_coordinator_host: int | None = None  # the machine whose coordinator has replaced this one, or None
        self.failover_host_name: str | None = None  # name of the machine that continues the run, if this one shuts down
        threading.Thread(target=self._read_agent_messages, daemon=True).start()

    @property
    def has_ssh_access(self) -> bool:
        return self._start_agent_fn is not None

    @property
    def connected_hosts(self) -> Sequence[int]:
        return () if self._cluster_view is None else self._cluster_view.connected_hosts

    def is_lost(self, host: int) -> bool:
        """True if a machine has disconnected, or has not reported in time after a takeover. False for a machine that is
        still starting."""
        is_late = not self.has_ssh_access and time.monotonic() > self._start_time_s + HOST_TIMEOUT_TICKS
        return host not in self.connected_hosts and (host in self._hosts_ever_connected or is_late)

    @property
    def should_stop_training(self) -> bool:
        """True if this coordinator must stop training: it was replaced or stopped, or its machine shuts down."""
        return self.new_coordinator_host is not None or (
            self._cluster_view is not None
            and (self._cluster_view.is_stop_requested or self._cluster_view.is_shutting_down)
        )

    def host_name(self, host: int) -> str:
        return self._config.hosts[host].display_name

    def send(self, message: AgentChannelMessage) -> None:
        """Sends a message to this machine's agent, which forwards it if it is for another machine."""
        self._agent_channel.send(message)

    def poll(self, launcher: LauncherClient) -> list[WorkerExited]:
        """Handles what the agents have reported, and starts missing agents. Returns the processes that have ended."""
        exits = []
        while not self._callback_queue.empty():
            if (exited := self._callback_queue.get()(launcher)) is not None:
                exits.append(exited)
        if self.new_coordinator_host is None:
            self._start_missing_agents()
        return exits

    def close(self, timeout_s: float = 0.0) -> None:
        """Ends the agents, unless another coordinator continues the run. Waits up to ``timeout_s`` for them to exit."""
        self._agent_channel.shutdown()
        deadline_s = time.monotonic() + timeout_s
        while any(host in self._ssh_sessions for host in self.connected_hosts) and time.monotonic() < deadline_s:
            time.sleep(0.05)
        self._ssh_sessions.kill()  # ends only the ssh processes: an agent outlives its SSH session

    def record_restart_failure(self, exited: WorkerExited) -> None:
        # Ignore a process that was killed or told to stop: its last output does not explain why a restart failed.
        if exited.exit_code > 0 and exited.exit_code != STOPPED_EXIT_CODE:
            self.restart_failure_reason = exited.last_output.rpartition("\n")[2]

    def _read_agent_messages(self) -> None:
        for message in self._agent_channel:
            self._callback_queue.put(partial(self._on_agent_message, message))
        error = HostError("the process that starts this machine's workers has ended", fix="paceline attach")
        self._callback_queue.put(lambda launcher: launcher.fail_run(error))

    def _on_agent_message(self, message: AgentChannelMessage, launcher: LauncherClient) -> WorkerExited | None:
        match message:
            case ClusterView(new_coordinator_host=int(winner)):
                self.new_coordinator_host = winner
                launcher.fail_run(HostError(f"{self.host_name(winner)} continues the run"))
            case ClusterView():
                self._apply_cluster_view(message, launcher)
            case AgentNotice(text=text):
                launcher.notify_user(text)
            case WorkerExited():
                return message
        return None

    def _apply_cluster_view(self, view: ClusterView, launcher: LauncherClient) -> None:
        previous = self._cluster_view or ClusterView(view.agent_address, ())
        self._cluster_view = view
        local_name = self.host_name(self._config.host_index)
        for host in set(view.connected_hosts) - set(previous.connected_hosts):
            if host in self._hosts_ever_connected or host not in self._expected_hosts:
                launcher.notify_user(f"{self.host_name(host)} has reconnected")
            self._hosts_ever_connected.add(host)
        for host in set(previous.connected_hosts) - set(view.connected_hosts):
            self._ssh_sessions.kill(host)  # ssh would notice the loss only after 45 s
            self.restart_failure_reason = "its machine does not answer"
            self._next_agent_start_s_by_host[host] = 0.0
        if view.standby_host not in (None, self._announced_standby_host):
            assert view.standby_host is not None
            self._announced_standby_host = view.standby_host
            launcher.notify_user(describe_standby(local_name, self._config.hosts[view.standby_host]))
        if view.is_stop_requested and not previous.is_stop_requested:
            launcher.enqueue(messages.Interrupt(1))
        self.failover_host_name = (
            None if view.planned_handover_host is None else self.host_name(view.planned_handover_host)
        )
        if view.is_shutting_down and not previous.is_shutting_down:
            if self.failover_host_name is not None:
                launcher.notify_user(f"{local_name} shuts down; {self.failover_host_name} will continue the run")
            # stops the run; harmless if the system has sent this process SIGTERM too
            os.kill(os.getpid(), signal.SIGTERM)

    def _start_missing_agents(self) -> None:
        if self._start_agent_fn is None or self._cluster_view is None:
            return
        addresses = (self._cluster_view.agent_address, *self._config.agent_addresses[1:])
        for host in set(range(len(self._config.hosts))) - set(self._cluster_view.connected_hosts):
            if host not in self._ssh_sessions and time.monotonic() >= self._next_agent_start_s_by_host.get(host, 0.0):
                self._next_agent_start_s_by_host[host] = math.inf  # no further attempt until this SSH session has ended
                self._ssh_sessions.add(
                    host, 0, self._start_agent_fn(replace(self._config, host_index=host, agent_addresses=addresses))
                )

    def _retry_or_fail_after_ssh_exit(self, exited: WorkerExited, launcher: LauncherClient) -> None:
        host = exited.rank
        self._next_agent_start_s_by_host[host] = time.monotonic() + RESTART_DELAY_S
        self.record_restart_failure(exited)
        if host not in self._hosts_ever_connected and not is_ssh_server_overloaded(
            exited.exit_code, exited.last_output
        ):
            launcher.fail_run(never_connected_error("paceline", self.host_name(host), exited.last_output))
