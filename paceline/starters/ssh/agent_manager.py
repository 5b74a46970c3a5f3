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

from paceline.core.launcher.scale_requests import ask
from paceline.errors import HostError, PacelineError
from paceline.hosts.links.proxy_endpoints import CAME, GONE, WAITS
from paceline.protocol import messages
from paceline.protocol.hosts.leader_election import LOST_TICKS
from paceline.starters.actor_task import ActorTask
from paceline.starters.ssh.agent_messages import (
    NOT_REACHED,
    AgentChannel,
    AgentConfig,
    Local,
    Start,
    TrainedSoFar,
    UserLine,
    View,
    WorkerExited,
)
from paceline.starters.ssh.ssh_hosts import is_turned_away, never_connected
from paceline.starters.ssh.worker_processes import Processes

Reach = Callable[[AgentConfig], subprocess.Popen[bytes]]  # a function that starts a machine's agent process over SSH
_TURN_S = 0.5
_AGAIN_S = 2.0  # pause before a worker or a machine's agent is started again
_NOTICED_S = 4.0  # after an embedding server is lost, how long to wait to learn whether its machine is lost too
_BLOCKED_S = 600.0  # pause before retrying a worker that could not connect, as behind a firewall


class AgentManager(threading.Thread):
    """The thread that starts workers through the agent on each machine, and restarts or removes workers that fail.

    ``reach`` starts an agent over SSH. It is None after a failover, since the new coordinator has no SSH access. Call
    ``close`` at the end.
    """

    def __init__(self, order: AgentConfig, line: AgentChannel, reach: Reach | None) -> None:
        super().__init__(name="paceline-hands", daemon=True)
        self._order, self._line, self._reach = order, line, reach
        # queue of callbacks for this thread; None ends the thread
        self._steps = SimpleQueue[Callable[[], None] | None]()
        # the ssh process of each machine's agent
        self._sessions = Processes(lambda over: self._steps.put(partial(self._session_ended, over)))
        self._reach_s = dict[int, float]()  # machine -> earliest time at which its agent may be started again
        self._view: View | None = None
        self._met = set[int]()  # machines whose agents have followed this coordinator at some time
        self._has_lost = threading.Event()  # set if a machine was lost since training last started
        self._attempts = Counter[int]()  # by rank: how often a worker was started
        self._requests = list[messages.AnyMessage]()  # queued messages for the launcher, which may not listen yet
        self._began_s, self._told = time.monotonic(), TrainedSoFar(-1, 0)
        self._standby: int | None = None  # the last standby machine that was announced to the user
        self.trained: TrainedSoFar | None = None  # the run's steps and samples so far; None until training has begun
        self.refusal = ""  # why a lost worker could not be started again
        self.winner: int | None = None  # the machine whose coordinator has replaced this one, or None
        self.heir: str | None = None  # name of the machine that continues the run, if this one shuts down

    def begin(self, ranks: Sequence[int], workers: int, task: Callable[[int], ActorTask], report: int) -> None:
        """Prepares to start workers. Called before each start or restart of training.

        ``ranks``: the machine index of each rank; only the first ``workers`` ranks start at once. ``task(rank)``
        describes the worker to start. ``report``: file descriptor for reading the status lines of proxies.
        """
        self.trained = None
        self._steps.put(partial(self._reset, ranks, workers, task))
        threading.Thread(target=self._read_reports, args=(report, task), daemon=True).start()
        if self.ident is None:
            threading.Thread(target=self._read_line, daemon=True).start()
            self.start()

    def _reset(self, ranks: Sequence[int], workers: int, task: Callable[[int], ActorTask]) -> None:
        self._ranks, self._task = ranks, task
        self._awaited = dict[int, float | None]()  # rank of a worker that has not connected -> when to start it
        self._known = set[int]()  # ranks of workers that have been connected
        # rank that is not in the run -> earliest time at which it may join
        self._out = dict.fromkeys(range(workers, len(ranks)), 0.0)
        self._leaving = dict[int, float]()  # rank that the launcher must remove -> seconds until it may join again
        self._has_lost.clear()

    def await_losses(self) -> Sequence[int]:
        """Returns the machines that are left after embedding servers were lost.

        First waits up to _NOTICED_S, since a server's loss may be noticed before the loss of its machine.
        """
        self._has_lost.wait(_NOTICED_S)
        return () if self._view is None else self._view.present

    @property
    def is_ending(self) -> bool:
        """True if this coordinator must stop training: it was replaced or stopped, or its machine shuts down."""
        return self.winner is not None or (self._view is not None and (self._view.stops or self._view.shuts_down))

    def tell(self, text: str) -> None:
        """Adds a line to the run's events."""
        self._steps.put(lambda: self._requests.append(messages.UserNotice(text, "machine")))

    def close(self) -> None:
        """Ends this thread. The machines' agents end too, unless another coordinator continues the run."""
        self._steps.put(None)
        if self.ident is not None:
            self.join()
        self._line.hang_up()
        self._sessions.end()  # ends only the ssh processes: an agent outlives its SSH session

    def run(self) -> None:
        while True:
            with suppress(Empty):
                if (step := self._steps.get(timeout=_TURN_S)) is None:
                    return
                step()
            if self.winner is None:
                self._start_agents()
                self._start_workers()
                self._change_workers()
            self._ask_launcher()
            if self.trained not in (None, self._told):
                assert self.trained is not None
                self._told = self.trained
                self._line.send(self._told)

    def _read_reports(self, report: int, task: Callable[[int], ActorTask]) -> None:
        with os.fdopen(report, "rb") as lines:
            for line in lines:
                rank, what = line.split()
                self._steps.put(partial(self._reported, int(rank), what.decode(), task))

    def _read_line(self) -> None:
        for message in self._line:
            self._steps.put(partial(self._heard, message))
        lost = HostError("the process that starts this machine's workers has ended", fix="paceline attach")
        self._steps.put(lambda: self._requests.append(messages.Failed.of(lost)))

    def _reported(self, rank: int, what: str, task: Callable[[int], ActorTask]) -> None:
        if task is not self._task:  # ignores reports of proxies from before the last restart
            return
        self._awaited.pop(rank, None)
        if what == WAITS:
            self._awaited[rank] = 0.0
        elif what == CAME:
            self._known.add(rank)
        elif what == GONE:
            self._out[rank] = time.monotonic() + _AGAIN_S

    def _heard(self, message: Local) -> None:
        match message:
            case View(winner=int(winner)):
                self.winner = winner
                self._requests = [messages.Failed("HostError", f"{self._called(winner)} continues the run")]
            case View():
                self._see(message)
            case UserLine(text=text):
                self.tell(text)
            case WorkerExited(rank=rank) if rank in self._awaited and message.attempt == self._attempts[rank]:
                self._failed(rank, message)

    # --- machines ---

    def _called(self, machine: int) -> str:
        return self._order.machines[machine].name

    def _see(self, view: View) -> None:
        before, self._view = self._view or View(view.address, ()), view
        for machine in set(view.present) - set(before.present):
            own = [rank for rank, its in enumerate(self._ranks) if its == machine]
            if machine in self._met or self._out.keys() & own:
                self.tell(f"{self._called(machine)} is back")
            self._met.add(machine)
            self._awaited |= {rank: 0.0 for rank in own if rank in self._awaited}
        for machine in set(before.present) - set(view.present):
            self._sessions.end(machine)  # ssh would notice the loss only after 45 s
            self._reach_s[machine] = 0.0
            self._has_lost.set()
        if view.standby not in (None, self._standby):
            assert view.standby is not None
            self._standby = view.standby
            self.tell(f"if {self._called(self._order.me)} is lost, {self._called(view.standby)} continues the run")
        if view.stops and not before.stops:
            self._requests.append(messages.Interrupt(1))
        self.heir = None if view.heir is None else self._called(view.heir)
        if view.shuts_down and not before.shuts_down:
            if self.heir is not None:
                self.tell(f"{self._called(self._order.me)} shuts down; {self.heir} will continue the run")
            # stops the run; harmless if the system has sent this process SIGTERM too
            os.kill(os.getpid(), signal.SIGTERM)

    def _change_workers(self) -> None:
        """Removes the workers of lost machines if enough are left, and adds them again when their machine is back."""
        if self._view is None or self._order.fewest == len(self._ranks):
            return
        present, now_s = self._view.present, time.monotonic()
        are_enough = sum(machine in present for machine in self._ranks) >= self._order.fewest
        # after a takeover, a machine that has not reported by now counts as lost
        is_late = self._reach is None and now_s > self._began_s + LOST_TICKS
        for rank, machine in enumerate(self._ranks):
            is_lost = machine not in present and (machine in self._met or is_late)
            if is_lost and are_enough and rank not in self._out:
                self._leaving.setdefault(rank, _AGAIN_S)
            change = partial(messages.MachineChanged, rank, self._called(machine))
            if rank in self._leaving:
                if self._is_done(change(is_back=False)):
                    self._out[rank] = now_s + self._leaving.pop(rank)
            elif machine in present and now_s >= self._out.get(rank, math.inf) and self._is_done(change(is_back=True)):
                del self._out[rank]

    def _start_agents(self) -> None:
        if self._reach is None or self._view is None:
            return
        addresses = (self._view.address, *self._order.addresses[1:])
        for machine in set(self._ranks) - set(self._view.present):
            if machine not in self._sessions and time.monotonic() >= self._reach_s.get(machine, 0.0):
                self._reach_s[machine] = math.inf  # no further attempt until this SSH session has ended
                self._sessions.add(machine, 0, self._reach(replace(self._order, me=machine, addresses=addresses)))

    def _session_ended(self, over: WorkerExited) -> None:
        machine = over.rank
        self._reach_s[machine] = time.monotonic() + _AGAIN_S
        self.refusal = over.said.rpartition("\n")[2]
        if machine not in self._met and not is_turned_away(over.code, over.said):
            error = never_connected(self._ranks.index(machine), self._called(machine), over.said)
            self._requests.append(messages.Failed.of(error))

    # --- workers ---

    def _start_workers(self) -> None:
        for rank, due_s in self._awaited.items():
            is_due = due_s is not None and time.monotonic() >= due_s
            if is_due and self._view is not None and self._ranks[rank] in self._view.present:
                self._awaited[rank] = None
                self._attempts[rank] += 1
                self._line.send(Start(self._ranks[rank], self._attempts[rank], self._task(rank)))

    def _failed(self, rank: int, over: WorkerExited) -> None:
        """Handles a worker process that has exited before it connected to the coordinator."""
        # the worker has connected before, or its machine did not answer: try again
        if rank in self._known or over.code == NOT_REACHED:
            self.refusal = over.said.rpartition("\n")[2]
            self._awaited[rank] = time.monotonic() + _AGAIN_S
            return
        error = never_connected(rank, self._called(self._ranks[rank]), over.said)
        # after a takeover, the run continues without this worker
        if self._reach is None and self._ranks[rank] != self._order.me:
            self.tell(f"warning: {error}")
            self._leaving[rank] = _BLOCKED_S
        else:
            self._requests.append(messages.Failed.of(error))

    # --- the launcher ---

    def _ask_launcher(self) -> None:
        while self._requests and self._is_done(self._requests[0]):
            del self._requests[0]

    def _is_done(self, request: messages.AnyMessage) -> bool:
        if self.trained is not None:
            with suppress(PacelineError):  # the run may have ended already
                return ask(self._order.directory, request) == messages.Scaled()
        return False
