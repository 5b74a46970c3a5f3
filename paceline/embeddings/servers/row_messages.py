"""Requests to a row server, and its answers. One request on a connection at a time; each may be sent twice.

Tables are numbered in the order in which the script wraps their optimizers. Arrays are their bytes: ids and counts are
int64, values have the table's dtype, masks have a byte for each id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import msgspec

from paceline.embeddings.table_spec import TableSpec
from paceline.paces import MAX_WORKERS
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.messages import Failed, Number

if TYPE_CHECKING:
    Bytes: TypeAlias = Any  # any buffer is encoded
else:
    Bytes = bytearray  # a copy, since arrays must be aligned

Rank = Annotated[int, msgspec.Meta(ge=0, lt=MAX_WORKERS)]
Slot = Annotated[int, msgspec.Meta(ge=0, le=2)]
FOR_STEP = 0  # the slot for the gradient of a step; slots 1 and 2 take those for norms in turn
# A table's states: the launcher has not seen it; it is in no checkpoint, so a worker must fill it; it can be trained.
NEW, EMPTY, FILLED = range(3)


class RowMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class OpenTable(RowMessage, frozen=True):
    """Creates a table unless it exists. Answer: TableStatus."""

    table: Number
    name: str
    spec: TableSpec
    optimizer: Number  # index of the wrapped optimizer
    steps: Number  # how many that has taken


class TableStatus(RowMessage, frozen=True):
    """As a request, raises the table's state to ``state``; the answer has the state, and the number of rows."""

    table: Number
    state: Annotated[int, msgspec.Meta(ge=NEW, le=FILLED)] = NEW
    rows: Number = 0


class RestoreRecords(RowMessage, frozen=True):
    """Adds records of a snapshot to a table that is not filled yet. Beside records, ``head`` needs no counters."""

    table: Number
    head: bytes
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]
    records: Bytes


class WantedRows(msgspec.Struct, frozen=True, array_like=True):
    """``since``: only rows that have changed since the table had taken so many steps; None: all."""

    table: Number
    ids: Bytes
    since: Number | None = None


class ReadRows(RowMessage, frozen=True):
    """Answer: RowsRead."""

    parts: list[WantedRows]


class AnsweredRows(msgspec.Struct, frozen=True, array_like=True):
    steps: Number  # how many the table has taken
    changed: Bytes  # mask of the ids that have values here; empty if all were wanted
    values: Bytes
    rare: Bytes  # mask of the values whose ids are not admitted yet; empty if the table admits all
    early_share: float = 0.0  # of new ids, how many the table admits at their first occurrence


class RowsRead(RowMessage, frozen=True):
    parts: list[AnsweredRows]


class TableGradient(msgspec.Struct, frozen=True, array_like=True):
    """A ``RowGradient``, and the class and hyper-parameters of the optimizer. ``used``: None if equal to ``ids``."""

    table: Number
    ids: Bytes
    values: Bytes
    used: Bytes | None
    counts: Bytes
    kind: str
    settings: bytes


class StoreGradients(RowMessage, frozen=True):
    """Replaces what this worker has stored in a slot. ``deaths``: how many processes the worker has had before."""

    optimizer: Number
    worker: Rank
    deaths: Number
    slot: Slot
    gradients: list[TableGradient]


class RowNorm(RowMessage, frozen=True):
    """Asks for the norm of the average of these tables' gradients in a slot. Answer: NormPart."""

    optimizer: Number
    slot: Slot
    weights: dict[Rank, float]
    tables: list[Number]
    order: float


class NormPart(RowMessage, frozen=True):
    norm: float | None  # None if this server has no value


class KeepSnapshots(RowMessage, frozen=True):
    """Takes snapshots of these tables for a checkpoint. Answer: SnapshotSize."""

    checkpoint: Number
    tables: list[Number]


class SnapshotSize(RowMessage, frozen=True):
    size_bytes: Number


class BeginSnapshot(RowMessage, frozen=True):
    """Gives this connection a table's snapshot: that for a checkpoint, or a new one. Answer: SnapshotHead."""

    table: Number
    checkpoint: Number | None = None


class SnapshotHead(RowMessage, frozen=True):
    head: bytes
    rows: Number
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]


class TakeRecords(RowMessage, frozen=True):
    """Asks for the next records of this connection's snapshot. Answer: TakenRecords, empty at its end."""

    table: Number


class TakenRecords(RowMessage, frozen=True):
    records: Bytes


class Acknowledged(RowMessage, frozen=True):
    """Answers a request that has no other answer."""


class RequestFailed(RowMessage, frozen=True):
    failure: Failed


RowOrder: TypeAlias = (
    OpenTable
    | TableStatus
    | RestoreRecords
    | ReadRows
    | StoreGradients
    | RowNorm
    | KeepSnapshots
    | BeginSnapshot
    | TakeRecords
)
RowAnswer: TypeAlias = (
    TableStatus | RowsRead | NormPart | SnapshotSize | SnapshotHead | TakenRecords | Acknowledged | RequestFailed
)


class RowRequest(msgspec.Struct, frozen=True, array_like=True):
    """The server first applies the steps in ``recent`` that it lacks. ``recent``: by the optimizer's index."""

    recent: dict[Number, RecentSteps]
    order: RowOrder | None = None


# --- where the servers are ---


class RowAddress(msgspec.Struct, frozen=True):
    """Where a process listens: at an abstract Unix socket for its own ``host``, and at ``tcp`` for other hosts."""

    host: str  # see ``this_host``
    unix: bytes
    tcp: tuple[str, int] | None


class KeeperAddresses(msgspec.Struct, frozen=True):
    """Where a host's keeper listens, and its servers by their numbers."""

    keeper: RowAddress
    servers: dict[Number, RowAddress]


class ServedTables(msgspec.Struct, frozen=True):
    """What workers tell the launcher. ``tables``: the name of each, and the index of its optimizer."""

    key: bytes
    keepers: list[KeeperAddresses]
    tables: list[tuple[str, Number]]


def server_addresses(keepers: Sequence[KeeperAddresses]) -> list[RowAddress]:
    found = {number: address for keeper in keepers for number, address in keeper.servers.items()}
    return [found[number] for number in sorted(found)]
