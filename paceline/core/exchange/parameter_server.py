"""Runs a parameter server, which updates its shard of the parameters of every wrapped optimizer."""

from __future__ import annotations

import os
import select
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from paceline.core.exchange.async_synchronizer import applied_by
from paceline.core.exchange.gradient_push import SourcesOf, each_slot
from paceline.core.exchange.shard_updater import LogApplier, ShardUpdater
from paceline.core.exchange.shards import Shards
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.core.params.optimizers import find_class
from paceline.core.process.context import Context
from paceline.protocol import messages
from paceline.protocol.server_group import server_group_size
from paceline.protocol.sync_steps import WaitDone, Waiting, close_round, next_to_act
from paceline.protocol.update_log import Entry
from paceline.system import segment


class ServerShard:
    """The parameters of one wrapped optimizer, as this parameter server updates them."""

    def __init__(
        self,
        spec: OptimizerSpec,
        memory: OptimizerMemory,
        published_as: int,
        stepper: ShardUpdater,
        applier: LogApplier,
    ) -> None:
        self.spec, self.memory, self.published_as = spec, memory, published_as
        self.stepper, self.applier = stepper, applier
        self.without = 0  # number of the last synchronous step that the other servers took without this server
        # The set of servers that took that step, encoded as an integer (protocol/server_group.py).
        self.server_group_without = 0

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

    def serve_round(self, run_state: RunState, number: int, contributors: tuple[int, ...], rank: int) -> None:
        """Updates this server's shard of the parameters in synchronous step ``number``."""
        server_group = server_group_size(self.memory.slots[contributors[0]].server_group(number))
        self.stepper.update_share(number, contributors, rank, server_group)
        if rank == 0:
            self.memory.server_group[0] = server_group
        self.memory.stepped[run_state.workers + rank] = number
        run_state.notify(run_state.workers + rank)

    def apply(self, run_state: RunState, part: int, entry: Entry, rank: int) -> None:
        """Applies a log entry to ``part`` of the parameters."""
        self.applier.apply(part, entry)
        run_state.notify(run_state.workers + rank)

    def is_known(self, server_group: int, member: int) -> bool:
        """True if server ``member`` may exit: its work is done, and the workers already use the new set of servers.

        ``server_group`` is that set, encoded as an integer (protocol/server_group.py).
        """
        memory = self.memory
        if not self.spec.parts:
            return 0 < self.without == max(memory.pushed) and self.server_group_without == server_group
        seen = memory.log.seen
        return seen > 0 and memory.log.entry(seen).server_group == server_group and not self._owes(seen, member)

    def _owes(self, seen: int, member: int) -> bool:
        return any(
            applied_by(self.spec, self.memory.log.entry(number), part) == member
            for part in range(self.spec.parts)
            for number in range(self.memory.applied[part] + 1, seen + 1)
        )


def take(message: messages.Memory, descriptors: tuple[int, ...], sources: SourcesOf = each_slot) -> ServerShard:
    """Maps the shared memory that the launcher has sent for one wrapped optimizer. ``sources``: returns the gradients
    to average. Raises ConfigError for an unknown optimizer class."""
    spec = msgspec.msgpack.decode(message.spec, type=OptimizerSpec)
    memory = OptimizerMemory(segment.attach(descriptors[0]), spec)
    shards = Shards(spec, memory, find_class(spec.optimizer), {})
    return ServerShard(
        spec, memory, message.number, ShardUpdater(shards, memory, sources=sources), LogApplier(spec, shards, memory)
    )


def serve(context: Context, take: Callable[[messages.Memory, tuple[int, ...]], ServerShard] = take) -> None:
    """Runs a parameter server until the launcher ends the run or the server is no longer needed.

    Raises Aborted if the run is stopped, ConfigError for an unknown optimizer class.
    """
    run_state, channel = context.run_state, context.channel
    served: list[ServerShard] = []
    channel.send(messages.Joined(0))
    # Wakes workers, since the server that this one replaces may have died.
    run_state.notify(run_state.workers + context.rank)
    while True:
        if not served or _arrived(channel.fileno()):
            with run_state.waiting():
                message, descriptors = channel.receive()
            if not isinstance(message, messages.Memory):
                return
            served.append(take(message, descriptors))
            for descriptor in descriptors:
                os.close(descriptor)
            continue
        answer = run_state.wait(lambda: next_turn(run_state, served, context.rank, channel.fileno()))
        match answer:
            case "leave":
                return
            case ServerShard() as which:
                which.pay()
            case (ServerShard() as which, int(number), tuple(contributors)):
                which.serve_round(run_state, number, contributors, context.rank)
            case (ServerShard() as which, int(part), Entry() as entry):
                which.apply(run_state, part, entry, context.rank)


_Round: TypeAlias = tuple[ServerShard, int, tuple[int, ...]]
_Turn: TypeAlias = tuple[ServerShard, int, Entry]


def next_turn(
    run_state: RunState, served: list[ServerShard], rank: int, channel: int
) -> ServerShard | _Round | _Turn | str | Waiting:
    """Returns the parameter server's next task, or ``Waiting``.

    The task is a synchronous step, a log entry, "message" (read the launcher's message), "leave" (exit), or an
    optimizer whose values must first be synced with another host.

    If all workers are gone, waits for the launcher, which may add workers or end the run. If the last workers have died
    and are not replaced, their unfinished steps are dropped.
    """
    member, arrived = run_state.workers + rank, _arrived(channel)  # check for messages before reading the shared status
    waiting: Waiting | None = None
    for one in served:
        if one.owes_first():
            return one
        answer = _next_entry(one, member) if one.spec.parts else _next_round(run_state, one, rank)
        if isinstance(answer, Waiting):
            waiting = waiting or answer
        elif answer is not None:
            return answer
    awaited = next_to_act(run_state)
    if arrived or ((waiting is None or awaited is None) and _arrived(channel)):
        return "message"
    is_needed = run_state.kept_servers > rank or _arrived(channel)
    if not is_needed and all(one.is_known(run_state.server_group, member) for one in served):
        return "leave"
    if awaited is None:
        return Waiting(run_state.common, "all workers are gone")
    if waiting is not None:
        return waiting
    through_log = any(one.spec.parts for one in served)
    return Waiting(run_state.common if through_log else awaited, "there is nothing to step")


def _next_round(run_state: RunState, one: ServerShard, rank: int) -> _Round | Waiting | None:
    memory = one.memory
    number = max(memory.pushed)
    if number <= max(one.last_step(run_state.workers + rank), one.without):
        return None
    if run_state.published < one.published_as:
        return Waiting(run_state.common, "nobody has shared the model")
    closed = close_round(number, memory.pushed, run_state, memory.since, memory.asked)
    if not isinstance(closed, WaitDone):
        return closed
    server_group = memory.slots[closed.contributors[0]].server_group(number)
    if max(memory.pushed) > number:  # a newer step has begun, so this step was complete without this server
        return _next_round(run_state, one, rank)
    if rank < server_group_size(server_group):
        return one, number, closed.contributors
    one.without, one.server_group_without = number, server_group
    return None


def _next_entry(one: ServerShard, member: int) -> _Turn | Waiting | None:
    log, waiting = one.memory.log, None
    seen = log.seen
    # Read the log's length first: the set of servers read afterwards then covers all entries up to ``seen``.
    since, server_group = log.server_group
    for part in range(one.spec.parts):
        first = one.applied(part) + 1
        if first > seen or (first >= since and one.spec.workers + part % server_group != member):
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
