"""Decides for the launcher when to start, replace and stop workers and servers, and when and how the run ends.

The launcher calls ``Coordinator.handle`` with each event, and carries out the actions that this method returns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from paceline.errors import warning
from paceline.protocol import messages
from paceline.protocol.effects import (
    Abort,
    AddProcess,
    Allocate,
    AskToLeave,
    CoordinatorEvent,
    Effect,
    GiveMemory,
    GiveUp,
    MessageReceived,
    ShowMessage,
    StopServers,
)
from paceline.protocol.server_changes import Servers, replaced

# A worker sends this text when its script trains before any run.wrap. The coordinator knows whether to show it.
NEVER_WRAPPED = warning(
    "the script never called run.wrap, so each worker trains a model of its own",
    fix="add these two lines before the training loop:\n"
    "    run = paceline.init()\n"
    "    model, optimizer, loader = run.wrap(model, optimizer, loader)",
)


@dataclass
class _Worker:
    is_coming: bool = False  # the worker was added to the running job, and does not train yet
    is_leaving: bool = False  # the launcher has asked the worker to leave the run
    has_finished: bool = False  # the user's script has ended
    has_ended: bool = False  # the worker's process has ended, and will not be replaced
    is_lost: bool = False  # the worker has died, and will not be replaced
    deaths: int = 0  # how many times in a row the worker's process has died without finishing steps
    poisoned: int = 0  # how many times the worker was replaced because of its NaN or infinite gradients
    step_reports: int = 0  # how many times the worker's current process has reported finished steps
    failure: messages.Failed | None = None  # the error that the worker's process has reported before it ends

    @property
    def makes_progress(self) -> bool:
        """True if the worker has reported finished steps twice. One report proves nothing: a dying worker sends one
        too."""
        return self.step_reports > 1


class Coordinator:
    """Keeps the state of all workers and parameter servers, and decides what the launcher does next.

    A dead worker is replaced, up to ``restarts`` times in a row without a finished step. After that the other workers
    continue without it if at least ``min_workers`` are left (None: all workers are needed); otherwise the run fails.
    The run never fails because an added worker dies before it trains.
    """

    def __init__(self, workers: int, servers: int, *, restarts: int = 0, min_workers: int | None = None) -> None:
        self.wanted = workers
        self._servers = Servers(servers, restarts)
        self._restarts, self._min_workers = restarts, min_workers
        self.parties: Sequence[str] = ()  # data owners (vertical federated learning) whose processes run here
        self.reason = ""  # why training has ended; empty while training continues
        self._failed = self._interrupted = False
        self._workers = {rank: _Worker() for rank in range(workers)}
        self._party_deaths: dict[int, int] = {}  # data owner -> how many times in a row its process has died
        self._exceptions: set[str] = set()  # texts of all exceptions that the workers' scripts have raised
        # collective calls that wait for more workers: call number -> rank -> request
        self._asked: dict[int, dict[int, messages.Wrap]] = {}
        # call number -> request, for collective calls whose shared memory is already allocated
        self._given: dict[int, messages.Wrap] = {}
        self._wraps = 0
        self.warns_of_no_wrap = True  # False after the warning, and if the script is not meant to train

    @property
    def collectives(self) -> int:
        """The number of the newest collective call whose shared memory is allocated."""
        return max((number for number in self._given if number != messages.SUMS), default=0)

    @property
    def coming(self) -> set[int]:
        """The workers that were added to the running job and do not train yet."""
        return {rank for rank, worker in self._workers.items() if worker.is_coming}

    @property
    def was_interrupted(self) -> bool:
        """True if Ctrl-C has ended training early."""
        is_any_lost = any(worker.is_lost for worker in self._workers.values())
        return self._interrupted and (self.reason == messages.INTERRUPTED or is_any_lost)

    @property
    def _have_all_ended(self) -> bool:
        return all(worker.has_ended for worker in self._workers.values())

    @property
    def _finished(self) -> list[int]:
        """The workers whose scripts have ended by themselves, not because the launcher asked them to leave."""
        return [rank for rank, worker in self._workers.items() if worker.has_finished and not worker.is_leaving]

    def has(self, rank: int) -> bool:
        """True if this worker belongs to the run. False also if it has died and will not be replaced."""
        return rank in self._workers and not self._workers[rank].is_lost

    def handle(self, event: CoordinatorEvent) -> list[Effect]:
        match event:
            case MessageReceived(role="worker", rank=rank, message=message):
                return self._hear(rank, self._workers[rank], message)
            case MessageReceived(role="server", rank=rank, message=messages.Joined()):
                return self._servers.joined(rank)
            case MessageReceived(role=role, rank=rank, message=messages.Failed() as failure):
                return self._fail(role, rank, failure)
            case messages.Exited(role="worker", rank=rank):
                return self._worker_died(rank, self._workers[rank], event)
            case messages.Exited(role="party"):
                return self._party_died(event)
            case messages.Exited():
                return self._server_died(event)
            case messages.Scale(workers=workers, servers=servers):
                effects = [] if workers is None else self._scale(workers)
                return effects if servers is None else [*effects, *self._servers.scale(servers)]
            case messages.MachineChanged(rank=rank, is_back=True) if not self.has(rank) and not self.is_ending:
                self.wanted = max(self.wanted, rank + 1)
                return self._open(rank)
            case messages.Interrupt() if not self._interrupted:
                self._interrupted = True
                return [ShowMessage("interrupt", "stopping after this step and saving a checkpoint")]
        return []

    def _hear(self, rank: int, worker: _Worker, message: messages.AnyMessage) -> list[Effect]:
        match message:
            case messages.Wrap():
                return self._wrap(rank, message)
            case messages.UserNotice(text=text) if text == NEVER_WRAPPED:
                return self._warn_of_no_wrap()
            case messages.Steps():
                worker.step_reports += 1
                if worker.makes_progress:
                    was_replaced, worker.deaths = worker.deaths > 0, 0
                    self._servers.deaths.clear()
                    self._party_deaths.clear()
                    return [ShowMessage("back", f"worker {rank} trains again", "worker", rank)] if was_replaced else []
            case messages.Joined(epoch=epoch):
                worker.is_coming = False
                return [
                    ShowMessage("join", f"worker {rank} trains with the others, from epoch {epoch} on", "worker", rank)
                ]
            case messages.Failed():
                return self._worker_failed(rank, worker, message)
            case messages.Finished() if not worker.has_finished:
                worker.has_finished = True
                if worker.is_leaving:
                    return self._allocate_all()
                return [ShowMessage("leave", f"worker {rank} has finished", "worker", rank), *self._check_stuck()]
            case messages.Ended(reason=reason):
                is_first, by_user = not self.reason, reason == messages.INTERRUPTED
                if is_first or by_user:
                    self.reason = reason
                if is_first and not by_user:  # after Ctrl-C, the user has already seen a message
                    return [ShowMessage("stop", f"training has ended: {reason}")]
        return []

    # --- collective calls ---

    def _wrap(self, rank: int, request: messages.Wrap) -> list[Effect]:
        self._wraps += 1
        known = self._given.get(request.number)
        if known is not None:
            if request.kind != known.kind:
                return self._fail("worker", rank, _not_alike(rank, request, known))
            return [GiveMemory(rank, request.number)]
        if request.number == messages.SUMS:
            self._given[request.number] = request
            return [Allocate(request, servers=False, workers=(rank,))]
        self._asked.setdefault(request.number, {})[rank] = request
        return self._allocate(request.number)

    def _allocate(self, number: int) -> list[Effect]:
        asked = self._asked[number]
        for rank, worker in self._workers.items():
            if rank not in asked and not worker.is_lost and not (worker.has_finished and worker.is_leaving):
                return self._check_stuck()
        del self._asked[number]
        first = self._given[number] = asked[min(asked)]
        for other, its in sorted(asked.items()):
            if its.kind != first.kind:
                return self._fail("worker", other, _not_alike(other, its, first))
        servers = first.kind == "exchange" and self._servers.wanted > 0
        return [Allocate(first, servers=servers, workers=tuple(sorted(asked)))]

    def _allocate_all(self) -> list[Effect]:
        """Called when a worker has left: allocates memory for the collective calls that waited only for this worker."""
        return [effect for number in sorted(self._asked) for effect in self._allocate(number)]

    def _check_stuck(self) -> list[Effect]:
        """Fails the run if a worker waits in a collective call for a worker whose script has ended."""
        if not self._asked or not self._finished:
            return []
        _, asked = min(self._asked.items())
        waiting, missing = min(asked), min(self._finished)
        what = f"worker {missing} has finished, but worker {waiting} waits for it in {_call(asked[waiting])}"
        return self._fail("worker", missing, _unequal_calls(what))

    # --- failures and ends of processes ---

    def _fail(self, role: str, rank: int, failure: messages.Failed) -> list[Effect]:
        if self._failed:
            return []
        self._failed = True
        return [ShowMessage("failed", _told_of(role, rank, failure), role, rank), Abort(role, rank, failure)]

    def _worker_failed(self, rank: int, worker: _Worker, failure: messages.Failed) -> list[Effect]:
        """Stores the error that a worker reports before its process ends, or fails the run."""
        if worker.is_coming or failure.kind == "NotBack":
            worker.deaths = self._restarts  # prevents a restart, since a new process would fail too
        elif failure.kind == "ScriptError":
            # Restart the worker only if it has trained before and no worker has raised this exception yet. In that case
            # the cause may be the machine, not the script.
            exception = failure.what.partition(" raised ")[2]
            if exception in self._exceptions or not worker.makes_progress or not self._restarts or not exception:
                return self._fail("worker", rank, failure)
            self._exceptions.add(exception)
            worker.failure = failure
            return [ShowMessage("raised", _told_of("worker", rank, failure), "worker", rank)]
        elif failure.kind == "Poisoned":
            worker.poisoned += 1
        elif failure.kind != "WorkersLost":  # WorkersLost: a worker on another host has died, and may be replaced
            return self._fail("worker", rank, failure)
        worker.failure = failure
        return []

    def _worker_died(self, rank: int, worker: _Worker, end: messages.Exited) -> list[Effect]:
        lost = _describe_death(f"worker {rank}", end)
        if not worker.has_finished and not self._failed:
            # a worker on another host was lost; its machine may come back
            is_remote = worker.failure is not None and worker.failure.kind == "WorkersLost"
            then = "its place is kept" if is_remote else "another takes its place"
            failure, worker.failure = worker.failure or lost, None
            is_told = failure.what.partition(" raised ")[2] in self._exceptions
            return self._replace(rank, worker, f"worker {rank} has ended" if is_told else failure.what, failure, then)
        worker.is_coming, worker.has_ended = False, True
        if self._failed:
            return []
        if end.status not in (0, -9):  # SIGKILL (-9) is not an error here: the script had already ended
            return self._fail_by_death("worker", rank, lost)
        if worker.is_leaving:
            return self._has_left(rank)
        if not self._have_all_ended:
            return []
        return [*self._warn_of_no_wrap(), StopServers()]

    def _warn_of_no_wrap(self) -> list[Effect]:
        # No warning in vertical federated learning, where a script may only predict.
        if self._wraps or self.parties or not self.warns_of_no_wrap:
            return []
        self.warns_of_no_wrap = False
        return [ShowMessage("warning", NEVER_WRAPPED)]

    def _replace(self, rank: int, worker: _Worker, what: str, failure: messages.Failed, then: str) -> list[Effect]:
        """Replaces a worker that has died, lets the other workers continue without a replacement, or fails the run.
        ``then``: the end of the message to the user, which says how the worker is replaced."""
        for asked in self._asked.values():
            asked.pop(rank, None)
        self._asked = {number: asked for number, asked in self._asked.items() if asked}
        worker.step_reports = 0
        worker.deaths += 1
        if max(worker.deaths, worker.poisoned) <= self._restarts and not self._interrupted:
            return replaced("worker", rank, what, then)
        worker.is_lost = True
        left = sum(not (other.is_lost or other.is_leaving) for other in self._workers.values())
        if worker.is_coming:
            worker.is_coming = False
            self.wanted -= 1
        elif left < (self.wanted if self._min_workers is None else self._min_workers) and not self._interrupted:
            if failure.kind not in ("Poisoned", "NotBack"):
                failure = _repeated(failure, worker.deaths)
            return [ShowMessage("died", what, "worker", rank, ends_run=True), *self._fail("worker", rank, failure)]
        worker.has_ended = True
        ends_run = not left or self._interrupted
        if not ends_run:
            what += f"; the other{f' {left} go' if left > 1 else ' goes'} on without it"
        effects: list[Effect] = [
            ShowMessage("died", what, "worker", rank, ends_run),
            GiveUp(rank),
            *self._allocate_all(),
        ]
        return [*effects, StopServers()] if self._have_all_ended else effects

    def _server_died(self, end: messages.Exited) -> list[Effect]:
        if self._failed or (self._have_all_ended and end.status == 0):
            return []
        lost = _describe_death(f"server {end.rank}", end)
        if self._have_all_ended:
            return self._fail_by_death("server", end.rank, lost)
        effects = self._servers.died(end.rank, end.status, lost.what, may_replace=not self._interrupted)
        deaths = self._servers.deaths.get(end.rank, 1)
        return effects or self._fail_by_death("server", end.rank, _repeated(lost, deaths))

    def _party_died(self, end: messages.Exited) -> list[Effect]:
        """Restarts the dead process of a data owner (vertical federated learning), unless all workers have ended."""
        if end.status == 0 or self._failed or self._have_all_ended:
            return []
        lost = _describe_death(f"party {self.parties[end.rank]}", end)
        deaths = self._party_deaths[end.rank] = self._party_deaths.get(end.rank, 0) + 1
        if deaths > self._restarts:
            return self._fail_by_death("party", end.rank, lost)
        return replaced("party", end.rank, lost.what)

    def _fail_by_death(self, role: str, rank: int, lost: messages.Failed) -> list[Effect]:
        return [ShowMessage("died", lost.what, role, rank, ends_run=True), *self._fail(role, rank, lost)]

    # --- scaling ---

    @property
    def wanted_servers(self) -> int:
        return self._servers.wanted

    @property
    def is_ending(self) -> bool:
        """True once the run is about to end, so that workers and servers can no longer be added or removed."""
        return bool(self._failed or self._interrupted or self.reason or self._finished)

    def _scale(self, workers: int) -> list[Effect]:
        """Starts and stops workers. The highest ranks leave first; worker 0 stays."""
        self.wanted = workers
        effects: list[Effect] = []
        for rank in range(workers):
            if rank not in self._workers or self._workers[rank].is_lost:
                effects += self._open(rank)
        for rank, worker in sorted(self._workers.items(), reverse=True):
            if rank >= workers and not worker.is_lost and not worker.is_leaving:
                worker.is_leaving = True
                effects.append(AskToLeave(rank))
        return effects

    def _open(self, rank: int) -> list[Effect]:
        self._workers[rank] = _Worker(is_coming=True)
        return [AddProcess(rank)]

    def _has_left(self, rank: int) -> list[Effect]:
        """Removes a worker that has left the run. Starts it again if the user has asked for more workers meanwhile."""
        del self._workers[rank]
        number = sum(not worker.is_lost for worker in self._workers.values())
        text = f"worker {rank} has left; {number} {'goes' if number == 1 else 'go'} on"
        effects: list[Effect] = [ShowMessage("leave", text, "worker", rank)]
        effects += self._open(rank) if rank < self.wanted and not self.is_ending else self._allocate_all()
        return [*effects, StopServers()] if self._have_all_ended else effects


def _told_of(role: str, rank: int, failure: messages.Failed) -> str:
    is_named = failure.what.startswith((f"{role} {rank} ", "party "))
    return failure.what if is_named else f"{role} {rank}: {failure.what}"


def _not_alike(rank: int, its: messages.Wrap, first: messages.Wrap) -> messages.Failed:
    return _unequal_calls(f"worker {rank} is in {_call(its)}, but worker 0 is in {_call(first)}")


def _unequal_calls(what: str) -> messages.Failed:
    why = "all workers must make the same calls of run.wrap, run.barrier and run.store, in the same order"
    fix = "make these calls on every worker, not within `if run.is_main:` or another condition on the rank"
    return messages.Failed("ConfigError", what, why, fix)


def _call(request: messages.Wrap) -> str:
    return f"{request.place or 'run.wrap'} ({request.what})"


def _describe_death(name: str, end: messages.Exited) -> messages.Failed:
    what = f"{name} (pid {end.pid}) {how_ended(end.status)}"
    return messages.Failed("WorkersLost", what, why_ended(end.status), f"tail logs/{end.role}-{end.rank}.log")


def _repeated(failure: messages.Failed, deaths: int) -> messages.Failed:
    why = f"{deaths} times in a row, without a step in between" + (f": {failure.why}" if failure.why else "")
    return msgspec.structs.replace(failure, why=why) if deaths > 1 else failure


def how_ended(status: int) -> str:
    if status < 0:
        return f"was killed by {_SIGNALS.get(-status, f'signal {-status}')}"
    return f"exited with status {status} in the middle of the run"


def why_ended(status: int) -> str:
    """Returns a probable cause of an exit status, or an empty string."""
    if status == -9:
        return "the kernel does this when memory runs out (dmesg tells), or somebody has sent the signal"
    if status in (-11, -7):
        return "native code has crashed, or memory has run out"
    return ""


_SIGNALS = {4: "SIGILL", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 9: "SIGKILL", 11: "SIGSEGV", 15: "SIGTERM"}
