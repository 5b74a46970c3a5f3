"""The agent process of a machine in a ``--hosts`` run. It starts and ends the machine's workers, and keeps a
copy of the run's directory. If the coordinator's machine is lost, it may start a new coordinator
(``protocol/hosts/leader_election.py`` decides).

    coordinator (agent_manager.py) <--socket--> its machine's agent (leader) <--links--> other agents --start--> workers

An agent does not import torch; its forkserver does (agent_forkserver.py). It ends with the run, or after ten minutes
without a coordinator; the kernel then kills its workers. If it has never reached a coordinator, it ends with its SSH
session.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from paceline.core.checkpoint.checkpoint_format import step_from_checkpoint_path
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.launcher.awaited_hosts import write_awaited_hosts
from paceline.core.launcher.control_socket import ControlSocket
from paceline.core.launcher.run_files import replace_file_atomically
from paceline.core.process.process_config import decode_job
from paceline.core.variables import variable_files
from paceline.errors import HostError, PacelineError, format_warning
from paceline.events import Summary, read_records
from paceline.network.link import Link, LinkClosed, LinkEvent, PeerConnected, PeerMessage
from paceline.network.port_acceptor import serve_shared_port
from paceline.network.shared_port import FIRST_FIXED_NUMBER
from paceline.network.tcp_connection import TransferDetector
from paceline.protocol import messages
from paceline.protocol.hosts.leader_election import NO_CHECKPOINT, ElectionHeartbeat, LeaderElection
from paceline.run_lock import COORDINATOR_FILE, agent_directory, is_locked, lock_run_directory
from paceline.starters.agent.agent_forkserver import AgentForkserver, ForkedProcess
from paceline.starters.agent.agent_links import REPLICATION_LINK_ROLE, AgentHeartbeat, AgentLinks
from paceline.starters.agent.agent_messages import (
    HOST_UNREACHABLE_EXIT_CODE,
    AgentChannelMessage,
    AgentConfig,
    AgentCoordinatorChannel,
    AgentNotice,
    ClusterView,
    FailoverConfig,
    StartWorker,
    TrainingProgress,
    VariablesShared,
    WorkerExited,
    load_agent_config,
)
from paceline.starters.agent.session_files import record_session, record_takeover
from paceline.starters.agent.standby_worker import StandbyWorkerHandle
from paceline.starters.agent.worker_notices import HostLost, ShutdownStarted
from paceline.starters.agent.worker_processes import WORKER_MODULE, ProcessTracker, WorkerStarter
from paceline.starters.coordinator_address import local_address_for_peer
from paceline.starters.copies.replica_writer import ReplicaWriter
from paceline.starters.copies.run_replication import (
    ReplicaReceiver,
    ReplicaSender,
    ReplicaSenderGroup,
)
from paceline.system.prctl import set_process_name

AGENT_MODULE = "paceline.starters.agent.agent"
_FAILOVER_MODULE = "paceline.cli.failover_coordinator"
# The modules that a new coordinator and its proxies need after a failover.
_FAILOVER_IMPORTS = (_FAILOVER_MODULE, "paceline.hosts.proxy.remote_worker_proxy")
_TICK_INTERVAL_S = 1.0
_HANDOVER_POLL_INTERVAL_S = 0.02
# the progress line shows that the run is waiting for a machine after this many ticks without its heartbeat
_AWAITED_TICKS = 3
_POLL_INTERVAL_S = 0.2
_STATE_TRANSFER_TIMEOUT_S = 60.0  # how long sending the last checkpoint may stall at a shutdown; systemd waits for 90 s
_FINAL_FLUSH_TIMEOUT_S = 3.0  # time limit for sending the last lines of the run's logs and metrics
_UPLOAD_TIMEOUT_S = 3600.0  # time limit for the last upload of --copy-to, which ends earlier if the store stalls


class Agent:
    """The agent of one machine: starts its workers, and takes over if the coordinator's machine is lost.

    ``channel``: the socket to the coordinator; None if that runs on another machine. Raises HostError.
    """

    def __init__(self, config: AgentConfig, channel: AgentCoordinatorChannel | None) -> None:
        self._host_index = config.host_index
        self._run_directory = config.run_directory
        self._agent_directory = agent_directory(config.run_directory, config.host_index)
        workers = [config.host_by_rank.count(host) for host in range(len(config.hosts))]
        self._election = LeaderElection(
            config.host_index, workers, config.min_workers if config.has_standby else None, is_leader=bool(channel)
        )
        self._callback_queue = SimpleQueue[Callable[[], None]]()  # queue of callbacks for the main thread
        self._worker_processes = ProcessTracker(
            lambda exited: self._callback_queue.put(partial(self._report_worker_exit, exited))
        )
        self._forkserver = AgentForkserver(
            (WORKER_MODULE, *(_FAILOVER_IMPORTS if config.has_standby else ())), config.hash_seed
        )
        self._worker_starter = WorkerStarter(self._forkserver)
        self._standby_worker = StandbyWorkerHandle(self._agent_directory, self._worker_starter)
        # The socket on which ``paceline stop`` reaches this process.
        self._control_socket = ControlSocket(self._agent_directory)
        self._links = AgentLinks(
            config,
            _choose_listen_address(config),
            self._queue_link_event,
        )
        self._agent_config = config
        # Which coordinator is the current one, and whether its heartbeats arrive. The file-copy thread reads both.
        self._current_coordinator_id = self._election.term.coordinator_id
        self._is_coordinator_alive = False
        # The connection on which the coordinator's machine sends the run's files.
        self._replication_link: Link | None = None
        # True while this machine's old coordinator, which has stepped down, may still be running
        self._has_stepped_down = False
        self._needs_last_average = False  # True while this standby has no copy, and could take over only from memory
        self._live_hosts = set[int]()  # the other machines that were not lost at the last check
        self._peer_hosts = set[int]()  # the live machines with which this machine's workers may exchange gradients
        self._announced_state: object = None  # the last announced state; a change is sent without waiting for a tick
        # The following fields are used only while the coordinator runs on this machine.
        self._coordinator_channel: AgentCoordinatorChannel | None = None
        # the coordinator process that this agent has started in a takeover
        self._failover_coordinator_process: ForkedProcess | None = None
        self._last_sent_cluster_view: ClusterView | None = None
        self._training_progress: TrainingProgress | None = None
        self._replica_senders = ReplicaSenderGroup()
        self._standby_host_index: int | None = None
        self._is_shutting_down = False  # True after SIGTERM
        # deadline for sending the last checkpoint at a shutdown; None until the transfer begins
        self._handover_copy_deadline_s: float | None = None
        self._transfers = TransferDetector()
        if channel is not None:
            self._start_coordinator_reader(channel)

    def run(self) -> None:
        """Blocks until the run is over for this machine."""
        threading.Thread(target=self._maintain_replication_link, daemon=True).start()
        signal.signal(signal.SIGTERM, lambda *_: self._callback_queue.put(self._begin_shutdown_on_sigterm))
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # systemd sends SIGHUP after SIGTERM
        self._write_coordinator_host_file()
        self._start_forkserver_if_ready()
        next_tick_s = time.monotonic()
        while not self._election.should_exit:
            if time.monotonic() >= next_tick_s:
                next_tick_s = time.monotonic() + _TICK_INTERVAL_S
                self._tick_election_and_heartbeat()
            else:
                is_handing_over = self._handover_copy_deadline_s is not None
                timeout_s = _HANDOVER_POLL_INTERVAL_S if is_handing_over else max(next_tick_s - time.monotonic(), 0.0)
                with suppress(Empty):
                    self._callback_queue.get(timeout=timeout_s)()
            self._apply_election_state()
        self._close()

    def _start_forkserver_if_ready(self) -> None:
        """Starts the forkserver once the values of ``--env`` are known: libraries read variables at their import."""
        if self._agent_config.variables is not None:
            self._forkserver.variables = self._agent_config.variables
            if self._host_index or 0 in self._agent_config.host_by_rank:  # a machine that only coordinates needs none
                self._forkserver.start_if_not_running()

    def _tick_election_and_heartbeat(self) -> None:
        election = self._election
        self._control_socket.serve_pending_requests(self._record_stop_request)
        if not election.has_seen_leader and _has_ssh_session_ended():
            election.shut_down()  # the run has ended before this agent started, and the next run needs the port
        election.is_checkpoint_unlocked = not is_locked(self._run_directory)
        late_hosts = [host for host, ticks in election.silent_ticks_by_host.items() if ticks]
        election.tick(self._links.find_unresponsive_hosts(late_hosts, _TICK_INTERVAL_S))
        self._links.broadcast_heartbeat(election.outgoing_heartbeat)
        awaited = {host: ticks for host, ticks in election.awaited_ticks_by_host.items() if ticks >= _AWAITED_TICKS}
        names = tuple(self._agent_config.hosts[host].display_name for host in sorted(awaited))
        write_awaited_hosts(self._agent_directory, names, max(awaited.values(), default=0) * _TICK_INTERVAL_S)
        if self._coordinator_channel is not None and (standby := election.standby_host) is not None:
            self._warn_if_standby_unreachable(self._coordinator_channel, standby)
        if self._agent_config.agent_addresses != tuple(self._links.addresses):
            self._agent_config = replace(self._agent_config, agent_addresses=tuple(self._links.addresses))
            with suppress(OSError):
                self._agent_config.save()

    def _warn_if_standby_unreachable(self, channel: AgentCoordinatorChannel, standby: int) -> None:
        """Warns about machines that cannot reach the standby machine and so would be left out after a takeover."""
        for host in self._election.member_hosts:
            if host not in (self._host_index, standby) and self._links.is_outage_warning_due(host, standby):
                name, standby_name = (self._agent_config.hosts[index].display_name for index in (host, standby))
                why = f"if this machine is lost, {standby_name} continues without {name}"
                fix = "open their firewalls for each other: sudo ufw allow from ADDRESS"
                channel.send(
                    AgentNotice(format_warning(f"{name} and {standby_name} cannot reach each other", why=why, fix=fix))
                )

    def _record_stop_request(self, request: messages.AnyMessage) -> messages.AnyMessage:
        self._election.stop_requested |= isinstance(request, messages.Interrupt)
        return messages.ScaleResponse()

    def _apply_election_state(self) -> None:
        """Acts on the election: takes over or steps down, ends an old coordinator's workers, and informs the other
        agents."""
        election = self._election
        if self._handover_copy_deadline_s is not None and self._transfers.poll():
            self._handover_copy_deadline_s = time.monotonic() + _STATE_TRANSFER_TIMEOUT_S
        if self._handover_copy_deadline_s is not None and (
            time.monotonic() > self._handover_copy_deadline_s or self._replica_senders.wait(0.0)
        ):
            election.shut_down()
        if election.is_leader and self._coordinator_channel is None and not election.should_exit:
            self._start_failover_coordinator(self._current_coordinator_id[0])
        if self._coordinator_channel is not None and not election.is_leader:
            self._step_down_as_coordinator(self._coordinator_channel)
        if self._current_coordinator_id != election.term.coordinator_id:
            self._current_coordinator_id = election.term.coordinator_id
            self._save_local_optimizers()
            self._worker_processes.kill()
            self._write_coordinator_host_file()
        self._is_coordinator_alive = election.has_leader
        if election.should_exit:
            return
        self._end_links_to_lost_hosts()
        state = election.term, election.is_leader, election.has_leader, self._live_hosts
        if state != self._announced_state:
            self._announced_state = state
            self._links.broadcast_heartbeat(election.outgoing_heartbeat)
        if self._coordinator_channel is None:
            return
        standby = election.standby_host
        self._standby_host_index = standby
        is_ready = standby is not None and election.host_checkpoint_samples(standby) != NO_CHECKPOINT
        view = ClusterView(
            self._links.address, tuple(election.member_hosts), standby if is_ready else None, election.stop_requested
        )
        view = replace(view, is_shutting_down=self._is_shutting_down)
        if view != self._last_sent_cluster_view:
            self._last_sent_cluster_view = view
            self._coordinator_channel.send(view)
        self._replica_senders.set_failing_over(view.planned_handover_host is not None)
        if self._training_progress is not None:
            self._replica_senders.start()

    @property
    def _keeps_last_average(self) -> bool:
        job = decode_job(self._agent_config.encoded_job)
        return job.pace.averages_parameters and not job.is_ddp_script  # such a script returns to a checkpoint

    def _record_copied_checkpoint(self, samples: int) -> None:
        self._needs_last_average = False
        self._election.checkpoint_samples = samples

    def _save_local_optimizers(self) -> None:
        """Lets the workers that follow a failover continue with this machine's optimizers."""
        if self._keeps_last_average:
            self._worker_starter.let_workers_save_last_state()

    def _end_links_to_lost_hosts(self) -> None:
        """Ends this agent's links to lost machines. Also tells its workers to end their links to machines that this
        agent or the leader has lost."""
        election = self._election
        leader = self._election.term.leader_host
        previous, self._live_hosts = self._live_hosts, set(election.silent_ticks_by_host)
        for host in previous - self._live_hosts:
            self._links.disconnect(host)
        peers = {host for host in self._live_hosts if election.is_leader or self._links.is_linked(leader, host)}
        config = self._agent_config
        # If the run cannot continue without the lost machine, or that machine is the leader, keep the workers' links to
        # it: the run has to wait anyway, and the outage may be short.
        if sum(host in peers or host == self._host_index for host in config.host_by_rank) >= config.min_workers:
            for host in self._peer_hosts - peers - {leader}:
                self._worker_starter.notify_all(HostLost(config.hosts[host].host_id))
        self._peer_hosts = peers

    def _write_coordinator_host_file(self) -> None:
        with suppress(OSError):
            replace_file_atomically(
                self._agent_directory / COORDINATOR_FILE,
                [self._agent_config.hosts[self._election.term.leader_host].display_name.encode()],
            )

    def _close(self) -> None:
        self._worker_processes.kill()
        self._replica_senders.finish()
        self._replica_senders.wait(_FINAL_FLUSH_TIMEOUT_S)
        self._links.broadcast_heartbeat(self._election.outgoing_heartbeat)
        self._links.close()
        write_awaited_hosts(self._agent_directory, (), 0.0)
        self._control_socket.close()
        if self._replication_link is not None:
            self._replication_link.close(_FINAL_FLUSH_TIMEOUT_S)  # waits until the last received file data is written
        if self._failover_coordinator_process is not None:
            is_uploading = decode_job(self._agent_config.encoded_job).copy_to and not is_locked(self._run_directory)
            with suppress(subprocess.TimeoutExpired):
                self._failover_coordinator_process.wait(_UPLOAD_TIMEOUT_S if is_uploading else _FINAL_FLUSH_TIMEOUT_S)
        # an unfinished run keeps its saved settings, so that ``paceline attach`` can rejoin it
        if self._election.outgoing_heartbeat.has_ended or self._election.stop_requested:
            self._agent_config.delete_saved_copy()
        if self._is_run_done:
            shutil.rmtree(self._run_directory / variable_files.VARIABLES_DIRECTORY, ignore_errors=True)
            if not decode_job(self._agent_config.encoded_job).keeps_checkpoints:
                CheckpointStore(self._run_directory).delete_all_unless_protected()

    @property
    def _is_run_done(self) -> bool:
        return any(summary.status == "done" for summary in read_records(self._run_directory / "summary.json", Summary))

    def _begin_shutdown_on_sigterm(self) -> None:
        """Handles SIGTERM. A coordinator on this machine first saves a checkpoint, for the standby to continue from."""
        self._is_shutting_down = True
        self._worker_starter.notify_all(ShutdownStarted())
        if self._coordinator_channel is None:
            self._election.shut_down()

    # --- the agents of other machines ---

    def _queue_link_event(self, event: LinkEvent) -> None:
        if isinstance(event, PeerMessage | LinkClosed) and event.link.peer.role == REPLICATION_LINK_ROLE:
            self._replica_senders.queue_event(event)  # bypasses the main thread, which at its end waits for the senders
        else:
            self._callback_queue.put(partial(self._on_link_event, event))

    def _on_link_event(self, event: LinkEvent) -> None:
        peer_host = event.link.peer.rank
        if isinstance(event, PeerConnected) and event.link.peer.role == REPLICATION_LINK_ROLE:
            self._add_replica_sender(event.link)
        elif isinstance(event, PeerConnected):
            if self._agent_config.variables:
                self._links.send(peer_host, VariablesShared(self._agent_config.variables))
            self._links.broadcast_heartbeat(self._election.outgoing_heartbeat)
        elif isinstance(event, PeerMessage):
            match event.message:
                case AgentHeartbeat(election_heartbeat=election_heartbeat) as heartbeat if (
                    election_heartbeat.term.leader_host < len(self._agent_config.hosts)
                ):
                    self._links.learn_addresses_from_heartbeat(heartbeat)
                    self._on_heartbeat(peer_host, election_heartbeat)
                case VariablesShared(variables=variables) if self._agent_config.variables is None:
                    self._agent_config = self._agent_config.with_variables(variables)
                    self._start_forkserver_if_ready()
                    for host in range(len(self._agent_config.hosts)):  # some may be linked only to this machine
                        self._links.send(host, event.message)
                case StartWorker() as start if self._election.accepts_coordinator(start.term):
                    self._start_worker_or_forward_request(start)
                case WorkerExited() as exited if (
                    self._coordinator_channel is not None and peer_host in self._election.member_hosts
                ):
                    self._coordinator_channel.send(exited)

    def _notify_user(self, text: str) -> None:
        if self._coordinator_channel is not None:
            self._coordinator_channel.send(AgentNotice(text))

    def _on_heartbeat(self, host: int, heartbeat: ElectionHeartbeat) -> None:
        """Passes a heartbeat to the election. If it is a departing leader's last heartbeat, holds it back until that
        leader's last checkpoint is stored here."""
        deliver = partial(self._election.on_heartbeat, host, heartbeat)
        link = self._replication_link
        if not heartbeat.is_leaving or link is None or link.peer.rank != host:
            deliver()
            return

        def deliver_after_last_file() -> None:
            link.close(_STATE_TRANSFER_TIMEOUT_S)
            self._callback_queue.put(deliver)

        threading.Thread(target=deliver_after_last_file, daemon=True).start()

    def _start_worker_or_forward_request(self, start: StartWorker) -> None:
        if start.host_index == self._host_index:
            files = self._agent_config.file_snapshot.for_remote_hosts(decode_job(self._agent_config.encoded_job))
            task = replace(
                start.task, file_snapshot=files, run_directory=os.path.abspath(self._agent_config.run_directory)
            )
            if task.is_standby and self._keeps_last_average and self._election.checkpoint_samples == NO_CHECKPOINT:
                self._needs_last_average = True  # on a slow link, the first copy of a checkpoint takes minutes
                self._election.checkpoint_samples = 0
            process = self._standby_worker.start(task) if task.is_standby else self._worker_starter.start(task)
            self._worker_processes.add(task.process_index, start.attempt, process)
        elif self._coordinator_channel is not None and not self._links.send(
            start.host_index, replace(start, term=self._election.term)
        ):
            self._coordinator_channel.send(
                WorkerExited(start.task.rank, start.attempt, HOST_UNREACHABLE_EXIT_CODE, "its machine does not answer")
            )

    def _report_worker_exit(self, exited: WorkerExited) -> None:
        if self._coordinator_channel is not None:
            self._coordinator_channel.send(exited)
        else:
            self._links.send(self._election.term.leader_host, exited)

    def _maintain_replication_link(self) -> None:
        """Keeps a connection to the coordinator's machine, which sends the run's files. Runs in its own thread."""
        source = self._current_coordinator_id
        while True:
            link = self._replication_link
            if link is not None and (link.end_reason is not None or source != self._current_coordinator_id):
                link.close(_POLL_INTERVAL_S)
                self._replication_link = None
            elif link is None and self._has_stepped_down and is_locked(self._run_directory):
                pass  # wait, since ``paceline run`` is still writing to the directory
            elif (
                link is None
                and (source := self._current_coordinator_id)[0] != self._host_index
                and self._is_coordinator_alive
            ):
                self._has_stepped_down = False
                writer = ReplicaWriter(self._run_directory, self._agent_directory / "incoming")
                receiver = ReplicaReceiver(writer, self._record_copied_checkpoint)
                self._replication_link = self._links.connect_to_host(source[0], REPLICATION_LINK_ROLE, receiver)
            time.sleep(_POLL_INTERVAL_S)

    # --- the coordinator of this machine ---

    def _start_coordinator_reader(self, channel: AgentCoordinatorChannel) -> None:
        self._coordinator_channel = channel
        self._last_sent_cluster_view = None
        self._training_progress = None

        def read() -> None:
            for message in channel:
                self._callback_queue.put(partial(self._on_coordinator_message, channel, message))
            self._callback_queue.put(partial(self._on_coordinator_message, channel, None))

        threading.Thread(target=read, daemon=True).start()

    def _on_coordinator_message(self, channel: AgentCoordinatorChannel, message: AgentChannelMessage | None) -> None:
        """Handles a message of the coordinator. None: the coordinator has ended."""
        if channel is not self._coordinator_channel:
            return
        match message:
            case None:
                self._end_run_or_start_handover()
            case StartWorker():
                self._start_worker_or_forward_request(message)
            case TrainingProgress():
                self._training_progress = message
                self._election.record_trained_samples(message.samples)

    def _end_run_or_start_handover(self) -> None:
        if (
            self._last_sent_cluster_view is None
            or self._last_sent_cluster_view.planned_handover_host is None
            or self._is_run_done
        ):
            self._replica_senders.set_failing_over(False)
            self._election.end_run_if_leader()
        else:  # this agent keeps sending heartbeats until the standby machine has the checkpoint
            # the run continues on another machine, so it has no summary yet
            (self._run_directory / "summary.json").unlink(missing_ok=True)
            self._handover_copy_deadline_s = time.monotonic() + _STATE_TRANSFER_TIMEOUT_S
            self._replica_senders.finish()

    def _estimate_samples_at_step(self, step: int) -> int:
        """Estimates how many samples the run had trained on at ``step``."""
        progress = self._training_progress
        return (
            0
            if progress is None
            else min(progress.samples * step // max(progress.step, 1), self._election.trained_samples)
        )

    def _add_replica_sender(self, link: Link) -> None:
        if self._coordinator_channel is None or self._handover_copy_deadline_s is not None:
            link.abort("this machine does not coordinate")
            return
        peer_host = link.peer.rank
        peer_config = load_agent_config(agent_directory(self._run_directory, peer_host))
        is_shared = peer_config is not None and peer_config.session_id == self._agent_config.session_id
        sender = ReplicaSender(
            link,
            self._run_directory,
            lambda: self._standby_host_index == peer_host,
            self._estimate_samples_at_step,
            lambda text: self._callback_queue.put(partial(self._notify_user, text)),
            job=decode_job(self._agent_config.encoded_job),
            host_name=self._agent_config.hosts[peer_host].display_name,
            is_shared=is_shared,
        )
        self._replica_senders.add(sender)

    def _start_failover_coordinator(self, lost_host: int) -> None:
        record_takeover(self._agent_directory)
        self._save_local_optimizers()
        worker_socket = self._standby_worker.request_checkpoint_and_exit(self._worker_processes)
        self._worker_processes.kill()
        if self._replication_link is not None:
            self._replication_link.close(_POLL_INTERVAL_S)
        takeover = FailoverConfig(
            replace(self._agent_config, agent_addresses=tuple(self._links.addresses)),
            tuple(self._election.hosts_usable_after_takeover),
            lost_host,
            self._needs_last_average,
        )
        parent_socket, child_socket = socket.socketpair()
        with child_socket, worker_socket, (self._agent_directory / "coordinator.log").open("ab") as log:
            fds = child_socket.fileno(), worker_socket.fileno()
            self._failover_coordinator_process = self._forkserver.fork(_FAILOVER_MODULE, takeover, *fds, log=log)
        self._needs_last_average = False
        self._start_coordinator_reader(AgentCoordinatorChannel(parent_socket))

    def _step_down_as_coordinator(self, channel: AgentCoordinatorChannel) -> None:
        """Ends this machine's coordinator, since another one has trained on more samples."""
        self._worker_processes.kill()
        self._replica_senders.abort("this machine does not coordinate any more")
        with suppress(PacelineError):
            self._election.checkpoint_samples = self._estimate_samples_at_step(
                max(
                    map(step_from_checkpoint_path, CheckpointStore(self._run_directory).list_checkpoint_paths()),
                    default=0,
                )
            )
        self._has_stepped_down = self._failover_coordinator_process is None
        channel.send(ClusterView(self._links.address, (), new_coordinator_host=self._election.winning_rival_host))
        if self._failover_coordinator_process is not None:
            self._failover_coordinator_process.kill()
            self._failover_coordinator_process.wait()
        self._coordinator_channel = None
        self._failover_coordinator_process = None


def _has_ssh_session_ended() -> bool:
    """True if sshd has closed this process's stdout. Always False if stdout is a file, as after ``paceline attach``."""
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR | select.POLLHUP)
    return bool(poller.poll(0))


def _choose_listen_address(config: AgentConfig) -> tuple[str, int]:
    """Returns the address and port at which this agent listens.

    Reuses the address of this machine's previous agent process, if any. Otherwise picks the network interface that
    reaches the run's first machine.
    """
    first = config.agent_addresses[0]
    job = decode_job(config.encoded_job)
    assert first is not None
    return config.agent_addresses[config.host_index] or (
        local_address_for_peer(first[0]),
        job.port and FIRST_FIXED_NUMBER + config.host_index,
    )


def _load_or_init_config(config: AgentConfig) -> AgentConfig:
    """Creates this agent's directory and returns the agent's settings. Uses the settings that an earlier agent of the
    same run has saved there, if any; otherwise ``config`` with this machine's paths.
    """
    for directory in (config.run_directory.absolute(), Path.home() / "runs" / config.run_directory.name):
        with suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)  # other users must not read the copy of the run
            agent_directory(directory, config.host_index).mkdir(parents=True, exist_ok=True)
            break
    else:
        raise HostError(f"cannot make a directory for this run in {config.run_directory.parent}", fix="--run-dir DIR")
    earlier = load_agent_config(agent_directory(directory, config.host_index))
    if earlier is not None and earlier.session_id == config.session_id:
        return earlier.with_variables(config.variables)
    local_host = replace(config.hosts[config.host_index], run_directory=str(directory))
    hosts = (*config.hosts[: config.host_index], local_host, *config.hosts[config.host_index + 1 :])
    return replace(config, hosts=hosts, working_directory=os.getcwd())


def main(coordinator_fd: int = -1) -> NoReturn:
    """Runs this machine's agent. ``coordinator_fd``: file descriptor of the socket to a coordinator on this machine, or
    -1."""
    config = msgspec.json.decode(sys.stdin.buffer.read(), type=AgentConfig)
    set_process_name("paceline:hand", [config.run_directory.name])
    with ExitStack() as exit_stack:
        try:
            config = _load_or_init_config(config)
            exit_stack.enter_context(lock_run_directory(agent_directory(config.run_directory, config.host_index)))
            config.save()
            record_session(agent_directory(config.run_directory, config.host_index), config.session_id)
            address = _choose_listen_address(config)[0]
            port = decode_job(config.encoded_job).port
            exit_stack.enter_context(serve_shared_port(address, port, config.session_id))
            agent = Agent(
                config, AgentCoordinatorChannel(socket.socket(fileno=coordinator_fd)) if coordinator_fd >= 0 else None
            )
        except (PacelineError, OSError) as error:
            sys.exit(f"error: {error}")
        agent.run()
    sys.exit(0)
