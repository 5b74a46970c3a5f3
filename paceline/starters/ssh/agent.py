"""The agent process ("hand") of a machine in a ``--hosts`` run. It starts and ends the machine's workers, and keeps a
copy of the run's directory. If the coordinator's machine is lost, it may start a new coordinator
(``protocol/hosts/leader_election.py`` decides).

    coordinator (agent_manager.py) <--socket--> hand of its machine: the leader <--links--> other hands --start-->
    workers

A hand needs no torch. It ends with the run, or after ten minutes without a coordinator; the kernel then kills its
workers.
"""

from __future__ import annotations

import os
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

from paceline.core.checkpoint.checkpoints import Checkpoints, step_of
from paceline.core.launcher.run_files import replace_file
from paceline.core.launcher.scale_requests import ScaleSocket
from paceline.core.process.process_config import decode_job
from paceline.core.variables import variable_files
from paceline.errors import HostError, PacelineError, warning
from paceline.events import Summary, read_records
from paceline.network.link import Event, Link, PeerConnected, Received
from paceline.protocol import messages
from paceline.protocol.hosts.leader_election import NO_COPY, LeaderElection
from paceline.run_lock import COORDINATOR, agent_directory, is_locked, locked
from paceline.starters.coordinator_address import address_towards, start_process
from paceline.starters.copies.run_replication import CopyReceiver, CopySender, CopySenders, ReplicationFailed
from paceline.starters.ssh.agent_links import COPIES, AgentHeartbeat, AgentLinks
from paceline.starters.ssh.agent_messages import (
    NOT_REACHED,
    AgentChannel,
    AgentConfig,
    Local,
    Start,
    Takeover,
    TrainedSoFar,
    UserLine,
    View,
    WorkerExited,
    saved_order,
)
from paceline.starters.ssh.standby_worker import StandbyWorker
from paceline.starters.ssh.worker_processes import Processes, start_worker
from paceline.system.prctl import name_process

MODULE = "paceline.starters.ssh.agent"
_SUCCESSOR = "paceline.cli.failover_coordinator"
_TICK_S = 1.0
_SOON_S = 0.2
_STATE_TRANSFER_S = 60.0  # time limit for sending the last checkpoint at a shutdown; systemd waits for 90 s
_LAST_S = 3.0  # time limit for sending the last lines of the run's logs and metrics


class Agent:
    """The agent of one machine: starts its workers, and takes over if the coordinator's machine is lost.

    ``line``: the socket to the coordinator; None if that runs on another machine. Raises HostError.
    """

    def __init__(self, order: AgentConfig, line: AgentChannel | None) -> None:
        self._me, self._directory = order.me, order.directory
        self._folder = agent_directory(order.directory, order.me)
        workers = [order.ranks.count(machine) for machine in range(len(order.machines))]
        self._rules = LeaderElection(order.me, workers, order.fewest if order.has_standby else None, leads=bool(line))
        self._steps = SimpleQueue[Callable[[], None]]()  # queue of callbacks for the main thread
        self._workers = Processes(lambda over: self._steps.put(partial(self._worker_ended, over)))
        self._last_step = StandbyWorker(self._folder)
        self._control = ScaleSocket(self._folder)  # the socket on which ``paceline stop`` reaches this process
        self._links = AgentLinks(order, _own_address(order), lambda event: self._steps.put(partial(self._heard, event)))
        self._order = order
        # Which coordinator is the current one, and whether its heartbeats arrive. The file-copy thread reads both.
        self._obeyed, self._hears = self._rules.term.coordinator, False
        self._copies: Link | None = None  # the connection on which the coordinator's machine sends the run's files
        # True while this machine's old coordinator, which has stepped down, may still be running
        self._has_yielded = False
        # The following fields are used only while the coordinator runs on this machine.
        self._line: AgentChannel | None = None
        # the coordinator process that this agent has started in a takeover
        self._successor: subprocess.Popen[bytes] | None = None
        self._view: View | None = None
        self._trained: TrainedSoFar | None = None
        self._senders = CopySenders()
        self._standby: int | None = None
        self._shuts_down = False  # True after SIGTERM
        # deadline for sending the last checkpoint at a shutdown; None before that
        self._state_transfer_s: float | None = None
        if line is not None:
            self._listen(line)

    def run(self) -> None:
        """Blocks until the run is over for this machine."""
        threading.Thread(target=self._receive_copies, daemon=True).start()
        signal.signal(signal.SIGTERM, lambda *_: self._steps.put(self._shut_down))
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # systemd sends SIGHUP after SIGTERM; workers inherit this setting
        self._name_coordinator()
        due_s = time.monotonic()
        while not self._rules.is_over:
            if time.monotonic() >= due_s:
                due_s = time.monotonic() + _TICK_S
                self._tick()
            else:
                with suppress(Empty):
                    self._steps.get(timeout=max(due_s - time.monotonic(), 0.0))()
            self._carry_out()
        self._end()

    def _tick(self) -> None:
        rules, before = self._rules, self._rules.term.leader
        self._control.turn(self._answer)
        rules.is_free = not is_locked(self._directory)
        rules.tick()
        if self._state_transfer_s is not None and (
            time.monotonic() > self._state_transfer_s or self._senders.wait(0.0)
        ):
            rules.shut_down()
        if rules.leads and self._line is None and not rules.is_over:
            self._take_over(before)
        self._links.tell_all(rules.beat)
        if self._line is not None and (standby := rules.standby) is not None:
            self._check_links(self._line, standby)
        if self._order.addresses != tuple(self._links.addresses):
            self._order = replace(self._order, addresses=tuple(self._links.addresses))
            with suppress(OSError):
                self._order.save()

    def _check_links(self, line: AgentChannel, standby: int) -> None:
        """Warns the user of machines that cannot reach the standby machine, and would be left out after a takeover."""
        for machine in self._rules.present:
            if machine not in (self._me, standby) and self._links.lacks_link(machine, standby):
                name, there = (self._order.machines[one].name for one in (machine, standby))
                why = f"if this machine is lost, {there} continues without {name}"
                fix = "open their firewalls for each other: sudo ufw allow from ADDRESS"
                line.send(UserLine(warning(f"{name} and {there} cannot reach each other", why=why, fix=fix)))

    def _answer(self, question: messages.AnyMessage) -> messages.AnyMessage:
        self._rules.stops |= isinstance(question, messages.Interrupt)
        return messages.Scaled()

    def _carry_out(self) -> None:
        """Acts on the failover state: steps down, ends an old coordinator's workers, and updates the coordinator."""
        rules = self._rules
        if self._line is not None and not rules.leads:
            self._yield(self._line)
        if self._obeyed != rules.term.coordinator:
            self._obeyed = rules.term.coordinator
            self._workers.end()
            self._name_coordinator()
        self._hears = rules.hears
        if self._line is None or rules.is_over:
            return
        self._standby = standby = rules.standby
        is_ready = standby is not None and rules.offer_of(standby) != NO_COPY
        view = View(self._links.address, tuple(rules.present), standby if is_ready else None, rules.stops)
        view = replace(view, shuts_down=self._shuts_down)
        if view != self._view:
            self._view = view
            self._line.send(view)
        self._senders.prepare_to_leave(view.heir is not None)
        if self._trained is not None:
            self._senders.start()

    def _name_coordinator(self) -> None:
        with suppress(OSError):
            replace_file(self._folder / COORDINATOR, [self._order.machines[self._rules.term.leader].name.encode()])

    def _end(self) -> None:
        self._workers.end()
        self._senders.finish()
        self._senders.wait(_LAST_S)
        self._links.tell_all(self._rules.beat)
        self._links.close()
        self._control.close()
        if self._copies is not None:
            self._copies.close(_LAST_S)  # waits until the last received file data is written
        if self._successor is not None:
            with suppress(subprocess.TimeoutExpired):
                self._successor.wait(_LAST_S)
        # an unfinished run keeps its saved settings, so that ``paceline attach`` can rejoin it
        if self._rules.beat.has_ended or self._rules.stops:
            self._order.forget()
        if self._has_finished:
            shutil.rmtree(self._directory / variable_files.DIRECTORY, ignore_errors=True)
            if not decode_job(self._order.job).keeps_checkpoints:
                Checkpoints(self._directory).clear_unless_needed()

    @property
    def _has_finished(self) -> bool:
        return any(one.status == "done" for one in read_records(self._directory / "summary.json", Summary))

    def _shut_down(self) -> None:
        """Handles SIGTERM. A coordinator on this machine first saves a checkpoint, for the standby to continue from."""
        self._shuts_down = True
        if self._line is None:
            self._rules.shut_down()

    # --- the agents of other machines ---

    def _heard(self, event: Event) -> None:
        other = event.link.peer.rank
        if isinstance(event, PeerConnected) and event.link.peer.role == COPIES:
            self._send_copies(event.link)
        elif isinstance(event, PeerConnected):
            self._links.tell_all(self._rules.beat)
        elif isinstance(event, Received):
            match event.message:
                case AgentHeartbeat(beat=beat) as news if beat.term.leader < len(self._order.machines):
                    self._links.learn(news)
                    self._rules.hear(other, beat)
                case Start() as start if self._rules.obeys(start.term):
                    self._start(start)
                case WorkerExited() as over if self._line is not None and other in self._rules.present:
                    self._line.send(over)
                case ReplicationFailed(why=why) if self._line is not None:
                    name = self._order.machines[other].name
                    self._line.send(
                        UserLine(warning(f"{name} cannot keep a copy of this run", why=why, fix="free space"))
                    )

    def _start(self, start: Start) -> None:
        if start.machine == self._me:
            files = self._order.files.for_other_machines(decode_job(self._order.job))
            task = replace(start.task, files=files, directory=os.path.abspath(self._order.directory))
            process = self._last_step.start(task) if task.is_standby else start_worker(task)
            self._workers.add(start.task.number, start.attempt, process)
        elif self._line is not None and not self._links.send(start.machine, replace(start, term=self._rules.term)):
            self._line.send(WorkerExited(start.task.number, start.attempt, NOT_REACHED, "its machine does not answer"))

    def _worker_ended(self, over: WorkerExited) -> None:
        if self._line is not None:
            self._line.send(over)
        else:
            self._links.send(self._rules.term.leader, over)

    def _receive_copies(self) -> None:
        """Keeps a connection to the coordinator's machine, which sends the run's files. Runs in its own thread."""
        rules, source = self._rules, self._obeyed
        while True:
            link = self._copies
            if link is not None and (link.ended is not None or source != self._obeyed):
                link.close(_SOON_S)
                self._copies = None
            elif link is None and self._has_yielded and is_locked(self._directory):
                pass  # ``paceline run`` still writes to the directory
            elif link is None and (source := self._obeyed)[0] != self._me and self._hears:
                self._has_yielded = False
                receiver = CopyReceiver(self._directory, self._folder / "incoming", partial(setattr, rules, "saved"))
                self._copies = self._links.dial(source[0], COPIES, receiver)
            time.sleep(_SOON_S)

    # --- the coordinator of this machine ---

    def _listen(self, line: AgentChannel) -> None:
        self._line, self._view, self._trained = line, None, None

        def read() -> None:
            for message in line:
                self._steps.put(partial(self._told, line, message))
            self._steps.put(partial(self._told, line, None))

        threading.Thread(target=read, daemon=True).start()

    def _told(self, line: AgentChannel, message: Local | None) -> None:
        """Handles a message of the coordinator. None: the coordinator has ended."""
        if line is not self._line:
            return
        match message:
            case None:
                self._coordinator_ended()
            case Start():
                self._start(message)
            case TrainedSoFar():
                self._trained = message
                self._rules.trained(message.samples)

    def _coordinator_ended(self) -> None:
        if self._view is None or self._view.heir is None or self._has_finished:
            self._senders.prepare_to_leave(False)
            self._rules.coordinator_ended()
        else:  # this agent keeps sending heartbeats until the standby machine has the checkpoint
            # the run continues on another machine, so it has no summary yet
            (self._directory / "summary.json").unlink(missing_ok=True)
            self._state_transfer_s = time.monotonic() + _STATE_TRANSFER_S
            self._senders.finish()

    def _samples_at(self, step: int) -> int:
        """Estimates how many samples the run had trained on at ``step``."""
        now = self._trained
        return 0 if now is None else min(now.samples * step // max(now.step, 1), self._rules.samples)

    def _send_copies(self, link: Link) -> None:
        if self._line is None or self._state_transfer_s is not None:
            link.end("this machine does not coordinate")
            return
        other = link.peer.rank
        there = saved_order(agent_directory(self._directory, other))
        is_shared = there is not None and there.name == self._order.name
        new = CopySender(link, self._directory, lambda: self._standby == other, self._samples_at, is_shared=is_shared)
        self._senders.add(new)

    def _take_over(self, lost: int) -> None:
        answers = self._last_step.ask(self._workers)
        self._workers.end()
        if self._copies is not None:
            self._copies.close(_SOON_S)
        told = Takeover(replace(self._order, addresses=tuple(self._links.addresses)), tuple(self._rules.part), lost)
        mine, its = socket.socketpair()
        with its, answers, (self._folder / "coordinator.log").open("ab") as log:
            fds = its.fileno(), answers.fileno()
            self._successor = start_process(_SUCCESSOR, told, os.getpid(), *fds, stdout=log, stderr=log, pass_fds=fds)
        self._listen(AgentChannel(mine))

    def _yield(self, line: AgentChannel) -> None:
        """Ends this machine's coordinator, since another one has trained on more samples."""
        self._workers.end()
        self._senders.end("this machine does not coordinate any more")
        with suppress(PacelineError):
            self._rules.saved = self._samples_at(max(map(step_of, Checkpoints(self._directory).paths()), default=0))
        self._has_yielded = self._successor is None
        line.send(View(self._links.address, (), winner=self._rules.winner))
        if self._successor is not None:
            self._successor.kill()
            self._successor.wait()
        self._line, self._successor = None, None


def _own_address(order: AgentConfig) -> tuple[str, int]:
    """Returns the address and port at which this agent listens.

    Reuses the address of this machine's previous agent process, if any. Otherwise picks the network interface that
    reaches the run's first machine.
    """
    first, job = order.addresses[0], decode_job(order.job)
    assert first is not None
    return order.addresses[order.me] or (address_towards(first[0]), job.port and job.port + job.places)


def _settled(order: AgentConfig) -> AgentConfig:
    """Creates this agent's folder, and returns its settings: those that an earlier agent of the same run has saved
    there, else ``order`` with this machine's paths.
    """
    for directory in (order.directory.absolute(), Path.home() / "runs" / order.directory.name):
        with suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)  # other users must not read the copy of the run
            agent_directory(directory, order.me).mkdir(parents=True, exist_ok=True)
            break
    else:
        raise HostError(f"cannot make a folder for this run in {order.directory.parent}", fix="--run-dir DIR")
    earlier = saved_order(agent_directory(directory, order.me))
    if earlier is not None and earlier.name == order.name:
        return earlier
    own = replace(order.machines[order.me], directory=str(directory))
    machines = (*order.machines[: order.me], own, *order.machines[order.me + 1 :])
    return replace(order, machines=machines, folder=os.getcwd())


def main(line: int = -1) -> NoReturn:
    """Runs this machine's agent. ``line``: file descriptor of the socket to a coordinator on this machine, or -1."""
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=AgentConfig)
    name_process("paceline:hand", [order.directory.name])
    with ExitStack() as opened:
        try:
            order = _settled(order)
            opened.enter_context(locked(agent_directory(order.directory, order.me)))
            order.save()
            agent = Agent(order, AgentChannel(socket.socket(fileno=line)) if line >= 0 else None)
        except (PacelineError, OSError) as error:
            sys.exit(f"error: {error}")
        agent.run()
    sys.exit(0)
