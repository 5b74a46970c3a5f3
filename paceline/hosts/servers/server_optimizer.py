"""Updates a remote server's shard of one optimizer's parameters, and sends the new values to workers.

``remote_server.py`` handles the messages.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from paceline.config import CODECS
from paceline.core.exchange.shard_updater import LogApplier, ShardUpdater
from paceline.core.exchange.shards import Shards, counting
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory, size_bytes
from paceline.core.params import optimizers, sparse_gradients
from paceline.core.params.average import Vectors
from paceline.errors import ConfigError, HostError
from paceline.hosts.allreduce.compressed_push_pull import CoordinatorCompressor
from paceline.hosts.allreduce.gradient_buckets import buckets
from paceline.hosts.allreduce.mirror import note
from paceline.hosts.allreduce.multi_host_push import by_host
from paceline.hosts.codecs.codec_registry import make
from paceline.hosts.servers.server_sharding import parts, send_rows, send_span
from paceline.network.link import Link
from paceline.network.tensor_inbox import TensorInbox, send
from paceline.protocol.hosts import server_ranges
from paceline.protocol.update_log import STEP, Entry


class ServerOptimizer:
    """Stores and updates this server's shard of the parameters of optimizer ``index``."""

    def __init__(self, index: int, spec: OptimizerSpec, server: int, codec: str) -> None:
        if codec not in CODECS:
            raise ConfigError(f"exchange {index} has unknown codec {codec!r}; it must be one of {', '.join(CODECS)}")
        self._codec = make(codec)
        # (worker, part) -> decodes its gradients of this part.
        self._coded: dict[tuple[int, int], CoordinatorCompressor] = {}
        if server >= spec.servers:
            raise ConfigError(f"exchange {index} has {spec.servers} servers, and this is server {server}")
        if not spec.stamps:
            raise ConfigError(f"exchange {index} does not record which rows have changed")
        self.index, self.spec, self._server = index, spec, server
        self._class, self._groups = optimizers.find_class(spec.optimizer), len(optimizers.decode(spec.settings))
        try:
            self.memory = OptimizerMemory.private(spec)
        except OSError as error:
            raise HostError(f"server {server} has no {size_bytes(spec) >> 20} MB of memory left: {error}") from None
        self.parts = parts(spec, server)
        self._sizes = server_ranges.ExchangeSizes(
            spec.workers, len(spec.table.entries), spec.parts, spec.settings_bytes
        )
        self._done = dict.fromkeys(self.parts, 0)  # part of the parameters -> the last step applied to it
        self.loads = -1  # how many checkpoints the run had loaded when these parameters were sent; -1: none sent yet
        self._sent: dict[tuple[int, int], int] = {}  # (worker, part) -> the last step whose parameters were sent
        self._reset_stepper()

    def _reset_stepper(self) -> None:
        shards = Shards(self.spec, self.memory, self._class, {})
        self._stepper = ShardUpdater(shards, self.memory, saves=False, sources=by_host)
        self._applier = LogApplier(self.spec, shards, self.memory)

    def expect(self, inbox: TensorInbox, worker: int) -> None:
        """Makes ``inbox`` write the gradients of this worker to the worker's buffer."""
        slot, index, table = self.memory.slots[worker], self.index, self.spec.table
        for vector in table.dense_sizes:
            inbox.expect(f"gradient/{index}/{vector}", slot.gradient[vector])
        for param, area in slot.rows.items():
            entry = table.entries[param]
            inbox.expect(f"count/{index}/{param}", area[:1])
            inbox.register_buffer(f"numbers/{index}/{param}", area[1:])
            inbox.register_buffer(f"values/{index}/{param}", slot.gradient[entry.vector][entry.offset :][: entry.size])
        if self._codec is not None:
            for part, one in self.parts.items():
                self._coded[worker, part] = CoordinatorCompressor(
                    self._codec, one.cut(buckets(table)), f"{index}/{part}", inbox
                )

    def fill(self, loads: int) -> None:
        self.loads = loads
        self._reset_stepper()
        self._sent.clear()
        for coded in self._coded.values():
            coded.knows = False

    def forget(self, worker: int) -> None:
        """Forgets which embedding rows a worker has received, since its restarted process needs all rows."""
        self._sent = {key: number for key, number in self._sent.items() if key[0] != worker}

    def apply_round(self, told: server_ranges.SyncStep) -> None:
        self._check(server_ranges.mistaken_step(told, self._sizes, self._done), told.follow.settings)
        note(self.memory, told.follow)
        sources = told.follow.sources
        shares = counting([weight for _, weight, _, _ in sources])
        counted = [source[0] for source, share in zip(sources, shares, strict=True) if share is not None]
        if not all(mask for worker, _, _, mask in sources if worker in counted):
            raise HostError(f"the coordinator did not say which gradients workers {counted} have")
        self._check_rows(counted)
        self._decode(counted, server_ranges.SHARE)
        self._done[server_ranges.SHARE] = told.follow.number
        self._stepper.update_share(
            told.follow.number, tuple(source[0] for source in sources), self._server, self.spec.servers
        )

    def apply(self, told: server_ranges.Apply) -> None:
        """Applies an asynchronous step. Raises HostError or ConfigError if the request is invalid."""
        self._check(server_ranges.mistaken_apply(told, self._sizes, self._done), told.settings)
        memory = self.memory
        for worker, pushed, weight, mask in told.members:
            memory.pushed[worker] = pushed
            memory.slots[worker].write_weight(pushed, weight)
            memory.slots[worker].mask[:] = mask
        members = tuple(member[0] for member in told.members)
        if told.settings:
            memory.slots[members[0]].write_settings(told.settings)
        self._check_rows(members)
        self._decode(members, told.part)
        self._done[told.part] = told.number
        kind, workers = STEP if members else 0, tuple(told.workers)
        self._applier.apply(told.part, Entry(told.number, kind, workers[0], 0, told.staleness, members or workers))

    def _decode(self, workers: Sequence[int], part: int) -> None:
        for worker in workers:
            if (worker, part) in self._coded:
                self._coded[worker, part].take_gradients(self.memory.slots[worker].gradient)

    def _check(self, mistake: str | None, settings: bytes) -> None:
        if mistake is None and self.loads < 0:
            mistake = f"it has not sent the values of exchange {self.index}"
        if mistake is not None:
            raise HostError(f"the coordinator sent server {self._server} an invalid step: {mistake}")
        if settings and (groups := len(optimizers.decode(settings))) != self._groups:
            raise ConfigError(f"received settings of {groups} parameter groups; the optimizer has {self._groups}")

    def _check_rows(self, workers: Sequence[int]) -> None:
        """Raises HostError if a sparse gradient has invalid row indices: torch would write out of bounds."""
        for worker in workers:
            slot = self.memory.slots[worker]
            for param, area in slot.rows.items():
                count = abs(int(area[0]))
                if not slot.mask[param] or not count:
                    continue
                size, numbers = self.spec.table.entries[param].rows, area[1 : count + 1]
                if count > size or sparse_gradients.stray(numbers, size, unique=int(area[0]) > 0) is not None:
                    raise HostError(f"worker {worker} sent rows beyond the {size} rows of table {param}")
                if int(area[0]) > 0 and bool((numbers[1:] <= numbers[:-1]).any()):
                    raise HostError(f"worker {worker} sent rows of table {param} in the wrong order")

    def send(self, link: Link, worker: int, part: int, number: int, vectors: Vectors) -> None:
        """Sends a worker the new values of parameter range ``part``, or of all ranges, then a completion message."""
        parts = self.parts if part == server_ranges.WHOLE else {part: self.parts[part]}
        changed: dict[int, list[torch.Tensor]] = {}
        ends = {own: self._coded[worker, own] for own in parts if (worker, own) in self._coded}
        is_coded = part != server_ranges.WHOLE and bool(ends) and all(end.knows for end in ends.values())
        for own, one in parts.items():
            for what, data in ends[own].differences(vectors) if is_coded else ():
                send(link, what, data)
            for vector, start, stop in one.spans:
                if not is_coded or vector not in ends[own].vectors:
                    send_span(link, self.index, vectors, vector, start, stop)
            if own in ends and not is_coded:
                ends[own].has(vectors)
            told = self._sent.get((worker, own), -1)
            for param, first, end in one.tables:
                newer = np.flatnonzero(self.memory.stamps[param][first:end].numpy() > told)
                changed.setdefault(param, []).append(torch.from_numpy(newer + first))
            self._sent[worker, own] = self._done[own]
        with_rows = []
        for param, some in changed.items():
            entry, numbers = self.spec.table.entries[param], torch.cat(some)
            if len(numbers):
                table = self.spec.table.view(entry, self.memory.params[entry.vector])
                send_rows(link, self.index, part, param, numbers, table)
                with_rows.append(param)
        link.send(server_ranges.Newest(self.index, part, number, with_rows, is_coded))
