"""Reads and updates the rows of one embedding server. Workers on the server's host run this code themselves, on shared
memory; the server process runs it for all other clients.

The ids are divided into *partitions*, each with a lock, so that several workers step at once. A process that needs a
partition first applies any steps that the partition is missing (``protocol/applied_steps.py``). So no process depends
on a particular other one, and any process may be killed at any moment: the kernel releases its lock, and the next lock
holder completes its change.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import optim

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.lookups import Lookup
from paceline.extensions.embeddings.memory_budget import MemoryBudget
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_files import RowDirectory
from paceline.extensions.embeddings.row_gradient import RowGradient, average_gradients
from paceline.extensions.embeddings.row_store import RowStore, look_up_directly
from paceline.extensions.embeddings.row_updates import RowOptimizerSpec, check_optimizer_supported
from paceline.extensions.embeddings.row_warnings import RowWarning
from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.embedding_messages import OpenGroup, ServerFiles, StoreGradients
from paceline.extensions.embeddings.servers.gradient_buffers import GradientBuffers
from paceline.extensions.embeddings.servers.tensor_encoding import decode_gradient, decode_keys, tensor_to_bytes
from paceline.protocol.applied_steps import AppliedStep, RecentSteps, steps_to_apply
from paceline.system.file_locks import lock_bytes, unlock_bytes

StepsByOptimizer = Mapping[int, RecentSteps]


class _Partition:
    def __init__(self, number: int, lock_fd: int, budget: MemoryBudget) -> None:
        self.number = number
        self._lock_fd = lock_fd
        self.budget = budget
        self.stores = dict[int, RowStore]()  # by group
        self.thread_lock = threading.Lock()

    @contextmanager
    def locked(self, *, is_shared: bool) -> Iterator[None]:
        # Unlike flock, these locks are not inherited by a fork, which could outlive a killed holder.
        with self.thread_lock:
            try:
                lock_bytes(self._lock_fd, self.number, is_shared=is_shared)
                yield
            finally:
                unlock_bytes(self._lock_fd, self.number)


class SharedRows:
    """The rows of one embedding server. Thread-safe. Methods raise ConfigError for an invalid request, and HostError.

    ``first_partition``: the partition (modulo their number) that this process visits first, to avoid lock contention.
    """

    def __init__(self, server_id: int, files: ServerFiles, first_partition: int = 0) -> None:
        self._server_id = server_id
        self._first_partition = first_partition
        self._directory = RowDirectory(Path(os.fsdecode(files.path)), files.supervisor_socket)
        self._lock_file = self._directory.open_in_memory("locks")
        self._gradients = GradientBuffers(self._directory)
        self._gradients_lock = threading.Lock()
        self._partitions = list[_Partition]()  # beginning with ``first_partition``
        self._partitions_by_number = list[_Partition]()
        self.groups = dict[int, OpenGroup]()
        # Optimizer index -> ((gradient versions, last norm request), the norm that was returned).
        self._norm_cache = dict[int, tuple[object, float | None]]()

    def open_group(self, group: OpenGroup) -> None:
        """Opens the group's stores, and creates them if needed. The first group sets the partition count and memory
        limit."""
        if not self._partitions:
            count = group.num_partitions
            shares = group.num_partitions * group.num_servers_on_host
            self._partitions = [
                _Partition(number % count, self._lock_file.fd, MemoryBudget(group.memory_limit_bytes, shares))
                for number in range(self._first_partition, self._first_partition + count)
            ]
            self._partitions_by_number = sorted(self._partitions, key=lambda partition: partition.number)
        group.specs[0].validate()
        has_sketch = group.specs[0].admission_threshold > 1
        sketch_file = self._directory.open_in_memory(f"sketch-{group.group_id}") if has_sketch else None
        for partition in self._partitions:
            directory = self._directory.subdirectory(f"group-{group.group_id}-{partition.number}")
            with partition.locked(is_shared=False):
                store = RowStore(group.specs, directory, partition.budget, sketch_file)
                partition.stores = partition.stores | {group.group_id: store}
                self.groups = self.groups | {group.group_id: group}

    @contextmanager
    def all_partitions(self, group: int, recent_steps: StepsByOptimizer) -> Iterator[list[RowStore]]:
        """Locks the group's stores, and applies these steps. Only the server's process may call this."""
        with ExitStack() as stack:
            for partition in self._partitions_by_number:
                stack.enter_context(self._up_to_date(partition, recent_steps, is_shared=False))
            yield [self._store(partition, group) for partition in self._partitions_by_number]

    def handle(
        self, command: embedding_messages.RowCommand | None, recent_steps: StepsByOptimizer
    ) -> embedding_messages.EmbeddingResponse:
        match command:
            case embedding_messages.ReadRows():
                return self._read_rows(command, recent_steps)
            case embedding_messages.PrefetchRows():
                for partition in self._partitions:
                    with self._up_to_date(partition, {}, is_shared=True):
                        for query in command.queries:
                            self._store(partition, query.group_id).files.read_ahead(*self._keys(query, partition))
            case embedding_messages.StoreGradients():
                self._apply_steps(recent_steps, self._partitions)
                with self._gradients_lock:
                    self._gradients.put(command)
            case embedding_messages.GetRowGradientNorm():
                return embedding_messages.PartialGradientNorm(self._averaged_gradient_norm(command))
            case None:
                self._apply_steps(recent_steps, self._partitions)
        return embedding_messages.Acknowledged()

    def step_first_partition(self, recent_steps: StepsByOptimizer) -> None:
        self._apply_steps(recent_steps, self._partitions[:1])

    def warnings(self) -> list[tuple[int, RowWarning]]:
        """Returns the stores' warnings that this process has seen, each with its table's id."""
        return [
            (self.groups[group].table_ids[table], warning)
            for partition in self._partitions
            for group, store in partition.stores.items()
            for table, warning in store.files.state.warnings
        ]

    # --- lookups ---

    def look_up(self, group: int, table: int, ids: torch.Tensor, recent_steps: StepsByOptimizer) -> Lookup | None:
        """Applies these steps, and returns what ``look_up_directly`` does. This must be the run's only server."""
        step = recent_steps[self.groups[group].optimizer_index].latest_step
        stores = [partition.stores[group] for partition in self._partitions_by_number]
        while True:
            with ExitStack() as stack:
                for partition in self._partitions_by_number:
                    stack.enter_context(partition.thread_lock)
                try:  # one system call locks all partitions
                    lock_bytes(self._lock_file.fd, count=len(stores), is_shared=True)
                    if all(store.files.refresh() and store.last_applied_step >= step for store in stores):
                        return look_up_directly(stores, table, ids)
                finally:
                    unlock_bytes(self._lock_file.fd, count=len(stores))
            for partition in self._partitions:
                with self._up_to_date(partition, recent_steps, is_shared=True):
                    pass

    def _read_rows(
        self, command: embedding_messages.ReadRows, recent_steps: StepsByOptimizer
    ) -> embedding_messages.ReadRowsResponse:
        pieces = [dict[int, embedding_messages.RowValues]() for _ in command.queries]
        warnings = []
        has_spilled = False
        for partition in self._partitions:
            with self._up_to_date(partition, recent_steps, is_shared=True):
                for query, query_pieces in zip(command.queries, pieces, strict=True):
                    store = self._store(partition, query.group_id)
                    keys = self._keys(query, partition)
                    if not command.is_prefetched:
                        store.files.read_ahead(*keys)
                    values, is_missing = store.read(*keys)
                    rare_mask = is_missing.data if store.files.admission_counters.size else b""
                    query_pieces[partition.number] = embedding_messages.RowValues(tensor_to_bytes(values), rare_mask)
                    table_ids = self.groups[query.group_id].table_ids
                    state = store.files.state
                    warnings += [(table_ids[table], warning) for table, warning in state.warnings]
                    has_spilled |= state.has_spilled
        results = [[query_pieces[number] for number in sorted(query_pieces)] for query_pieces in pieces]
        return embedding_messages.ReadRowsResponse(results, has_spilled, warnings)

    def _keys(self, query: embedding_messages.RowQuery, partition: _Partition) -> tuple[np.ndarray, np.ndarray]:
        self._check_partitioned(query.keys)
        tables, ids = decode_keys(query.keys[partition.number], len(self.groups[query.group_id].specs))
        return tables, ids if ids.flags.aligned else ids.copy()

    def _check_partitioned(self, pieces: Sequence[object]) -> None:
        if len(pieces) != len(self._partitions):
            raise ConfigError(f"received rows for {len(pieces)} partitions; there are {len(self._partitions)}")

    def _store(self, partition: _Partition, group: int) -> RowStore:
        if group not in partition.stores:
            raise ConfigError(f"embedding server {self._server_id} has no group of tables {group}")
        return partition.stores[group]

    # --- steps ---

    def _apply_steps(self, recent_steps: StepsByOptimizer, partitions: Iterable[_Partition]) -> None:
        for partition in partitions:
            if self._lacks_steps(partition, recent_steps):  # checked without the lock, so the result may be stale
                with self._up_to_date(partition, recent_steps, is_shared=False):
                    pass

    @contextmanager
    def _up_to_date(self, partition: _Partition, recent_steps: StepsByOptimizer, *, is_shared: bool) -> Iterator[None]:
        """Applies the steps that the partition lacks, then holds its lock, which may be exclusive in any case."""
        if is_shared:
            with partition.locked(is_shared=True):
                is_whole = all(store.files.refresh() for store in partition.stores.values())
                if is_whole and not self._lacks_steps(partition, recent_steps):
                    yield
                    return
        with partition.locked(is_shared=False):
            for store in partition.stores.values():
                store.files.recover()
            for group_id, store in partition.stores.items():
                group = self.groups[group_id]
                steps = steps_to_apply(store.last_applied_step, recent_steps.get(group.optimizer_index, RecentSteps()))
                if steps is None:
                    raise HostError(
                        f"embedding server {self._server_id} has applied step {store.last_applied_step}, and has not "
                        "heard of the next one"
                    )
                for step in steps:
                    self._apply_step(group, partition, step)
            yield

    def _lacks_steps(self, partition: _Partition, recent_steps: StepsByOptimizer) -> bool:
        return any(
            (recent := recent_steps.get(self.groups[group].optimizer_index)) is not None
            and recent.latest_step > store.last_applied_step
            for group, store in partition.stores.items()
        )

    def _apply_step(self, group: OpenGroup, partition: _Partition, step: AppliedStep) -> None:
        stored = self._stored_gradients(group, embedding_messages.STEP_GRADIENT_SLOT, step.worker_weights)
        table_optimizers = dict[int, RowOptimizerSpec]()
        for message, gradient, _ in reversed(stored):  # in reverse, so that the first worker's settings win
            specs = _decode_optimizer(message.optimizer_name, message.hyperparameters)
            table_optimizers |= {table: specs[index] for table, index in gradient.param_group_by_table.items()}
        if stored:
            partition.stores[group.group_id].apply_step(
                step.step, self._average_worker_gradients(group, partition, stored), table_optimizers
            )
        else:
            partition.stores[group.group_id].skip_step(step.step)

    def _stored_gradients(
        self, group: OpenGroup, slot: int, weights: Mapping[int, float]
    ) -> list[tuple[StoreGradients, embedding_messages.GroupGradient, float]]:
        """Returns the workers' gradients of this group in rank order, each with its message and averaging weight."""
        with self._gradients_lock:
            messages = {rank: self._gradients.get((group.optimizer_index, rank, slot)) for rank in sorted(weights)}
        return [
            (message, message.gradients[group.group_id], weights[rank] / sum(weights.values()))
            for rank, message in messages.items()
            if group.group_id in message.gradients
        ]

    def _average_worker_gradients(
        self,
        group: OpenGroup,
        partition: _Partition,
        stored: Sequence[tuple[StoreGradients, embedding_messages.GroupGradient, float]],
    ) -> RowGradient:
        dtype = DTYPES_BY_NAME[group.specs[0].dtype]
        width = group.specs[0].embedding_dim
        gradients = []
        for _, gradient, _ in stored:
            self._check_partitioned(gradient.pieces)
            gradients.append(decode_gradient(gradient.pieces[partition.number], len(group.specs), dtype, width))
        return average_gradients(gradients, [weight for _, _, weight in stored])

    def _averaged_gradient_norm(self, command: embedding_messages.GetRowGradientNorm) -> float | None:
        optimizer = command.optimizer_index
        norms = []
        with self._gradients_lock:
            versions = [self._gradients.version((optimizer, rank, command.slot)) for rank in command.worker_weights]
        request = versions, msgspec.msgpack.encode(command)
        # All workers send the same request, so the norm is computed once.
        if (cached := self._norm_cache.get(optimizer)) is not None and cached[0] == request:
            return cached[1]
        for group in (group for group in self.groups.values() if group.optimizer_index == optimizer):
            stored = self._stored_gradients(group, command.slot, command.worker_weights)
            is_chosen = np.isin(group.table_ids, command.table_ids)
            for partition in self._partitions_by_number if stored else ():
                tables, _, _, values = self._average_worker_gradients(group, partition, stored)
                values = values if is_chosen.all() else values[torch.from_numpy(is_chosen[tables[: len(values)]])]
                norms += [_vector_norm(values, command.norm_type)] if values.numel() else []
        norm = (
            _vector_norm(torch.tensor(norms, dtype=torch.float64, device="cpu"), command.norm_type) if norms else None
        )
        self._norm_cache[optimizer] = request, norm
        return norm


@lru_cache(maxsize=8)
def _decode_optimizer(name: str, hyperparameters: bytes) -> list[RowOptimizerSpec]:
    """Returns the settings of each parameter group."""
    optimizer_class = RowAdagrad if name == RowAdagrad.__name__ else getattr(optim, name)
    check_optimizer_supported(optimizer_class)
    return [RowOptimizerSpec(optimizer_class, group) for group in optimizers.decode_hyperparameters(hyperparameters)]


def _vector_norm(values: torch.Tensor, norm_type: float) -> float:
    return float(torch.linalg.vector_norm(values, norm_type, dtype=torch.float64))
