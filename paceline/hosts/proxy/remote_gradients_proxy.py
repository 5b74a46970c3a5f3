"""Receives a remote worker's gradients in its proxy, on the coordinator's host, and prepares optimizer steps with them.

remote_gradients.py --> link --> remote_gradients_proxy.py --> core/exchange/dist_optimizer.py
"""

from __future__ import annotations

import torch

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.worker_slot import Slot
from paceline.core.params import sparse_gradients
from paceline.core.params.flat_layout import DTYPES, FlatLayout
from paceline.core.process.context import Context
from paceline.errors import ConfigError
from paceline.hosts.allreduce.compressed_push_pull import CoordinatorCompressor
from paceline.hosts.allreduce.gradient_buckets import buckets
from paceline.hosts.allreduce.reducers import is_for_all
from paceline.hosts.codecs import codec_registry
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.hosts.proxy.host_aggregation_proxy import HostPush, ReceivedPush, leave
from paceline.hosts.servers.server_sharding import whole
from paceline.network.tensor_inbox import TensorInbox
from paceline.protocol.hosts import mirror_messages
from paceline.protocol.hosts.rpc_methods import Pushed, SharedOptimizer


class ProxyGradients:
    """Receives a remote worker's gradients for optimizer ``index``.

    ``local``: the proxy's own wrapped optimizer, which applies the steps. The subclass ``ProxyOptimizer`` sends the new
    parameters.
    """

    def __init__(
        self, local: DistOptimizer, index: int, asked: SharedOptimizer, context: Context, line: ProxyConnection
    ) -> None:
        spec, job = local.spec, context.job
        self.local, self.index, self._memory, self._context = local, index, asked.memory, context
        self._line, self._inbox = line, line.inbox
        self._table, self._slot = spec.table, local.memory.slots[context.rank]
        self.is_spread = spec.hosts > 1  # True if several hosts have parameter servers
        # The parameters that servers on the coordinator's host update. None if these servers update all parameters.
        self._range = whole(spec, range(0, spec.servers, spec.hosts)) if self.is_spread else None
        self._is_sync = job.pace.averages_gradients
        in_slot = self._is_sync or self.is_spread
        self._received = ReceivedGradients(self._inbox, index, self._table, self._slot, in_slot=in_slot)
        self._codec = codec_registry.make(job.codec)
        self._coded: CoordinatorCompressor | None = None  # compresses parameters for the worker; None: no compression
        self._use_codec()
        self._sent_bytes = 0
        self._members = asked.members or [context.rank]
        self._host: HostPush | None = None  # lets a host's workers send only their average; None: each sends its own
        if asked.members and local.step_synchronizer is not None:
            self._host = HostPush(
                local.step_synchronizer,
                local.memory,
                context,
                self._members,
                asked.server_group,
                self._fetch_average,
                self._fetch_own,
                is_for_all=is_for_all(spec.table),
            )
        else:
            leave(local.memory, context)

    def _use_codec(self) -> None:
        if self._codec is not None and self._memory == mirror_messages.OWN:
            some = buckets(self._table) if self._range is None else self._range.cut(buckets(self._table))
            self._coded = CoordinatorCompressor(self._codec, some, f"{self.index}", self._inbox)

    @property
    def _push(self) -> ReceivedPush:
        pushing = self.local.pushing
        assert isinstance(pushing, ReceivedPush), "the context of a proxy has its hooks"
        return pushing

    def receive_gradients(self, pushed: Pushed, *, encoded: bool = True) -> None:
        """Prepares a remote worker's gradients for an optimizer step, or to compute their norm. Raises ConfigError.

        Pass ``encoded=False`` if the worker has sent them uncompressed although the run has a codec."""
        self._push.scaled_by = pushed.factor
        if pushed.offers:
            self._offer(pushed.mask, pushed.rows)
            if self._coded is not None and encoded:
                self._coded.take_gradients(self._received.vectors)
        elif self._is_sync and not self.is_spread and pushed.finite:
            self._use_slot(pushed.mask, pushed.rows)
        else:
            self._set_gradients(pushed.mask, pushed.rows)

    def _use_slot(self, mask: bytes, counts: dict[int, int]) -> None:
        """Uses the gradients that arrived in shared memory. The worker has checked them for NaN and infinity."""
        self._begin(mask)
        for place in self._slot.rows if mask and self._memory != mirror_messages.COORDINATOR else ():
            if mask[place]:
                self._received.stored_rows(place, counts)
            else:
                self._received.count_rows(place, 0)  # else the rows of an earlier step would be averaged again
        self._push.mask = mask or None

    def _offer(self, mask: bytes, counts: dict[int, int]) -> None:
        """Prepares a step with gradients that the worker averages on its host, or sends directly to servers."""
        if (self._host is None and not self.is_spread) or len(mask) != len(self.local.parameters):
            raise ConfigError(f"worker {self._line.rank} sent the average gradient of {len(mask)} parameters")
        self._forget()
        for place in self._slot.rows if self._memory != mirror_messages.COORDINATOR else ():
            # Stores only the number of sparse rows. After an all-reduce, the worker sends the rows only on request.
            self._received.count_rows(place, counts.get(place, 0))
        self._push.mask = mask
        if self._host is not None:
            self._host.offers = True

    def _fetch_average(self, number: int, weights: list[float]) -> bool:
        sent_bytes = self._line.ask_worker(mirror_messages.SendAverage(self.index, number, weights)).kept
        if not isinstance(sent_bytes, int | None):
            raise ConfigError(f"worker {self._line.rank} reported {sent_bytes!r} sent bytes")
        self._sent_bytes += sent_bytes or 0
        return sent_bytes is not None

    def _fetch_own(self) -> None:
        self._line.ask_worker(mirror_messages.SendOwn(self.index))

    def _set_gradients(self, mask: bytes, counts: dict[int, int]) -> None:
        """Sets ``grad`` of the parameters in ``mask`` to the received gradients, and ``grad`` of all others to None.
        ``counts``: index of an embedding table -> number of rows in its gradient. Raises ConfigError."""
        self._begin(mask)
        for place, has_gradient in enumerate(mask):
            if has_gradient:
                self.local.parameters[place].grad = self._received.gradient_of(place, counts)

    def _begin(self, mask: bytes) -> None:
        """Clears the last step's gradients. ``mask``: 1 for each parameter with a new gradient. Raises ConfigError."""
        self._forget()
        self._push.mask = None
        if self._host is not None:
            self._host.offers = False
        if mask and len(mask) != len(self.local.parameters):
            raise ConfigError(f"received {len(mask)} gradients for {len(self.local.parameters)} parameters")
        if mask and self._coded is not None and not self.is_spread:
            # With servers on other hosts (``is_spread``), the gradients that arrive here are not compressed.
            self._coded.take_gradients(self._received.vectors)

    def step_locally(self, bad: int | None, mask: bytes, *, brings: bool) -> None:
        """Prepares to record an optimizer step that the worker has taken locally, without synchronizing.

        ``brings``: True if the worker has also sent the result of its local steps. ``bad``: index of a parameter whose
        gradient had NaN or infinity.
        """
        parameters = self.local.parameters
        self._forget()
        if brings and self._context.job.pace.averages_parameters:
            if self._coded is not None:
                newest, vectors = self.local.newest(), self._received.vectors
                self._coded.take_gradients(vectors)
                for vector in self._coded.vectors:
                    vectors[vector].add_(newest[vector])  # the worker has sent its difference from the newest values
            with torch.no_grad():
                for place, parameter in enumerate(parameters):
                    parameter.copy_(self._received.dense(place))
        elif brings:
            self._set_gradients(mask, {})
        if bad is not None:
            if bad >= len(parameters):
                raise ConfigError(f"received the number {bad} of a parameter; there are {len(parameters)}")
            parameters[bad].grad = torch.full_like(parameters[bad], torch.nan)

    def _forget(self) -> None:
        for parameter in self.local.parameters:
            parameter.grad = None


class ReceivedGradients:
    """Receives a remote worker's dense and sparse gradients for optimizer ``index``.

    ``in_slot``: the gradients arrive directly in the worker's buffer in shared memory. The methods' ``counts`` maps the
    index of an embedding table to its gradient's row count, negative if a row occurs twice. Invalid rows raise
    ConfigError.
    """

    def __init__(self, inbox: TensorInbox, index: int, table: FlatLayout, slot: Slot, *, in_slot: bool) -> None:
        self._inbox, self._index, self._table, self._slot, self._in_slot = inbox, index, table, slot, in_slot
        if in_slot:
            self.vectors = {vector: slot.gradient[vector] for vector in table.dense_sizes}
            for place, area in slot.rows.items():
                entry = table.entries[place]
                values = slot.gradient[entry.vector][entry.offset :][: entry.size]
                inbox.register_buffer(f"numbers/{index}/{place}", area[1:])
                inbox.register_buffer(f"values/{index}/{place}", values)
        else:
            self.vectors = {v: torch.zeros(size, dtype=DTYPES[v]) for v, size in table.dense_sizes.items()}
        for vector, tensor in self.vectors.items():
            inbox.expect(f"gradient/{index}/{vector}", tensor)

    def dense(self, place: int) -> torch.Tensor:
        entry = self._table.entries[place]
        return self._table.view(entry, self.vectors[entry.vector])

    def gradient_of(self, place: int, counts: dict[int, int]) -> torch.Tensor:
        entry = self._table.entries[place]
        if not entry.row:
            return self.dense(place)
        return sparse_gradients.gradient_of(sparse_gradients.of_numbers(*self.stored_rows(place, counts)), entry.shape)

    def stored_rows(self, place: int, counts: dict[int, int]) -> tuple[torch.Tensor, torch.Tensor, bool]:
        """Returns the row indices and values of a sparse gradient, and whether all indices differ."""
        entry, index = self._table.entries[place], self._index
        if place not in counts:
            raise ConfigError(f"received rows of {entry.name} without their count")
        count, unique = abs(counts[place]), counts[place] >= 0
        if self._in_slot:
            numbers = self.count_rows(place, counts[place])[1 : count + 1]
            values = self._slot.gradient[entry.vector][entry.offset :][: count * entry.row].view(-1, entry.row)
            values = values[: sparse_gradients.count_values(numbers)]
        else:
            numbers = self._inbox.take(f"numbers/{index}/{place}", torch.int64)
            values = self._inbox.take(f"values/{index}/{place}", DTYPES[entry.dtype], (-1, entry.row))
        if len(numbers) != count or sparse_gradients.count_values(numbers) != len(values):
            raise ConfigError(f"received {len(numbers)} row numbers and {len(values)} rows of values; expected {count}")
        if (wrong := sparse_gradients.stray(numbers, entry.rows, unique=unique)) is not None:
            raise ConfigError(f"received row {wrong} of {entry.name}, which has rows 0 to {entry.rows - 1}")
        return numbers, values, unique

    def count_rows(self, place: int, signed: int) -> torch.Tensor:
        """Writes a sparse gradient's row count to shared memory. Returns this memory: the count, then row indices."""
        area = self._slot.rows[place]
        if abs(signed) >= len(area):
            raise ConfigError(f"received {abs(signed)} rows of a table with {len(area) - 1}")
        area[0] = signed
        return area
