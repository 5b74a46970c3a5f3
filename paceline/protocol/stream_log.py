"""What workers record while they read a stream, so that others can find a position in it (docs/design/streams.md).

Entries are facts, not progress: they need no commit, and stay true if their worker dies. Each epoch of a loader has a
log of its own. Checkpoints store the entries as lists, so their tags and the order of their fields never change.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec

from paceline.protocol.messages import NonNegativeInt

# How a loader's stream is read, as the run's state has it. 0: no worker has wrapped the loader yet.
READ_WHOLE = 1
READ_BY_SHARD = 2
READ_BY_UNGROUPED_SHARD = 3  # continues an older version's epoch, whose stages all ran once for each shard
MAX_READERS = 1024


class _Entry(msgspec.Struct, frozen=True, array_like=True): ...


class StreamOpened(_Entry, frozen=True, tag=1):
    """``fingerprint`` hashes the list of shards. For a stream that is read whole, ``num_shards`` is 0, and it hashes
    the first batch, which has ``batch_size`` samples. The first entry's ``seed`` and ``num_groups`` hold for all."""

    rank: NonNegativeInt
    num_shards: NonNegativeInt
    fingerprint: NonNegativeInt
    seed: int
    batch_size: NonNegativeInt = 0
    num_groups: NonNegativeInt = 0


class ReadersStarted(_Entry, frozen=True, tag=2):
    """How a worker makes batches in a sharding. ``claims_shards``: its readers claim shards as they need them."""

    sharding: NonNegativeInt
    worker: NonNegativeInt
    num_readers: Annotated[int, msgspec.Meta(ge=1, le=MAX_READERS)]
    batch_size: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    drop_last: bool
    claims_shards: bool


class ShardClaimed(_Entry, frozen=True, tag=3):
    """The n-th claim of a sharding gets the n-th shard that no worker has from the start, if there is one."""

    sharding: NonNegativeInt
    worker: NonNegativeInt
    reader: NonNegativeInt


class ShardOpened(_Entry, frozen=True, tag=4):
    """``fingerprint`` hashes the shard's first sample. ``is_continued``: some of its samples are skipped."""

    shard: NonNegativeInt
    fingerprint: NonNegativeInt
    is_continued: bool


class ShardEnded(_Entry, frozen=True, tag=5):
    shard: NonNegativeInt
    num_samples: NonNegativeInt


class RunResumed(_Entry, frozen=True, tag=6):
    """The entries before this one are from a checkpoint."""


StreamLogEntry: TypeAlias = RunResumed | StreamOpened | ReadersStarted | ShardClaimed | ShardOpened | ShardEnded
