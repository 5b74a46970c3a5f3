"""Reads batches from several shards of a stream at once, in the worker or in a DataLoader's process.

    worker --the next shard--> reader --a batch, or a request for a shard; entries for the log--> worker

Each process has a DataLoader of its own, so the worker decides which reader supplies the next batch. A *shard* here may
be a group of the stream's shards (``shard_sources.py``).
"""

from __future__ import annotations

import multiprocessing
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.data.sample_assignment import epoch_seed
from paceline.core.data.seeds import iter_with_isolated_rng
from paceline.core.data.shard_positions import Cursor
from paceline.core.data.shard_sources import Batching, ShardGroup, ShardSource
from paceline.core.data.worker_info import as_only_loader_process, set_worker_info
from paceline.protocol.stream_log import ShardEnded, ShardOpened, StreamLogEntry

_PARENT_CHECK_INTERVAL_S = 1.0
_END = object()


class ReaderMessage(NamedTuple):
    """A reader's message to its worker. ``batches`` holds at most one batch. The worker must log ``entries`` before it
    trains on that batch."""

    entries: list[StreamLogEntry]
    batches: list[Any]
    needs_shard: bool = False


@dataclass(frozen=True)
class BatchSettings:
    source: ShardSource
    num_groups: int
    seed: int
    batching: Batching


class Reader:
    """Yields the messages of a reader that begins at ``open_shards``. ``loader``: the script's DataLoader, if the
    reader runs in a separate process. ``index``: the worker ID for ``worker_init_fn``. ``process_seed``: the seed of
    that process."""

    def __init__(
        self,
        settings: BatchSettings,
        open_shards: Iterable[Cursor],
        loader: DataLoader[Any] | None,
        index: int,
        process_seed: int,
    ) -> None:
        self._receiving_end, self._sending_end = multiprocessing.Pipe(duplex=False)
        dataset = _ReaderDataset(settings, list(open_shards), self._receiving_end)
        self.messages: Iterator[ReaderMessage] = (
            iter(dataset) if loader is None else iter(_single_process_loader(dataset, loader, index, process_seed))
        )

    def send_shard(self, shard: Cursor | None) -> None:
        self._sending_end.send_bytes(msgspec.msgpack.encode(shard))

    def close(self) -> None:
        self.send_shard(None)  # unblocks a reader process that waits for its next shard, so that it can exit
        self.messages = iter(())
        self._sending_end.close()
        self._receiving_end.close()


def _single_process_loader(
    dataset: _ReaderDataset, loader: DataLoader[Any], index: int, seed: int
) -> DataLoader[ReaderMessage]:
    return DataLoader(
        dataset,
        batch_size=None,
        num_workers=1,
        collate_fn=unchanged,
        pin_memory=loader.pin_memory,
        timeout=loader.timeout,
        worker_init_fn=partial(_initialize_process, loader.worker_init_fn, index, max(loader.num_workers, index + 1)),
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator().manual_seed(seed),
        prefetch_factor=loader.prefetch_factor,
    )


def unchanged(item: Any) -> Any:
    return item


def _initialize_process(initialize: Callable[[int], None] | None, index: int, num_processes: int, _: int) -> None:
    own_info: Any = get_worker_info()
    set_worker_info(index, num_processes, own_info.dataset.settings.source.dataset)
    if initialize is not None:
        initialize(index)


class _ReaderDataset(IterableDataset[ReaderMessage]):
    def __init__(self, settings: BatchSettings, open_shards: list[Cursor], next_shards: Any) -> None:
        self.settings = settings
        self._open_shards = open_shards
        self._next_shards = next_shards
        self._entries = list[StreamLogEntry]()

    def __iter__(self) -> Iterator[ReaderMessage]:
        batch_size, drop_last, _ = self.settings.batching
        parent_pid = os.getppid()
        has_more_shards = True
        shards = deque(map(self._iter_samples, self._open_shards))
        samples = list[Any]()
        while shards:
            if (sample := next(shards[0], _END)) is not _END:
                samples.append(sample)
                shards.rotate(-1)
                if len(samples) == (batch_size or 1):
                    yield self._message([self._collate(samples)])
                continue
            shards.popleft()
            if has_more_shards:
                yield self._message([], needs_shard=True)
                while not self._next_shards.poll(_PARENT_CHECK_INTERVAL_S):
                    if os.getppid() != parent_pid:
                        return
                shard = msgspec.msgpack.decode(self._next_shards.recv_bytes(), type=Cursor | None)
                if has_more_shards := shard is not None:
                    shards.appendleft(self._iter_samples(shard))
        yield self._message([self._collate(samples)] if samples and not drop_last else [])

    def _collate(self, samples: list[Any]) -> Any:
        """Collates ``samples`` into a batch, and empties the list."""
        batch_size, _, collate = self.settings.batching
        batch = collate(samples[0] if batch_size is None else [*samples])
        samples.clear()
        return batch

    def _message(self, batches: list[Any], *, needs_shard: bool = False) -> ReaderMessage:
        entries, self._entries = self._entries, []
        return ReaderMessage(entries, batches, needs_shard)

    def _iter_samples(self, shard: Cursor) -> Iterator[Any]:
        """Yields a shard's samples under the shard's own RNG seed, so that a random filter always keeps the same
        samples."""
        if shard.position >= shard.length:
            return
        seed = epoch_seed(self.settings.seed, shard.index)
        source = self.settings.source
        must_hide_processes = source.may_divide_by_process and get_worker_info() is not None
        chunks = iter_with_isolated_rng(partial(self._iter_chunks, shard, seed), seed)
        while True:
            with as_only_loader_process(source.dataset) if must_hide_processes else nullcontext():
                chunk = next(chunks, None)
            if chunk is None:
                return
            yield from chunk

    def _iter_chunks(self, shard: Cursor, seed: int) -> Iterator[list[Any]]:
        """Yields samples in chunks, since swapping the RNG states often takes longer than reading one sample."""
        settings = self.settings
        group = ShardGroup(shard.index, settings.num_groups, settings.seed if settings.source.scope else None)
        samples = settings.source.open_group(group, seed)
        chunk = []
        length = 0
        chunk_size = -(-(settings.batching.batch_size or 1) // len(self._open_shards))
        for length, sample in enumerate(samples, 1):
            if length == 1:
                self._entries.append(ShardOpened(shard.index, fingerprint_of_batch(sample), shard.position > 0))
            if length > shard.position:
                chunk.append(sample)
            if len(chunk) == chunk_size:
                yield chunk
                chunk = []
        self._entries.append(ShardEnded(shard.index, length))
        yield chunk
