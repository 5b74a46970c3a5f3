"""Defines what ``--copy-to`` keeps in an object store, and decides what a writer may replace and delete. Does no I/O.

    ADDRESS/RUN-1f2e3d4c/
        blocks/00000007-WRITER-SHA256   records of store_records.py with up to 16 MiB of one file, as msgpack
        commits/00000007.json           names the blocks of one copy; written last, and only if it does not exist

A block's name begins with the number of the commit for which it was uploaded. Later commits may reuse the block.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec

from paceline.starters.copies.job_identity import JobIdentity
from paceline.starters.copies.saved_runs import SavedRunDescription, parse_checkpoint_step

BLOCK_BYTES = 16 << 20  # a block fits into one request, so an interrupted upload leaves no multipart fragments
MAX_COMMIT_BYTES = 64 << 20  # enough to list the blocks of a run of 8 TB
BLOCK_NAME_PATTERN = r"\A[0-9]{8,18}-[0-9a-f]{16}-[0-9a-f]{64}\Z"


class StoredBlock(msgspec.Struct, frozen=True):
    name: Annotated[str, msgspec.Meta(pattern=BLOCK_NAME_PATTERN)]
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=2 * BLOCK_BYTES)]

    @property
    def sha256(self) -> str:
        return self.name.rpartition("-")[2]


class StoreCommit(msgspec.Struct, frozen=True):
    """Lists the blocks of one complete copy of a run. ``writer``: a random ID of the coordinator that wrote the copy.
    ``run`` lists at most one checkpoint."""

    format: Literal[1]
    number: int
    writer: str
    run: SavedRunDescription
    script: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f]+\Z", max_length=4096)]
    args: tuple[str, ...]
    checkpoint_blocks: list[StoredBlock]
    file_blocks: list[StoredBlock]  # settings, metrics, logs and the script's variables
    job: JobIdentity | None = None  # None in the commits of earlier versions

    @property
    def blocks(self) -> list[StoredBlock]:
        return self.checkpoint_blocks + self.file_blocks

    @property
    def checkpoint_step(self) -> int | None:
        return parse_checkpoint_step(self.run.checkpoints[-1]) if self.run.checkpoints else None


def may_replace(newest: StoreCommit | None, writer: str, resumed_step: int | None) -> bool:
    """True if ``writer`` may replace the ``newest`` commit: either ``writer`` wrote it, or its checkpoint is not later
    than the step from which ``writer`` has resumed. ``resumed_step``: None for a new run, and after the writer's first
    commit."""
    if newest is None or newest.writer == writer:
        return True
    return resumed_step is not None and (newest.checkpoint_step or 0) <= resumed_step


def unused_blocks(names: Iterable[str], used: Iterable[StoredBlock], commit_number: int, writer: str) -> list[str]:
    """Returns the blocks that ``writer`` may delete. Excludes blocks that another writer is uploading for a later
    commit."""
    unused = (name.split("-") for name in sorted({*names} - {block.name for block in used}))
    return ["-".join(parts) for parts in unused if int(parts[0]) <= commit_number or parts[1] == writer]
