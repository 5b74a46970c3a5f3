"""Sends a remote worker the new parameters of its optimizer. ``remote_gradients_proxy.py`` receives the gradients.

remote_parameters.py <-- link <-- remote_parameters_proxy.py: new parameters; mirror_proxy.py: other workers' gradients
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.params import optimizers, unsharded_step
from paceline.core.params.flat_layout import DTYPES
from paceline.core.process.context import Context
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import ConfigError
from paceline.hosts.allreduce.mirror_proxy import Forward
from paceline.hosts.links.rebuild_optimizer import add_window, make, parameters_of, set_state
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.hosts.proxy.changed_rows import ChangedRows
from paceline.hosts.proxy.host_aggregation_proxy import leave
from paceline.hosts.proxy.remote_gradients_proxy import ProxyGradients
from paceline.hosts.proxy.standby_checkpoint_proxy import Positions
from paceline.hosts.servers.server_sharding import send_span
from paceline.network.link import LinkEnded
from paceline.network.tensor_inbox import send, send_document
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.rpc_methods import Call, Calls, SharedOptimizer

# After these calls the script may read its parameters, so the answers include the newest values.
_SHOW_VALUES = (
    Calls.wait_for_more_batches,
    Calls.end_loop,
    Calls.begin_loop,
    Calls.is_participating,
    Calls.barrier,
    Calls.copy_first,
    Calls.wrap_loader,
)


def wrap(
    runtime: LocalRuntime, asked: SharedOptimizer, line: ProxyConnection
) -> tuple[ProxyOptimizer, tuple[int, int] | None]:
    """Rebuilds and wraps a remote worker's optimizer in its proxy. A collective. Raises ConfigError.

    Returns the wrapper and, if the worker maps the coordinator's memory, the process ID and file descriptor for that.
    """
    collectives, shares_memory = runtime.collectives, asked.memory == mirror_messages.COORDINATOR
    index = len(runtime.dist_optimizers) if asked.replaces is None else asked.replaces
    if index > len(runtime.dist_optimizers):
        raise ConfigError(f"worker {runtime.rank} wants to replace exchange {index}, which does not exist")
    optimizer, names, with_rows = make(asked)
    if not asked.parameters:  # the worker's optimizer trains only embeddings that are stored on servers
        add_window(optimizer)
    check_server_group(asked, runtime.rank, runtime.context.job.workers)
    collectives.keeps = shares_memory
    fetch = partial(fetch_initial_values, line, parameters_of(optimizer), optimizer)
    dist_optimizer = runtime.register_optimizer(
        optimizer, names, with_rows, share=True, replaces=asked.replaces, mark=asked.mark, fetch=fetch
    )
    collectives.keeps = False
    if msgspec.msgpack.encode(dist_optimizer.spec) != asked.spec:
        raise ConfigError(
            f"{type(optimizer).__name__} has other state on worker {runtime.rank} than on the coordinator's machine",
            why="the machines have different versions of torch, or of the module with the optimizer",
            fix="install the same versions on all machines; paceline doctor shows them",
        )
    line.maps_memory = line.maps_memory or shares_memory
    made = ProxyOptimizer(dist_optimizer, index, asked, runtime.context, line)
    made.positions = Positions(runtime, index) if asked.is_standby else None
    return made, (os.getpid(), collectives.kept) if shares_memory else None


class ProxyOptimizer(ProxyGradients):
    """The proxy's side of a remote worker's optimizer ``index``: receives gradients, and sends new parameters."""

    def __init__(
        self, local: DistOptimizer, index: int, asked: SharedOptimizer, context: Context, line: ProxyConnection
    ) -> None:
        super().__init__(local, index, asked, context, line)
        self._link = line.link
        self._told = -1  # the last step that the worker's parameters include; -1: it has no parameters
        self._loads = 0  # how many loaded checkpoints the worker's parameters include
        self._has_state = False  # True if the worker has the newest optimizer state
        self.is_coded = False  # True if the worker's parameters are inexact, since they were sent compressed
        self._changed = ChangedRows(local.memory, local.spec)
        self._is_lead = context.rank == self._members[0]
        self._forward: Forward | None = None
        # reports the data position with each step; None unless the worker is on the backup machine
        self.positions: Positions | None = None
        if asked.memory in (mirror_messages.MIRROR, mirror_messages.HOST, mirror_messages.REDUCER):
            others = [worker for worker in range(context.job.workers) if worker not in self._members]
            link = line.link if self._is_lead and not asked.server_group else None
            self._forward = Forward(local, index, others, asked.server_group or asked.members, link, self._send_step)
        self._connect_push()

    def _connect_push(self) -> None:
        self._push.host, self._push.is_mirrored = self._host, self._forward is not None

    def stop(self) -> None:
        if self._forward is not None:
            self._forward.stop()

    # --- the copy of the parameters on the worker's host ---

    def part_if_edited(self) -> None:
        """Stops this worker from using its host's shared copy of the parameters, if that copy is out of date.

        That happens if a script changes parameters outside the optimizer, or if only other workers load a checkpoint.
        To keep the copy, the coordinator would have to send all parameters after each step.
        """
        if self._host is None or self._forward is None or self._memory != mirror_messages.HOST:
            return
        slots, number = self.local.memory.slots, self.local.step
        told = self._forward.follow(number)
        are_edited = self.local.has_taken_edits or any(slot.has_edits(number) for slot in slots)
        if are_edited or (self._told == number - 1 and self._lacks_load(told)):
            leave(self.local.memory, self._context)

    def _lacks_load(self, told: mirror_messages.ApplyStep | None) -> bool:
        """True if step ``told`` began from a checkpoint that other workers have loaded, but this worker has not."""
        return told is not None and told.loads != self._loads

    @property
    def is_whole(self) -> bool | None:
        """True while all workers that average gradients with this worker are alive. None if it averages with none."""
        return None if self._host is None else self._host.is_one

    def leave(self) -> None:
        """Called when the worker has left the all-reduce, and sends only its own gradients from now on."""
        self.stop()
        self._sent_bytes = self.sent_bytes
        leave(self.local.memory, self._context)
        rounds = self.local.step_synchronizer
        assert rounds is not None
        rounds.mirror = None
        self._host = self._forward = None
        if self._memory != mirror_messages.COORDINATOR:
            self._memory, self._told = mirror_messages.OWN, -1
            self._use_codec()
        self._connect_push()

    def fill_mirror(self) -> mirror_messages.ParametersSent | None:
        """Sends the newest parameters to the copy on the worker's host, unless that copy is up to date. Returns the
        version of the copy. Returns None if the host does not average gradients."""
        host, local = self._host, self.local
        if host is None:
            return None
        number, loads = local.step, local.memory.loads[0]
        self._loads, local.has_taken_edits = loads, False
        if self._memory != mirror_messages.HOST:
            # The worker needs the optimizer's state only if the hosts average the next step's gradients. Hosts do this
            # only after a step that has used the gradients of all workers.
            is_known = self._told == number and self._has_state
            comes = self._has_state = not number or is_known or host.were_all_in(number)
            if self._memory != mirror_messages.COORDINATOR:
                self._send_all(with_state=comes)
            self._told = number
            return mirror_messages.ParametersSent(number, loads, comes)
        # The host's lowest rank creates the shared copy when it wraps its optimizer; other workers open it later.
        comes = (self._told >= 0 or self._is_lead) and host.claim(number, loads)
        if comes:
            self._send_all()
            self._line.flush()
            host.arrived(number, loads)
        self._told = number
        self.took(number)
        return mirror_messages.ParametersSent(number, loads, comes)

    @property
    def sent_bytes(self) -> int:
        return self._sent_bytes + (0 if self._forward is None else self._forward.sent_bytes)

    # --- what the script has set or changed ---

    def set(self, settings: bytes) -> None:
        if settings:
            self.local.load_settings(optimizers.decode(settings))

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Context manager: exposes the parameters that the worker has loaded, to be sent on to the other workers."""
        parameters, replica = self.local.parameters, self.local.replica
        given = [self._inbox.take(f"value/{place}", one.dtype, one.shape) for place, one in enumerate(parameters)]
        # starts the tracking anew: the load may have changed any embedding row
        self._changed = ChangedRows(self.local.memory, self.local.spec)
        if replica.has_aliases:
            replica.received = given
        else:
            with torch.no_grad():
                for parameter, value in zip(parameters, given, strict=True):
                    parameter.copy_(value)
        try:
            yield
        finally:
            replica.received = None

    def take_edits(self, mask: bytes, *, at_end: bool = False) -> None:
        """Applies the script's own changes of parameters, such as ``clamp_``.

        ``mask``: 1 for each changed parameter. ``at_end``: the changes came at the end of an epoch, not with a step.
        """
        if not mask:
            return
        entries = self._table.entries
        if len(mask) != len(entries) or any(marked and entry.row for marked, entry in zip(mask, entries, strict=True)):
            raise ConfigError(f"received changes for {len(mask)} parameters; there are {len(entries)}")
        nothing = torch.empty(0)
        values = [
            self._inbox.take(f"value/{place}", DTYPES[entry.dtype], entry.shape) if marked else nothing
            for place, (entry, marked) in enumerate(zip(entries, mask, strict=True))
        ]
        with self._context.lock:
            loads = self.local.memory.loads[0]
        # drops the changes: another worker has loaded a checkpoint that this worker does not have yet
        if loads != self._loads:
            return
        self.local.take_edits(mask, values, at_end=at_end)

    def take_state(self, told: Any) -> None:
        set_state(self.local.optimizer, self._inbox.take_states("state", told, self.local.parameters))

    @property
    def numbers(self) -> list[dict[str, float]]:
        """The scalars that the last step has computed for the script's ``param_groups``, such as Prodigy's ``d``."""
        local = self.local
        places = (
            unsharded_step.kept_with(local.spec.state)
            if local.spec.together and local.step_synchronizer is not None
            else ()
        )
        states = [local.memory.state.view(place) for place in places]
        return [{name: value for name, value in one.items() if isinstance(value, int | float)} for one in states]

    # --- sending parameters to the worker ---

    def is_due(self, call: Call, *, has_waited: bool) -> bool:
        """True if the answer to this call must include new parameters.

        ``has_waited``: the worker has waited for the other workers at the end of its epoch.
        """
        is_newer = self.local.synchronizer.version != self._told or self.is_coded or self.local.has_taken_edits
        is_for_this = getattr(call, "dist_optimizer", None) == self.index
        if call.is_to(Calls.step_optimizer):
            return is_for_this and (self._forward is None or is_newer)
        if call.is_to(Calls.load_checkpoint, Calls.leave):
            return is_for_this
        if call.is_to(Calls.wrap_optimizer):
            return self._told < 0
        if call.is_to(Calls.flush) and not getattr(call, "settings", None):
            return False  # this call only delivers queued reports, and the script may be between forward and backward
        if not self._is_sync and (
            call.is_to(Calls.flush) or (call.is_to(Calls.wait_for_more_batches, Calls.end_loop) and has_waited)
        ):
            return True  # without synchronous steps, the step number does not tell whether parameters differ
        if self.local.spec.parts and call.is_to(Calls.barrier):
            return True  # other workers may have changed rows of embedding tables
        return is_newer and call.is_to(*_SHOW_VALUES)

    def follow(self) -> mirror_messages.ApplyStep | None:
        """Returns the last step, for the worker to apply to its host's copy of the parameters. Returns None if the host
        has no copy, or if the copy lacks an earlier step."""
        if self._forward is None or self._told != self.local.step - 1:
            return None
        told = self._forward.follow(self.local.step)
        if told is None or self._lacks_load(told):
            return None
        self._told = self.local.step
        return told

    def _send_step(self, told: mirror_messages.ApplyStep) -> None:
        """Tells the worker to apply a step to its copy of the parameters, while the coordinator applies it too."""
        if self._told == told.number - 1 and not self._lacks_load(told):
            self._told = told.number
            position = None if self.positions is None else self.positions.after(told.number)
            with suppress(LinkEnded):  # ignored here: sending the next answer raises the same error
                self._link.send(mirror_messages.CommitStep(self.index, told, position))

    def has_sent(self, size_bytes: int) -> None:
        self._sent_bytes += size_bytes

    def took(self, number: int) -> None:
        """Called by the link's thread when the worker has applied step ``number`` to its copy of the parameters."""
        if self._forward is not None:
            self._forward.took(number)

    def send_newest(self, call: Call) -> list[int]:
        """Sends the worker the newest parameters, but only changed rows of embedding tables. Returns the indices of the
        tables with changed rows."""
        self._loads, self.local.has_taken_edits = self.local.memory.loads[0], False
        vectors = self.local.newest()
        has_some, is_step = self._told >= 0, call.is_to(Calls.step_optimizer, Calls.flush)
        self._told = self.local.synchronizer.version
        if self._memory == mirror_messages.COORDINATOR:
            return []  # nothing to send: the worker maps the same memory
        if self._forward is not None:
            self._send_all()
            self._forward.took(self.local.step)
            return []
        coded, self.is_coded = self._coded, self._coded is not None and has_some and is_step
        are_sent: Collection[str] = ()
        if coded is not None and self.is_coded:
            are_sent = coded.vectors
            for what, data in coded.differences(vectors):
                self._send(what, data)
        elif coded is not None:
            coded.has(vectors)
        spans: Sequence[tuple[str, int, int]] = [(vector, 0, size) for vector, size in self._table.dense_sizes.items()]
        tables: dict[int, list[tuple[int, int]]] = {p: [] for p, entry in enumerate(self._table.entries) if entry.row}
        if self._range is not None:  # send only these parameters: servers on other hosts send the rest
            spans, tables = self._range.spans, {place: [] for place, _, _ in self._range.tables}
            for place, first, end in self._range.tables:
                tables[place].append((first, end))
        for vector, start, stop in spans:
            if vector not in are_sent:
                self._sent_bytes += send_span(self._link, self.index, vectors, vector, start, stop)
        return [place for place, some in tables.items() if self._send_rows(place, vectors, some)]

    def what_servers_have(self, call: Call) -> remote_messages.Await:
        """Returns which new parameters the worker must wait for. After a step, servers on other hosts send new
        parameters to each worker whose gradient was used."""
        local = self.local
        if local.spec.parts:
            again = self.is_coded and not call.is_to(Calls.step_optimizer, Calls.flush)
            return remote_messages.Await(local.synchronizer.taken, True, local.memory.loads[0], again)
        number = local.step
        comes = 0 <= self._told < number and self._slot.pushed_in(number)
        return remote_messages.Await(number, comes, local.memory.loads[0])

    def _send_all(self, *, with_state: bool = True) -> None:
        vectors = self.local.newest()
        for vector in self._table.sizes:
            self._send(f"parameters/{self.index}/{vector}", vectors[vector])
        if with_state:
            self._send(f"state/{self.index}", self.local.memory.state_bytes())

    def _send_rows(self, place: int, vectors: dict[str, torch.Tensor], some: Sequence[tuple[int, int]] = ()) -> bool:
        """Sends the changed rows of an embedding table. ``some``: row ranges to search; empty for the whole table.
        Returns False if no row has changed."""
        entry = self._table.entries[place]
        numbers, values = self._changed.take_changes(place, self._table.view(entry, vectors[entry.vector]), some)
        self._send(f"numbers/{self.index}/{place}", numbers)
        self._send(f"rows/{self.index}/{place}", values)
        return len(numbers) > 0

    def show_state(self) -> Any:
        """Sends the tensors of the optimizer's state. Returns the state without its tensors."""
        with self._context.lock:
            self.local.pushing.fetch_values(parameters=False, state=True)
        state = {str(place): values for place, (_, values) in enumerate(self.local.shared_state()) if values}
        return send_document(self._link, "shown", state)

    def _send(self, what: str, tensor: torch.Tensor) -> None:
        self._sent_bytes += send(self._link, what, tensor)


def check_server_group(asked: SharedOptimizer, rank: int, workers: int) -> None:
    for some in (asked.members, asked.server_group):
        if some and not (rank in some and set(some) <= set(range(workers))):
            raise ConfigError(f"worker {rank} cannot average gradients with workers {list(some)} of {workers}")


def fetch_initial_values(
    line: ProxyConnection, values: Sequence[torch.Tensor], optimizer: optim.Optimizer | None = None
) -> None:
    """Requests the worker's initial values, and copies them into the tensors ``values`` and ``optimizer``'s state."""
    told = line.ask_worker(remote_messages.GetInitialParameters()).kept
    for place, value in enumerate(values):
        line.inbox.take_into(f"value/{place}", value)
    if optimizer is not None:
        set_state(optimizer, line.inbox.take_states("state", told, parameters_of(optimizer)))
