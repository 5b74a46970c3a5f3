"""Runs a parameter server, which updates its shard of the parameters of every wrapped optimizer."""

from __future__ import annotations

import os
import select
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from paceline.engine.exchange.log_exchange import applied_by
from paceline.engine.exchange.pushing import SourcesOf, each_slot
from paceline.engine.exchange.shards import Shards
from paceline.engine.exchange.stepper import Applier, Stepper
from paceline.engine.process.context import Context
from paceline.memory import segment
from paceline.memory.board import Board
from paceline.memory.slots import ExchangeMemory, Spec
from paceline.params.optimizers import find_class
from paceline.protocol import messages
from paceline.protocol.crew import crew_size
from paceline.protocol.log import Entry
from paceline.protocol.rounds import Waiting, WaitOver, close_round, next_to_act


class Served:
    """The parameters of one wrapped optimizer, as this parameter server updates them."""

    def __init__(
        self, spec: Spec, memory: ExchangeMemory, published_as: int, stepper: Stepper, applier: Applier
    ) -> None:
        self.spec, self.memory, self.published_as = spec, memory, published_as
        self.stepper, self.applier = stepper, applier
        self.without = 0  # number of the last synchronous step that the other servers took without this server
        self.crew_without = 0  # the set of servers that took that step, encoded as an integer (protocol/crew.py)

    # For a server on another host, a proxy overrides these methods: hosts/servers/remote_server_proxy.py.

    def last_step(self, member: int) -> int:
        """Returns the last step that server ``member`` has completed or, if it is remote, was asked to take."""
        return self.memory.stepped[member]

    def applied(self, part: int) -> int:
        """Returns the number of the last log entry applied to shard ``part``, or sent to its remote server."""
        return self.memory.applied[part]

    def owes_first(self) -> bool:
        """True if a remote server must first get the weights that the script has loaded, or send its own parameters."""
        return False

    def pay(self) -> None:
        """Syncs a remote server with the coordinator: sends it a loaded checkpoint, or fetches its values."""

    def serve_round(self, board: Board, number: int, contributors: tuple[int, ...], rank: int) -> None:
        """Updates this server's shard of the parameters in synchronous step ``number``."""
        crew = crew_size(self.memory.slots[contributors[0]].crew(number))
        self.stepper.update_share(number, contributors, rank, crew)
        if rank == 0:
            self.memory.crew[0] = crew
        self.memory.stepped[board.workers + rank] = number
        board.ring(board.workers + rank)

    def apply(self, board: Board, part: int, entry: Entry, rank: int) -> None:
        """Applies a log entry to ``part`` of the parameters."""
        self.applier.apply(part, entry)
        board.ring(board.workers + rank)

    def is_known(self, crew: int, member: int) -> bool:
        """True if server ``member`` may exit: its work is done, and the workers already use the new set of servers.

        ``crew`` is that set, encoded as an integer (protocol/crew.py).
        """
        memory = self.memory
        if not self.spec.parts:
            return 0 < self.without == max(memory.pushed) and self.crew_without == crew
        seen = memory.log.seen
        return seen > 0 and memory.log.entry(seen).crew == crew and not self._owes(seen, member)

    def _owes(self, seen: int, member: int) -> bool:
        return any(
            applied_by(self.spec, self.memory.log.entry(number), part) == member
            for part in range(self.spec.parts)
            for number in range(self.memory.applied[part] + 1, seen + 1)
        )


def take(message: messages.Memory, descriptors: tuple[int, ...], sources: SourcesOf = each_slot) -> Served:
    """Maps the shared memory that the launcher has sent for one wrapped optimizer. ``sources``: returns the gradients
    to average. Raises ConfigError for an unknown optimizer class."""
    spec = msgspec.msgpack.decode(message.spec, type=Spec)
    memory = ExchangeMemory(segment.attach(descriptors[0]), spec)
    shards = Shards(spec, memory, find_class(spec.optimizer), {})
    return Served(spec, memory, message.number, Stepper(shards, memory, sources=sources), Applier(spec, shards, memory))


def serve(context: Context, take: Callable[[messages.Memory, tuple[int, ...]], Served] = take) -> None:
    """Runs a parameter server until the launcher ends the run or the server is no longer needed.

    Raises Aborted if the run is stopped, ConfigError for an unknown optimizer class.
    """
    board, channel = context.board, context.channel
    served: list[Served] = []
    channel.send(messages.Joined(0))
    board.ring(board.workers + context.rank)  # wakes workers, since the server that this one replaces may have died
    while True:
        if not served or _arrived(channel.fileno()):
            with board.waiting():
                message, descriptors = channel.receive()
            if not isinstance(message, messages.Memory):
                return
            served.append(take(message, descriptors))
            for descriptor in descriptors:
                os.close(descriptor)
            continue
        answer = board.wait(lambda: next_turn(board, served, context.rank, channel.fileno()))
        match answer:
            case "leave":
                return
            case Served() as which:
                which.pay()
            case (Served() as which, int(number), tuple(contributors)):
                which.serve_round(board, number, contributors, context.rank)
            case (Served() as which, int(part), Entry() as entry):
                which.apply(board, part, entry, context.rank)


_Round: TypeAlias = tuple[Served, int, tuple[int, ...]]
_Turn: TypeAlias = tuple[Served, int, Entry]


def next_turn(board: Board, served: list[Served], rank: int, channel: int) -> Served | _Round | _Turn | str | Waiting:
    """Returns the parameter server's next task, or ``Waiting``.

    The task is a synchronous step, a log entry, "message" (read the launcher's message), "leave" (exit), or an
    optimizer whose values must first be synced with another host.

    If all workers are gone, waits for the launcher, which may add workers or end the run. If the last workers have died
    and are not replaced, their unfinished steps are dropped.
    """
    member, arrived = board.workers + rank, _arrived(channel)  # check for messages before reading the shared status
    waiting: Waiting | None = None
    for one in served:
        if one.owes_first():
            return one
        answer = _next_entry(one, member) if one.spec.parts else _next_round(board, one, rank)
        if isinstance(answer, Waiting):
            waiting = waiting or answer
        elif answer is not None:
            return answer
    awaited = next_to_act(board)
    if arrived or ((waiting is None or awaited is None) and _arrived(channel)):
        return "message"
    is_needed = board.kept_servers > rank or _arrived(channel)
    if not is_needed and all(one.is_known(board.crew, member) for one in served):
        return "leave"
    if awaited is None:
        return Waiting(board.common, "all workers are gone")
    if waiting is not None:
        return waiting
    through_log = any(one.spec.parts for one in served)
    return Waiting(board.common if through_log else awaited, "there is nothing to step")


def _next_round(board: Board, one: Served, rank: int) -> _Round | Waiting | None:
    memory = one.memory
    number = max(memory.pushed)
    if number <= max(one.last_step(board.workers + rank), one.without):
        return None
    if board.published < one.published_as:
        return Waiting(board.common, "nobody has shared the model")
    closed = close_round(number, memory.pushed, board, memory.since, memory.asked)
    if not isinstance(closed, WaitOver):
        return closed
    crew = memory.slots[closed.contributors[0]].crew(number)
    if max(memory.pushed) > number:  # a newer step has begun, so this step was complete without this server
        return _next_round(board, one, rank)
    if rank < crew_size(crew):
        return one, number, closed.contributors
    one.without, one.crew_without = number, crew
    return None


def _next_entry(one: Served, member: int) -> _Turn | Waiting | None:
    log, waiting = one.memory.log, None
    seen = log.seen
    # Read the log's length first: the set of servers read afterwards then covers all entries up to ``seen``.
    since, crew = log.crew
    for part in range(one.spec.parts):
        first = one.applied(part) + 1
        if first > seen or (first >= since and one.spec.workers + part % crew != member):
            continue
        entry = log.entry(first)
        on = applied_by(one.spec, entry, part)
        if on == member:
            return one, part, entry
        # Another process must apply this log entry. Wait for that process only if a later entry is for this server.
        if any(applied_by(one.spec, log.entry(number), part) == member for number in range(first + 1, seen + 1)):
            waiting = Waiting(on, f"member {on} has not applied entry {first}")
    return waiting


def _arrived(channel: int) -> bool:
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    return bool(poll.poll(0))
