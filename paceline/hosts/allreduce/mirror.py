"""Mirrors: copies of the coordinator's parameters and optimizer state on other hosts. Each applies the same steps.

    gradients of the other hosts --network--> gradient buffers of the mirror --average--> optimizer step

So only gradients cross the network. A mirror that has missed a step gets the coordinator's values.

The workers of a host share one mirror (``HostMirror``). The first of them creates it, and receives the gradients of the
other hosts. Each worker writes its own gradients, and updates a part of the parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import optim

from paceline.core.exchange.shard_updater import ShardUpdater
from paceline.core.exchange.shards import Shards, counting
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory, by_place, size_bytes
from paceline.core.memory.worker_slot import Slot
from paceline.core.params import compiled
from paceline.core.params.flat_layout import FlatLayout
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.multi_host_push import by_host
from paceline.network.tensor_inbox import TensorInbox
from paceline.protocol.hosts import host_aggregation_rules, mirror_messages
from paceline.system import segment

_LOOK_S = 2.0  # how often a waiting worker asks the coordinator whether the other workers of its host are alive
AVERAGES = 0  # rank of the worker whose gradient buffer receives the average of all hosts


class Broken(Exception):
    """This host's copy of the parameters cannot apply the step: a worker has ended, or averaging has failed."""


class Undecided(Exception):
    """Raised if a worker cannot ask the coordinator which workers are alive, because another call is pending."""


def arithmetic() -> str:
    """Describes this host's CPU and torch. Processes with equal descriptions compute the same bits."""
    rows = "torch's" if compiled.native is None else "compiled"
    return f"{torch.backends.cpu.get_cpu_capability()}, torch {torch.__version__}, rows {rows}"


def expect_values(
    inbox: TensorInbox,
    index: int,
    memory: OptimizerMemory,
    table: FlatLayout,
    on_piece: Callable[[], None] | None = None,
) -> None:
    """Makes the parameters and state of optimizer ``index`` arrive directly in ``memory``."""
    for vector in table.sizes:
        inbox.expect(f"parameters/{index}/{vector}", memory.params[vector], on_piece)
    inbox.expect(f"state/{index}", memory.state_bytes(), on_piece)


def sources_of(
    slots: Sequence[Slot], number: int, contributors: Sequence[int]
) -> list[tuple[int, float, float, bytes]]:
    weights = [slots[worker].weight(number) for worker in contributors]
    return [
        (worker, weight, slots[worker].factor(number), b"" if share is None else bytes(slots[worker].mask))
        for worker, weight, share in zip(contributors, weights, counting(weights), strict=True)
    ]


def note(memory: OptimizerMemory, told: mirror_messages.ApplyStep) -> None:
    """Copies a step's averaging coefficients, clipping factors, gradient masks and hyper-parameters to ``memory``."""
    memory.loads[0] = told.loads
    for worker, weight, factor, mask in told.sources:
        slot = memory.slots[worker]
        slot.write_weight(told.number, weight)
        slot.write_factor(told.number, factor)
        if mask:
            slot.mask[:] = mask
    if told.settings:
        memory.slots[told.sources[0][0]].write_settings(told.settings)


class Mirror:
    """A copy of optimizer ``index`` and its parameters, for worker ``rank``. Applies the same steps as the coordinator.
    ``reducers``: averages the gradients of all hosts; None if the coordinator sends the gradients."""

    def __init__(
        self, spec: OptimizerSpec, index: int, rank: int, memory: OptimizerMemory, reducers: AllReduce | None = None
    ) -> None:
        self.memory, self._spec, self._index, self._rank, self._reducers = memory, spec, index, rank, reducers
        self._stepper: ShardUpdater | None = None
        self.members: tuple[int, ...] = (rank,)  # the workers that update this copy

    @property
    def whole_step(self) -> int | None:
        """The number of the last step that this copy of the parameters and optimizer state has completely applied.

        None during a step. Also None once the coordinator begins to overwrite the copy, until the next step is applied.
        """
        held = {self.memory.held[member] for member in self.members}
        return held.pop() - 1 if len(held) == 1 and held != {0} else None

    def _begin_change(self) -> None:
        self.memory.held[self._rank] = 0

    def expect(self, inbox: TensorInbox) -> None:
        """Makes received parameters, optimizer state and gradients arrive directly in ``memory``."""
        table, memory, index = self._spec.table, self.memory, self._index
        expect_values(inbox, index, memory, table, self._begin_change)
        for worker, slot in enumerate(memory.slots):
            if worker == self._rank:
                continue
            for vector in table.dense_sizes:
                inbox.expect(f"push/{index}/{worker}/{vector}", slot.gradient[vector])
            for param, area in slot.rows.items():
                entry = table.entries[param]
                values = slot.gradient[entry.vector][entry.offset : entry.offset + entry.size]
                inbox.expect(f"push/{index}/{worker}/count/{param}", area[:1])
                inbox.register_buffer(f"push/{index}/{worker}/numbers/{param}", area[1:])
                inbox.register_buffer(f"push/{index}/{worker}/values/{param}", values)

    def follow(self, told: mirror_messages.ApplyStep, optimizer: optim.Optimizer) -> None:
        """Applies the optimizer step that ``told`` describes. Its gradients have arrived before. Raises Broken."""
        self._receive(told)
        self._step(told, optimizer, 0, 1)

    def _receive(self, told: mirror_messages.ApplyStep) -> None:
        """Records in ``memory`` how the step averages the workers' gradients.

        If the hosts all-reduce their gradients, first waits for the average. Raises Broken if it does not arrive.
        """
        weights = {worker: weight for worker, weight, *_ in told.sources}
        if self._reducers is not None and not self._reducers.finish_average(told.number, weights):
            self._reducers.stop()
            raise Broken
        note(self.memory, told)
        for worker in weights:
            slot = self._slot_of(worker) if self._reducers is None else AVERAGES
            self.memory.slots[worker].write_lies_in(told.number, slot)

    def _slot_of(self, worker: int) -> int | None:
        """Returns the rank whose buffer holds the average with ``worker``'s gradient; None if it was not averaged."""
        return None

    def _step(self, told: mirror_messages.ApplyStep, optimizer: optim.Optimizer, share: int, shares: int) -> None:
        if self._stepper is None:
            shards = Shards(self._spec, self.memory, type(optimizer), vars(optimizer))
            # ``saves=False`` keeps no undo log, since this copy of the parameters is discarded after a crash.
            self._stepper = ShardUpdater(shards, self.memory, saves=False, sources=by_host)
        contributors = tuple(source[0] for source in told.sources)
        self._begin_change()
        self._stepper.update_share(told.number, contributors, share, shares)
        self.memory.held[self._rank] = 1 + told.number


class HostMirror(Mirror):
    """A copy of the parameters that all workers of a host (``members``) share. Each worker updates a part of the copy.
    ``others``: rank of the worker whose gradient buffer receives the other hosts' average. ``is_whole()`` asks the
    coordinator whether all members are alive and still use the copy."""

    def __init__(
        self,
        spec: OptimizerSpec,
        index: int,
        rank: int,
        memory: OptimizerMemory,
        members: Sequence[int],
        others: int,
        is_whole: Callable[[], bool],
        reducers: AllReduce | None = None,
    ) -> None:
        super().__init__(spec, index, rank, memory, reducers)
        self.members, self._lead, self._others, self._is_whole = tuple(members), members[0], others, is_whole

    @staticmethod
    def make(spec: OptimizerSpec) -> tuple[int, OptimizerMemory]:
        """Allocates shared memory for the parameters of a host. Returns its file descriptor, too. Raises HostError."""
        size, stripes = size_bytes(spec), by_place(spec)
        descriptor = segment.create("mirror", size, stripes, spec.workers)
        memory = segment.attach(descriptor)
        segment.enlarge(memory, segment.in_use(size, stripes, spec.workers))
        return descriptor, OptimizerMemory(memory, spec)

    @property
    def is_lead(self) -> bool:
        return self._rank == self._lead

    def follow(self, told: mirror_messages.ApplyStep, optimizer: optim.Optimizer) -> None:
        """Updates this worker's shard of the parameters, and waits until the host's other workers have updated theirs.

        Raises Broken if the step fails. If it raises Undecided, call it again to continue the step.
        """
        memory, number, lead = self.memory, told.number, self._lead
        if self.is_lead and memory.pushed[lead] < number:
            self._receive(told)
            memory.tell_word(memory.pushed, lead, number)
        self._await(memory.pushed, lead, number)  # wait until all gradients have arrived
        if memory.stepped[self._rank] < number:
            self._step(told, optimizer, self.members.index(self._rank), len(self.members))
            memory.tell_word(memory.stepped, self._rank, number)
        for member in self.members:
            self._await(memory.stepped, member, number)
        if self.is_lead:
            memory.tell_word(memory.brought, lead, host_aggregation_rules.version(number, told.loads))

    def _slot_of(self, worker: int) -> int | None:
        return None if worker in self.members else self._others

    def fill(self, told: mirror_messages.ParametersSent) -> None:
        """Waits until this host's copy of the parameters has the coordinator's newest values. Raises Broken."""
        memory, version = self.memory, host_aggregation_rules.version(told.number, told.loads)
        # Set only this worker's step number: the other workers may already be in a later step.
        memory.stepped[self._rank] = told.number
        if told.comes:
            memory.brought[self._rank] = version
            memory.wake_word(memory.brought, self._lead)
        while max(memory.brought[member] for member in self.members) < version:
            seen = memory.brought[self._lead]
            memory.await_word(memory.brought, self._lead, seen, _LOOK_S)
            if max(memory.brought[member] for member in self.members) < version and not self._is_whole():
                raise Broken

    def _await(self, words: memoryview[int], place: int, least: int) -> None:
        while (seen := words[place]) < least:
            self.memory.await_word(words, place, seen, _LOOK_S)
            if words[place] == seen and not self._is_whole():
                raise Broken
