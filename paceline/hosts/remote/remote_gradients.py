"""Sends a remote worker's gradients to its proxy, to servers, or to an all-reduce between hosts.

gradients --> remote_gradients.py --> link --> remote_gradients_proxy.py
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

import msgspec
import torch
from torch import optim

from paceline.config import Job
from paceline.core.exchange.clip_coef import ClippingFactor
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.exchange.replica import PrivateGradient
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.sparse_gradients import SharedSparseGradient, count_values
from paceline.hosts.allreduce.allreduce_interface import AllReduce
from paceline.hosts.allreduce.bucket_publisher import Ready
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.gradient_buckets import Bucket, EarlyBuckets, buckets
from paceline.hosts.allreduce.mirror import HostMirror
from paceline.hosts.allreduce.placement import has_tables
from paceline.hosts.allreduce.sparse_allgather import lay_rows, written_of
from paceline.hosts.links.worker_link import ProxyChannel
from paceline.hosts.servers.server_links import ShardedPushPull
from paceline.network.link import LinkEnded
from paceline.network.tensor_inbox import CoalescingSender, send_range
from paceline.protocol.hosts.rpc_methods import Notes, Pushed

Outgoing: TypeAlias = tuple[str, torch.Tensor, int, int]  # (name, tensor, start, stop): sends values ``[start, stop)``


class RpcEndpoint(Protocol):
    """The part of ``RpcClient`` that a remote worker's optimizers use."""

    job: Job
    rank: int
    line: ProxyChannel
    letters: CoalescingSender
    is_from_afar: bool


class RemoteGradients(DistOptimizerBase):
    """Sends the gradients of one optimizer. The subclass ``RemoteOptimizer`` allocates the gradient buffer."""

    clipping: ClippingFactor
    ready: Ready

    def __init__(
        self,
        runtime: RpcEndpoint,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        with_rows: set[int],
        index: int,
    ) -> None:
        job = runtime.job
        super().__init__(optimizer, names, with_rows, job, job.pace)
        self.index, self._rank, self._pace = index, runtime.rank, job.pace
        self._line, self._letters = runtime.line, runtime.letters
        self._coded: WorkerCompressor | None = None  # compresses gradients for the coordinator; None: no compression
        self.early: EarlyBuckets | None = None  # sends gradients during backward; None: only ``step()`` sends them
        self.shares_memory = False  # True if this process maps the coordinator's memory
        self.host: HostMirror | None = None  # this host's copy of the parameters, if its workers share one
        self.is_in_server_group = False  # True if this optimizer's gradients are averaged between hosts
        self.allreduce: AllReduce | None = None  # averages gradients with other workers; None: no all-reduce
        # factory for the all-reduce; set only in a host's lowest rank
        self.make_allreduce: Callable[[], AllReduce] | None = None
        # last arguments of ``begin_average``: step number, whether to average
        self._round: tuple[int, bool] | None = None
        # Private buffer for this worker's own gradients. Used if only averages may go to the coordinator's memory.
        self.apart: PrivateGradient | None = None
        self.spread: ShardedPushPull | None = None  # sends gradients to servers on other hosts; None if there are none
        self.is_finite = True  # False if the last gradient had NaN or infinity
        self._is_measured = False  # True if the script has requested the gradient norm for the next step
        self._memory: OptimizerMemory | None = None
        sizes = self.spec.table.dense_sizes
        self.whole: Sequence[Bucket] = [Bucket(vector, 0, size, ()) for vector, size in sizes.items()]
        self.buckets: Sequence[Bucket] = self.whole
        self.all_buckets: Sequence[Bucket] = buckets(self.spec.table)  # buckets of gradients to send during backward

    @property
    def has_readers(self) -> bool:
        """True if other processes read this worker's gradients from shared memory."""
        return self.shares_memory or self.host is not None

    @property
    def memory(self) -> OptimizerMemory:
        assert self._memory is not None
        return self._memory

    def begin_average(self, number: int, is_on: bool) -> None:
        self._round = number, is_on
        if self.allreduce is not None:
            self.allreduce.begin_average(number, is_on=is_on)

    @property
    def is_reduced(self) -> bool:
        return self.is_in_server_group and (self.allreduce is None or self.allreduce.is_on)

    def stop_allreduce(self) -> None:
        self.is_in_server_group, self.make_allreduce = False, None
        if self.allreduce is not None:
            self.allreduce.stop()
            self.allreduce = None

    def send_early(self, is_muted: Callable[[], bool]) -> None:
        """From now on, sends each bucket of gradients during backward, unless ``is_muted()``."""
        self.buckets = self.all_buckets
        self.early = EarlyBuckets(self.replica, self.buckets, self._tell_early)
        self.early.is_muted = is_muted

    def _tell_early(self, place: int) -> None:
        if self.allreduce is not None and self.allreduce.is_on:
            self.allreduce.reduce([place])
        elif not self.has_readers:
            with suppress(LinkEnded):  # the next optimizer step raises the error
                self._send(self._dense([self.buckets[place]]))

    def push(self, *, void: bool) -> Pushed:
        """Sends the gradients for an optimizer step, unless they were sent when the script requested their norm.
        Returns a description of the gradients for the proxy. ``void``: the step must not use them."""
        if void:
            if self.is_reduced and self.allreduce is not None:
                self.allreduce.off()
            return Pushed()
        factor = self.clipping.find()
        if factor is not None:
            return Pushed(bytes(self.replica.slot.mask), {}, self._may_offer, factor, self.is_finite)
        mask, rows, offers = self._give()
        return Pushed(mask, rows, offers, finite=self.is_finite)

    def measure(self) -> Pushed:
        """Sends the gradients when the script requests their norm, and returns their description for the proxy."""
        mask, rows, offers = self._give()
        if self.spread is not None and offers:
            with self._line.kept():
                self._send(self._uncompressed())  # the coordinator needs all gradients to compute the norm
            rows = self._rows()
        self._is_measured = True
        self.clipping.measured(usable=self.early is not None and self.is_finite and self.spread is None)
        return Pushed(mask, rows, offers)

    def _give(self) -> tuple[bytes, dict[int, int], bool]:
        """Sends the gradients that were not sent during backward, or starts their all-reduce.

        Returns a mask of the parameters with gradients, the row count of each sparse gradient, and whether the
        gradients go to an all-reduce or to servers rather than to the proxy.
        """
        if self.early is not None:
            places: Sequence[int] = self.early.gather()
            self.is_finite = self.early.was_finite
        else:
            self.is_finite, places = self.replica.write_gradients(), range(len(self.buckets))
        rest, slot, allreduce = [self.buckets[place] for place in places], self.replica.slot, self.allreduce
        if self.spread is not None and self.is_finite:
            with self._line.kept():
                self._send(self._dense(rest))
                counts = self.spread.put_rows(self._line.link, slot)
                self.spread.flush()  # all gradients must arrive before the next call, which starts the step
            return bytes(slot.mask), counts, True
        offers = self._may_offer and self.is_finite
        if self.is_reduced and self._is_measured and (rest or has_tables(self.spec)):
            offers = False  # the gradient was already all-reduced to compute its norm
        # Proxies send the gradients to other hosts.
        is_read_by_proxies = self.shares_memory and not self.is_in_server_group
        if allreduce is not None and (offers or is_read_by_proxies):
            allreduce.reduce(places, is_all=True)
        elif self.has_readers or (allreduce is not None and allreduce.is_on):
            self.send_own()
        else:
            with self._line.kept():
                for outgoing in self._gradients(rest) if self.spread is None else self._uncompressed():
                    self._letters.add(*outgoing)
        return bytes(slot.mask), self._rows(), offers

    @property
    def _may_offer(self) -> bool:
        return self.host is not None or self.is_reduced

    def send_own(self) -> None:
        """Sends this worker's own gradient to the coordinator, and skips the all-reduce in this step."""
        if self.allreduce is not None:
            self.allreduce.off()
        if not self.shares_memory:
            self._put(self.whole)
        elif self.apart is not None:  # overwrites the averages in shared memory with this worker's own gradient
            slot, table = self.replica.slot, self.spec.table
            for vector in table.dense_sizes:
                slot.gradient[vector].copy_(self.apart.gradient[vector])
            for param in self.apart.rows:
                lay_rows(self.own_rows(param).rows, slot, param, table.entries[param])

    def bring_local(self, notes: list[Any]) -> None:
        """Sends the result of the optimizer steps that this worker has taken without synchronizing.

        ``notes``: the queued reports of these steps. Flags the report of the last step that was not skipped, so that
        the proxy uses the result.
        """
        for place in range(len(notes) - 1, -1, -1):
            note = notes[place]
            if (
                note.is_to(Notes.local_step)
                and note.dist_optimizer == self.index
                and not note.void
                and note.bad is None
            ):
                self._write_local()
                self._put(self.whole)
                self.prepare_next_gradient()
                notes[place] = msgspec.structs.replace(note, brings=True, mask=bytes(self.replica.slot.mask))
                return

    def flush(self) -> None:
        """Blocks until all sent gradients have arrived. Only then may they be overwritten, since a link may repeat lost
        data."""
        if self.allreduce is not None:
            self.allreduce.flush()
        with self._line.kept():
            if self.spread is not None:
                self.spread.flush()
            if not self.has_readers:
                self._line.link.flush()

    def _put(self, some: Sequence[Bucket]) -> None:
        with self._line.kept():
            self._send(self._gradients(some))

    def _send(self, some: Iterable[Outgoing]) -> None:
        for outgoing in some:
            send_range(self._line.link, *outgoing)

    def _gradients(self, some: Sequence[Bucket]) -> Iterable[Outgoing]:
        """Yields what to send: the dense gradients in these buckets, and the rows of all sparse gradients."""
        yield from self._dense(some)
        slot = self.replica.slot
        for place, signed in self._rows().items():
            entry, numbers = self.spec.table.entries[place], slot.rows[place][1 : abs(signed) + 1]
            values = self.spec.table.view(entry, slot.gradient[entry.vector]).view(-1)
            size = count_values(numbers) * entry.row
            yield f"numbers/{self.index}/{place}", numbers, 0, len(numbers)
            yield f"values/{self.index}/{place}", values[:size], 0, size

    def _dense(self, some: Sequence[Bucket]) -> Iterable[Outgoing]:
        """Sends buckets of gradients to servers on other hosts, and yields the gradients for the coordinator.
        Compresses gradients if the run has a codec."""
        vectors, coded = self.replica.slot.gradient, self._coded
        if self.spread is not None:
            self.spread.put(some, vectors)
            some = self.spread.beside.cut(some)
        for what, data in () if coded is None else coded.gradients(some, vectors):
            yield what, data, 0, len(data)
        for one in some:
            if coded is None or one.vector not in coded.vectors:
                yield f"gradient/{self.index}/{one.vector}", vectors[one.vector], one.start, one.stop

    def _uncompressed(self) -> Iterable[Outgoing]:
        for vector, size in self.spec.table.dense_sizes.items():
            yield f"gradient/{self.index}/{vector}", self.replica.slot.gradient[vector], 0, size
        yield from self._gradients(())

    def _rows(self) -> dict[int, int]:
        """Maps each embedding table's index to the row count of its gradient, negative if a row occurs twice."""
        slot = self.replica.slot
        return {place: int(area[0]) for place, area in slot.rows.items() if slot.mask[place]}

    def own_rows(self, param: int) -> SharedSparseGradient:
        return written_of(self.replica.brought, param, self.spec.table.entries[param])

    def clipped(self, factor: torch.Tensor) -> None:
        self.clipping.clipped(factor)

    def prepare_next_gradient(self, *, void: bool = False) -> None:
        """Prepares for the next gradient. ``void``: the last optimizer step has not used this worker's gradient."""
        counted = self.is_finite and not void
        if self._coded is not None:
            self._coded.end_coded_step(counted=counted)
        if self.spread is not None:
            self.spread.end_coded_step(counted=counted)
        self._is_measured = False
        self.ready.forget_announced()
        self.clipping.forget()
        if self.early is not None:
            self.early.forget_announced()

    def _write_local(self) -> None:
        """Fills the send buffer after unsynchronized steps: with parameters (``--pace local``), else with gradients."""
        assert self.inner is not None
        if not self._pace.averages_parameters:
            self.inner.brought()
            return
        entries, vectors = self.spec.table.entries, self.replica.slot.gradient
        with torch.no_grad():
            for entry, parameter in zip(entries, self.parameters, strict=True):
                self.spec.table.view(entry, vectors[entry.vector]).copy_(parameter)
            for vector in () if self._coded is None else self._coded.vectors:
                vectors[vector].sub_(self.memory.params[vector])  # the parameters' change since the last average

    def first_bad(self) -> int | None:
        """Returns the index of the first parameter whose gradient has NaN or infinity; None if all are finite."""
        if self.replica.has_finite_gradients():
            return None
        gradients = [p.grad for p in self.parameters]
        return next(i for i, g in enumerate(gradients) if g is not None and not torch.isfinite(g.to_dense()).all())
