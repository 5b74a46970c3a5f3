"""Asks each machine's agent process (agent.py) to start the workers that the coordinator waits for.

Tells the launcher which machines are lost, and which are back.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue

from msgspec.structs import replace

from paceline.core.launcher.control_socket import send_control_request
from paceline.errors import HostError, PacelineError
from paceline.hosts.links.proxy_endpoints import STATE_CONNECTED, STATE_LOST, STATE_WAITING
from paceline.protocol import messages
from paceline.protocol.hosts.leader_election import HOST_TIMEOUT_TICKS
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.ssh.agent_messages import (
    HOST_UNREACHABLE_EXIT_CODE,
    AgentChannelMessage,
    AgentConfig,
    AgentCoordinatorChannel,
    AgentNotice,
    ClusterView,
    StartWorker,
    TrainingProgress,
    WorkerExited,
)
from paceline.starters.ssh.ssh_hosts import is_ssh_server_overloaded, worker_never_connected_error
from paceline.starters.ssh.worker_processes import ProcessTracker

# A function that starts a machine's agent process over SSH.
AgentStarter = Callable[[AgentConfig], subprocess.Popen[bytes]]
_POLL_INTERVAL_S = 0.5
_RESTART_DELAY_S = 2.0  # pause before a worker or a machine's agent is started again
_HOST_LOSS_WAIT_S = 4.0  # after an embedding server is lost, how long to wait to learn whether its machine is lost too
_UNREACHABLE_RETRY_DELAY_S = 600.0  # pause before retrying a worker that could not connect, as behind a firewall


class AgentManager(threading.Thread):
    """The thread that starts workers through the agent on each machine, and restarts or removes workers that fail.

    ``start_agent`` starts an agent over SSH. It is None after a failover, since the new coordinator has no SSH access.
    Call ``close`` at the end.
    """

    def __init__(self, config: AgentConfig, channel: AgentCoordinatorChannel, start_agent: AgentStarter | None) -> None:
        super().__init__(name="paceline-hands", daemon=True)
        self._config, self._agent_channel, self._start_agent_fn = config, channel, start_agent
        # queue of callbacks for this thread; None ends the thread
        self._callback_queue = SimpleQueue[Callable[[], None] | None]()
        # the ssh process of each machine's agent
        self._ssh_sessions = ProcessTracker(
            lambda exited: self._callback_queue.put(partial(self._retry_or_fail_after_ssh_exit, exited))
        )
        # Machine -> earliest time at which its agent may be started again.
        self._next_agent_start_s_by_host = dict[int, float]()
        self._cluster_view: ClusterView | None = None
        self._hosts_ever_connected = set[int]()  # machines whose agents have followed this coordinator at some time
        self._host_lost_event = threading.Event()  # set if a machine was lost since training last started
        self._start_attempts_by_rank = Counter[int]()  # by rank: how often a worker was started
        # Queued messages for the launcher, which may not listen yet.
        self._pending_launcher_requests = list[messages.AnyMessage]()
        self._start_time_s, self._last_sent_progress = time.monotonic(), TrainingProgress(-1, 0)
        self._announced_standby_host: int | None = None  # the last standby machine that was announced to the user
        # The run's steps and samples so far; None until training has begun.
        self.training_progress: TrainingProgress | None = None
        self.restart_failure_reason = ""  # why a lost worker could not be started again
        self.new_coordinator_host: int | None = None  # the machine whose coordinator has replaced this one, or None
        self.failover_host_name: str | None = None  # name of the machine that continues the run, if this one shuts down

    def begin_training_attempt(
        self, host_by_rank: Sequence[int], workers: int, make_task: Callable[[int], RemoteProcessTask], report_fd: int
    ) -> None:
        """Prepares to start workers. Called before each start or restart of training.

        ``host_by_rank``: the machine index of each rank; only the first ``workers`` ranks start at once.
        ``make_task(rank)`` describes the worker to start. ``report_fd``: file descriptor for reading the status lines
        of proxies.
        """
        self.training_progress = None
        self._callback_queue.put(partial(self._reset_worker_state, host_by_rank, workers, make_task))
        threading.Thread(target=self._read_proxy_reports, args=(report_fd, make_task), daemon=True).start()
        if self.ident is None:
            threading.Thread(target=self._read_agent_messages, daemon=True).start()
            self.start()

    def _reset_worker_state(
        self, host_by_rank: Sequence[int], workers: int, make_task: Callable[[int], RemoteProcessTask]
    ) -> None:
        self._host_index_by_rank, self._worker_task_factory = host_by_rank, make_task
        # Rank of a worker that has not connected -> when to start it.
        self._start_due_time_s_by_rank = dict[int, float | None]()
        self._worker_ranks_ever_connected = set[int]()  # ranks of workers that have been connected
        # rank that is not in the run -> earliest time at which it may join
        self._rejoin_time_s_by_rank = dict.fromkeys(range(workers, len(host_by_rank)), 0.0)
        # Rank that the launcher must remove -> seconds until it may join again.
        self._rejoin_delay_by_rank_to_remove = dict[int, float]()
        self._host_lost_event.clear()

    def wait_for_surviving_hosts(self) -> Sequence[int]:
        """Returns the machines that are left after embedding servers were lost.

        First waits up to _HOST_LOSS_WAIT_S, since a server's loss may be noticed before the loss of its machine.
        """
        self._host_lost_event.wait(_HOST_LOSS_WAIT_S)
        return () if self._cluster_view is None else self._cluster_view.connected_hosts

    @property
    def should_stop_training(self) -> bool:
        """True if this coordinator must stop training: it was replaced or stopped, or its machine shuts down."""
        return self.new_coordinator_host is not None or (
            self._cluster_view is not None
            and (self._cluster_view.is_stop_requested or self._cluster_view.is_shutting_down)
        )

    def notify_user(self, text: str) -> None:
        """Adds a line to the run's events."""
        self._callback_queue.put(lambda: self._pending_launcher_requests.append(messages.UserNotice(text, "machine")))

    def close(self) -> None:
        """Ends this thread. The machines' agents end too, unless another coordinator continues the run."""
        self._callback_queue.put(None)
        if self.ident is not None:
            self.join()
        self._agent_channel.shutdown()
        self._ssh_sessions.kill()  # ends only the ssh processes: an agent outlives its SSH session

    def run(self) -> None:
        while True:
            with suppress(Empty):
                if (callback := self._callback_queue.get(timeout=_POLL_INTERVAL_S)) is None:
                    return
                callback()
            if self.new_coordinator_host is None:
                self._start_missing_agents()
                self._request_due_worker_starts()
                self._update_worker_membership()
            self._flush_launcher_requests()
            if self.training_progress not in (None, self._last_sent_progress):
                assert self.training_progress is not None
                self._last_sent_progress = self.training_progress
                self._agent_channel.send(self._last_sent_progress)

    def _read_proxy_reports(self, report_fd: int, make_task: Callable[[int], RemoteProcessTask]) -> None:
        with os.fdopen(report_fd, "rb") as lines:
            for line_bytes in lines:
                rank, status = line_bytes.split()
                self._callback_queue.put(
                    partial(self._update_rank_from_proxy_report, int(rank), status.decode(), make_task)
                )

    def _read_agent_messages(self) -> None:
        for message in self._agent_channel:
            self._callback_queue.put(partial(self._on_agent_message, message))
        error = HostError("the process that starts this machine's workers has ended", fix="paceline attach")
        self._callback_queue.put(
            lambda: self._pending_launcher_requests.append(messages.ProcessFailed.from_error(error))
        )

    def _update_rank_from_proxy_report(
        self, rank: int, status: str, make_task: Callable[[int], RemoteProcessTask]
    ) -> None:
        if make_task is not self._worker_task_factory:  # ignores reports of proxies from before the last restart
            return
        self._start_due_time_s_by_rank.pop(rank, None)
        if status == STATE_WAITING:
            self._start_due_time_s_by_rank[rank] = 0.0
        elif status == STATE_CONNECTED:
            self._worker_ranks_ever_connected.add(rank)
        elif status == STATE_LOST:
            self._rejoin_time_s_by_rank[rank] = time.monotonic() + _RESTART_DELAY_S

    def _on_agent_message(self, message: AgentChannelMessage) -> None:
        match message:
            case ClusterView(new_coordinator_host=int(winner)):
                self.new_coordinator_host = winner
                self._pending_launcher_requests = [
                    messages.ProcessFailed("HostError", f"{self._host_name(winner)} continues the run")
                ]
            case ClusterView():
                self._apply_cluster_view(message)
            case AgentNotice(text=text):
                self.notify_user(text)
            case WorkerExited(rank=rank) if (
                rank in self._start_due_time_s_by_rank and message.attempt == self._start_attempts_by_rank[rank]
            ):
                self._retry_or_fail_worker_start(rank, message)

    # --- machines ---

    def _host_name(self, host: int) -> str:
        return self._config.hosts[host].display_name

    def _apply_cluster_view(self, view: ClusterView) -> None:
        previous, self._cluster_view = self._cluster_view or ClusterView(view.agent_address, ()), view
        for host in set(view.connected_hosts) - set(previous.connected_hosts):
            host_ranks = [rank for rank, rank_host in enumerate(self._host_index_by_rank) if rank_host == host]
            if host in self._hosts_ever_connected or self._rejoin_time_s_by_rank.keys() & host_ranks:
                self.notify_user(f"{self._host_name(host)} has reconnected")
            self._hosts_ever_connected.add(host)
            self._start_due_time_s_by_rank |= {
                rank: 0.0 for rank in host_ranks if rank in self._start_due_time_s_by_rank
            }
        for host in set(previous.connected_hosts) - set(view.connected_hosts):
            self._ssh_sessions.kill(host)  # ssh would notice the loss only after 45 s
            self._next_agent_start_s_by_host[host] = 0.0
            self._host_lost_event.set()
        if view.standby_host not in (None, self._announced_standby_host):
            assert view.standby_host is not None
            self._announced_standby_host = view.standby_host
            self.notify_user(
                f"if {self._host_name(self._config.host_index)} is lost, {self._host_name(view.standby_host)} "
                f"continues the run"
            )
        if view.is_stop_requested and not previous.is_stop_requested:
            self._pending_launcher_requests.append(messages.Interrupt(1))
        self.failover_host_name = (
            None if view.planned_handover_host is None else self._host_name(view.planned_handover_host)
        )
        if view.is_shutting_down and not previous.is_shutting_down:
            if self.failover_host_name is not None:
                self.notify_user(
                    f"{self._host_name(self._config.host_index)} shuts down; {self.failover_host_name} will continue "
                    f"the run"
                )
            # stops the run; harmless if the system has sent this process SIGTERM too
            os.kill(os.getpid(), signal.SIGTERM)

    def _update_worker_membership(self) -> None:
        """Removes the workers of lost machines if enough are left, and adds them again when their machine is back."""
        if self._cluster_view is None or self._config.min_workers == len(self._host_index_by_rank):
            return
        present, now_s = self._cluster_view.connected_hosts, time.monotonic()
        has_enough_workers = sum(host in present for host in self._host_index_by_rank) >= self._config.min_workers
        # after a takeover, a machine that has not reported by now counts as lost
        is_late = self._start_agent_fn is None and now_s > self._start_time_s + HOST_TIMEOUT_TICKS
        for rank, host in enumerate(self._host_index_by_rank):
            is_lost = host not in present and (host in self._hosts_ever_connected or is_late)
            if is_lost and has_enough_workers and rank not in self._rejoin_time_s_by_rank:
                self._rejoin_delay_by_rank_to_remove.setdefault(rank, _RESTART_DELAY_S)
            change = partial(messages.HostStatusChanged, rank, self._host_name(host))
            if rank in self._rejoin_delay_by_rank_to_remove:
                if self._try_launcher_request(change(is_reconnected=False)):
                    self._rejoin_time_s_by_rank[rank] = now_s + self._rejoin_delay_by_rank_to_remove.pop(rank)
            elif (
                host in present
                and now_s >= self._rejoin_time_s_by_rank.get(rank, math.inf)
                and self._try_launcher_request(change(is_reconnected=True))
            ):
                del self._rejoin_time_s_by_rank[rank]

    def _start_missing_agents(self) -> None:
        if self._start_agent_fn is None or self._cluster_view is None:
            return
        addresses = (self._cluster_view.agent_address, *self._config.agent_addresses[1:])
        for host in set(self._host_index_by_rank) - set(self._cluster_view.connected_hosts):
            if host not in self._ssh_sessions and time.monotonic() >= self._next_agent_start_s_by_host.get(host, 0.0):
                self._next_agent_start_s_by_host[host] = math.inf  # no further attempt until this SSH session has ended
                self._ssh_sessions.add(
                    host, 0, self._start_agent_fn(replace(self._config, host_index=host, agent_addresses=addresses))
                )

    def _retry_or_fail_after_ssh_exit(self, exited: WorkerExited) -> None:
        host = exited.rank
        self._next_agent_start_s_by_host[host] = time.monotonic() + _RESTART_DELAY_S
        self.restart_failure_reason = exited.last_output.rpartition("\n")[2]
        if host not in self._hosts_ever_connected and not is_ssh_server_overloaded(
            exited.exit_code, exited.last_output
        ):
            error = worker_never_connected_error(
                self._host_index_by_rank.index(host), self._host_name(host), exited.last_output
            )
            self._pending_launcher_requests.append(messages.ProcessFailed.from_error(error))

    # --- workers ---

    def _request_due_worker_starts(self) -> None:
        for rank, due_s in self._start_due_time_s_by_rank.items():
            is_due = due_s is not None and time.monotonic() >= due_s
            if (
                is_due
                and self._cluster_view is not None
                and self._host_index_by_rank[rank] in self._cluster_view.connected_hosts
            ):
                self._start_due_time_s_by_rank[rank] = None
                self._start_attempts_by_rank[rank] += 1
                self._agent_channel.send(
                    StartWorker(
                        self._host_index_by_rank[rank],
                        self._start_attempts_by_rank[rank],
                        self._worker_task_factory(rank),
                    )
                )

    def _retry_or_fail_worker_start(self, rank: int, exited: WorkerExited) -> None:
        """Handles a worker process that has exited before it connected to the coordinator."""
        # the worker has connected before, or its machine did not answer: try again
        if rank in self._worker_ranks_ever_connected or exited.exit_code == HOST_UNREACHABLE_EXIT_CODE:
            self.restart_failure_reason = exited.last_output.rpartition("\n")[2]
            self._start_due_time_s_by_rank[rank] = time.monotonic() + _RESTART_DELAY_S
            return
        error = worker_never_connected_error(rank, self._host_name(self._host_index_by_rank[rank]), exited.last_output)
        # after a takeover, the run continues without this worker
        if self._start_agent_fn is None and self._host_index_by_rank[rank] != self._config.host_index:
            self.notify_user(f"warning: {error}")
            self._rejoin_delay_by_rank_to_remove[rank] = _UNREACHABLE_RETRY_DELAY_S
        else:
            self._pending_launcher_requests.append(messages.ProcessFailed.from_error(error))

    # --- the launcher ---

    def _flush_launcher_requests(self) -> None:
        while self._pending_launcher_requests and self._try_launcher_request(self._pending_launcher_requests[0]):
            del self._pending_launcher_requests[0]

    def _try_launcher_request(self, request: messages.AnyMessage) -> bool:
        if self.training_progress is not None:
            with suppress(PacelineError):  # the run may have ended already
                return send_control_request(self._config.run_directory, request) == messages.ScaleResponse()
        return False
