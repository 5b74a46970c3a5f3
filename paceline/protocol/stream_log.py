"""Defines the log that workers write while reading a stream, so that others can seek in it (docs/design/streams.md).

Entries are facts, not progress: they need no commit, and stay true if their worker dies. Each epoch of a loader has a
log of its own. Checkpoints store the entries as lists, so their tags and the order of their fields never change.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from paceline.protocol.messages import NonNegativeInt

# How a loader's stream is read; stored in the shared run state. 0: no worker has wrapped the loader yet.
READ_WHOLE = 1
READ_BY_SHARD = 2
# only used to resume an epoch begun by an older version, which ran all stream stages once per shard
READ_BY_UNGROUPED_SHARD = 3
MAX_READERS = 1024


class _Entry(msgspec.Struct, frozen=True, array_like=True): ...


class StreamOpened(_Entry, frozen=True, tag=1):
    """Log entry: a worker has opened the stream. ``fingerprint`` hashes the list of shards. If the stream is read
    whole, ``num_shards`` is 0, and ``fingerprint`` hashes the first batch, which has ``batch_size`` samples. All
    workers use the ``seed`` and ``num_groups`` of the first such entry."""

    rank: NonNegativeInt
    num_shards: NonNegativeInt
    fingerprint: NonNegativeInt
    seed: int
    batch_size: NonNegativeInt = 0
    num_groups: NonNegativeInt = 0


class ReadersStarted(_Entry, frozen=True, tag=2):
    """Log entry: a worker has started its readers for a sharding, with these batch settings. ``claims_shards``: True if
    the readers claim shards as they need them."""

    sharding: NonNegativeInt
    worker: NonNegativeInt
    num_readers: Annotated[int, msgspec.Meta(ge=1, le=MAX_READERS)]
    batch_size: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    drop_last: bool
    claims_shards: bool


class ShardClaimed(_Entry, frozen=True, tag=3):
    """Log entry: a reader asks for another shard. Shards that were not assigned at the start of a sharding are handed
    out in the order of the claims, until none is left."""

    sharding: NonNegativeInt
    worker: NonNegativeInt
    reader: NonNegativeInt


class ShardOpened(_Entry, frozen=True, tag=4):
    """Log entry: a reader has opened a shard. ``fingerprint`` hashes the shard's first sample. ``is_continued``: True
    if the reader skips some of the shard's samples."""

    shard: NonNegativeInt
    fingerprint: NonNegativeInt
    is_continued: bool


class ShardEnded(_Entry, frozen=True, tag=5):
    shard: NonNegativeInt
    num_samples: NonNegativeInt


class RunResumed(_Entry, frozen=True, tag=6):
    """Log entry: the run was resumed. All earlier entries come from a checkpoint."""


StreamLogEntry = RunResumed | StreamOpened | ReadersStarted | ShardClaimed | ShardOpened | ShardEnded
