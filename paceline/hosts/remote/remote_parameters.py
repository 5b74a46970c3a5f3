"""Receives a remote worker's new parameters. ``remote_gradients.py`` sends the gradients.

new parameters <-- remote_parameters.py <-- link <-- remote_parameters_proxy.py
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.core.exchange.clip_coef import ClippingFactor
from paceline.core.exchange.local_sgd import make_inner
from paceline.core.exchange.replica import Replica
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import checksum
from paceline.core.params.sparse_gradients import check_numbers
from paceline.errors import ConfigError, HostError
from paceline.hosts.allreduce.bucket_publisher import Ready
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.gradient_buckets import Bucket, buckets
from paceline.hosts.allreduce.mirror import HostMirror, Mirror
from paceline.hosts.allreduce.send_buffer import SharedReduce
from paceline.hosts.codecs import codec_registry
from paceline.hosts.links.describe_optimizer import check_rebuildable
from paceline.hosts.remote.remote_gradients import RemoteGradients, RpcEndpoint
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.system.map_via_proc import borrow


class RemoteOptimizer(RemoteGradients):
    """Sends the gradients of one optimizer, and receives new parameters. ``memory`` stores both. This memory is
    private, or the coordinator's shared memory, or a copy of the parameters that this host updates itself."""

    def __init__(
        self,
        runtime: RpcEndpoint,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        with_rows: set[int],
        index: int,
    ) -> None:
        check_rebuildable(optimizer)
        super().__init__(runtime, optimizer, names, with_rows, index)
        self._is_from_afar, self._codec = runtime.is_from_afar, codec_registry.make(runtime.job.codec)
        self.mirror: Mirror | None = None
        self.loads = 0  # how often the script has loaded parameters since they were last sent to all workers
        # Checksums of the parameters from before the script loaded new ones. None if no load is waiting to be shared.
        self._before_loads: list[int] | None = None
        self.is_adopted = False  # True once the script's parameters have the values that all workers share
        self._settings = optimizers.Settings(optimizer)

    def allocate(self, kind: str) -> None:
        """Allocates private memory for the parameters, if this worker keeps a copy of its own.

        ``kind``: where the parameters are stored, a constant of ``protocol/hosts/mirror_messages.py``.
        """
        self.shares_memory = kind == mirror_messages.COORDINATOR
        if kind == mirror_messages.MIRROR:
            self.use_mirror(Mirror(self.spec, self.index, self._rank, OptimizerMemory.private(self.spec)))
        elif kind == mirror_messages.OWN:
            self.mirror = self.host = None
            own = msgspec.structs.replace(self.spec, workers=1, servers=0, parts=0, state=(), batches=0)
            memory = OptimizerMemory.private(own)
            for vector in self.spec.table.dense_sizes:
                self._line.inbox.expect(f"parameters/{self.index}/{vector}", memory.params[vector])
            self._use(memory, own, 0)
            if self._codec is not None:
                some: Sequence[Bucket] = buckets(self.spec.table)
                if self.spread is not None:
                    some = self.spread.beside.cut(some)
                line = self._line
                self._coded = WorkerCompressor(self._codec, some, f"{self.index}", line.inbox, line.link.flush)
            if self.spread is not None:
                self.spread.expect(memory, self._codec)

    def attach(self, place: tuple[int, int]) -> None:
        """Maps the coordinator's memory, which is on this host. ``place``: the ID of a process, and its file descriptor
        of the memory."""
        self._use(OptimizerMemory(borrow(*place), self.spec), self.spec, self._rank)

    def use_mirror(self, mirror: Mirror) -> None:
        self.mirror, self.host = mirror, mirror if isinstance(mirror, HostMirror) else None
        mirror.expect(self._line.inbox)
        self._use(mirror.memory, self.spec, self._rank)

    def _use(self, memory: OptimizerMemory, spec: OptimizerSpec, rank: int) -> None:
        """From now on, reads parameters from this memory, and writes gradients to the buffer of ``rank`` in it."""
        self._memory, self.ready = memory, Ready(memory, rank, len(self.all_buckets))
        if self.make_allreduce is None:  # without an all-reduce, this worker needs no private gradient buffer
            self.apart = None
        self.replica = Replica(
            self.optimizer,
            self.parameters,
            spec,
            memory,
            rank,
            views=False,
            apart=self.apart,
            # with ``--batches-per-step``, all hosts must store a batch's gradient in the same format
            travels=self._is_from_afar and not self.spec.batches,
            before_rewriting=self.flush,
        )
        self.clipping = ClippingFactor(self.replica.has_written)
        self.inner = make_inner(self.replica, self._pace)
        if self.make_allreduce is not None:
            self.allreduce = self.make_allreduce()
        elif self.has_readers and self._is_from_afar:
            self.allreduce = SharedReduce(self.ready)
        if self._round is not None:  # a step has begun before this memory was mapped
            self.begin_average(*self._round)
        if self.early is not None:
            self.early.use(self.replica)

    def follow(self, told: mirror_messages.ApplyStep) -> None:
        """Applies the coordinator's step to this host's parameters, too. Raises HostError if the message is invalid."""
        mistake = mirror_messages.mistaken(told, self.spec.workers, len(self.parameters), self.spec.settings_bytes)
        if self.mirror is None or mistake is not None:
            raise HostError(f"the coordinator sent this worker an invalid step: {mistake or 'it has no mirror'}")
        self.mirror.follow(told, self.optimizer)
        self.replica.pull()

    def adopt(self, show_state: Callable[[], None]) -> None:
        """Copies the shared parameters into the script's model. ``show_state`` is called before the script reads
        ``optimizer.state_dict()``."""
        self.replica.adopt()
        self.is_adopted = True
        self._share_state(show_state)

    def retire(self) -> None:
        if self.early is not None:
            self.early.remove_hooks()
        super().retire()

    def pull(self) -> None:
        if self._memory is not None:
            self.replica.pull()

    def wait_for_device(self) -> None:
        """Waits until queued copies to a GPU have read the received parameters. Only then may new ones overwrite
        them."""
        if self._memory is not None:
            self.replica.wait_for_device()

    def take_newest(self, tables: Sequence[int], *, coded: bool) -> None:
        """Copies the received parameters into the script's model. ``tables``: indices of embedding tables, of which
        only changed rows were sent. ``coded``: all other parameters were sent as compressed differences."""
        inbox = self._line.inbox
        if self._memory is None:
            return  # ``attach`` will map the coordinator's memory, which has the new parameters
        with torch.no_grad():
            if coded:
                if self._coded is None:
                    raise HostError("the coordinator sent compressed parameters, but this run has no codec")
                self._coded.add_differences(self._memory.params)
            for place in tables:
                if place not in self.replica.slot.rows:
                    raise ConfigError(f"the coordinator sent rows of parameter {place}, which is not sparse")
                entry = self.spec.table.entries[place]
                numbers = inbox.take(f"numbers/{self.index}/{place}", torch.int64)
                shared = self.replica.shared[place]
                values = inbox.take(f"rows/{self.index}/{place}", shared.dtype, (len(numbers), entry.row))
                check_numbers(numbers, len(shared), f"the update of {entry.name}")
                shared[numbers] = values
        # keeps parameters that the script has just loaded, such as averaged weights for an evaluation
        if self._before_loads is None:
            self.replica.pull()

    def take_from_servers(self, told: remote_messages.Await) -> None:
        if self.spread is None:
            raise HostError(f"exchange {self.index} must get parameters from remote servers, but there are none")
        with self._line.kept():
            self.spread.take_newest(told, lambda param: self.replica.shared[param])

    # --- values for a checkpoint of this host's copy of the parameters ---

    def shared_values(self) -> Iterator[tuple[str, torch.Tensor]]:
        return zip((entry.name for entry in self.spec.table.entries), self.replica.shared, strict=True)

    def shared_state(self) -> Iterator[tuple[str, dict[str, Any]]]:
        return ((entry.name, self.memory.state.view(place)) for place, entry in enumerate(self.spec.table.entries))

    # --- parameters that the script loads ---

    def begin_load(self) -> None:
        """Records checksums of the parameters before the script loads new ones, to find out later if they changed."""
        if self._before_loads is None:
            self._before_loads = [checksum(parameter) for parameter in self.parameters]

    def end_load(self, *, joined: bool) -> bool:
        """True if the script has loaded parameters that all workers need; False if it has restored the old ones."""
        before, self._before_loads = self._before_loads, None
        # Unchanged checksums do not rule out a load in two cases. Another worker of this host may have loaded the same
        # values into the shared parameters. Or this worker has not joined yet, and got these values from the run.
        is_unclear = self.host is not None or not joined
        return before is not None and (is_unclear or before != [checksum(parameter) for parameter in self.parameters])

    # --- hyper-parameters ---

    def load_settings(self, groups: Sequence[optimizers.Group]) -> None:
        super().load_settings(groups)
        # The proxy has loaded these values too, but not the user's edits of them: the next step sends all again.
        self._settings = optimizers.Settings(self.optimizer)

    def changed_settings(self) -> bytes:
        """Returns the optimizer's encoded hyper-parameters; empty if they have not changed since the last call."""
        changed = self._settings.changed() if self.shares_state else None
        return b"" if changed is None else optimizers.encode(changed)
