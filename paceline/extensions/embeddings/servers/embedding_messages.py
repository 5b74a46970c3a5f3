"""Requests to a row server, and its answers. A connection carries one request at a time; any may be sent twice.

Tables are numbered in the order in which the script wraps their optimizers. Arrays are sent as raw bytes: ids and
counts are int64, values have the table's dtype, masks have a byte for each id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import msgspec

from paceline.extensions.embeddings.row_warnings import RowWarning
from paceline.extensions.embeddings.table_spec import TableSpec
from paceline.paces import MAX_WORKERS
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.messages import Failed, Number

if TYPE_CHECKING:
    Bytes: TypeAlias = Any  # the encoder accepts any buffer
else:
    Bytes = bytearray  # decoded as a copy, since arrays must be aligned

Rank = Annotated[int, msgspec.Meta(ge=0, lt=MAX_WORKERS)]
Slot = Annotated[int, msgspec.Meta(ge=0, le=2)]
# A server stores three gradients per worker: slot 0 for the optimizer step, slots 1 and 2 in turn for gradient norms.
FOR_STEP = 0
# States of a table. NEW: not yet handled by the launcher. EMPTY: in no checkpoint, so a worker must send its rows.
# FILLED: ready for training.
NEW, EMPTY, FILLED = range(3)


class RowMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class OpenTable(RowMessage, frozen=True):
    """Creates a table unless it exists. Answer: TableStatus."""

    table: Number
    name: str
    spec: TableSpec
    optimizer: Number  # index of the wrapped optimizer
    steps: Number  # number of steps that the optimizer has taken


class TableStatus(RowMessage, frozen=True):
    """Request: sets the table's state (NEW < EMPTY < FILLED) to at least ``state``. Answer: the table's current state
    and number of rows.
    """

    table: Number
    state: Annotated[int, msgspec.Meta(ge=NEW, le=FILLED)] = NEW
    rows: Number = 0


class RestoreRecords(RowMessage, frozen=True):
    """Loads records of a snapshot into a table; ignored once the table is ready for training. ``head``: the snapshot's
    metadata, whose occurrence counters are read only if ``records`` is empty.
    """

    table: Number
    head: bytes
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]
    records: Bytes


class WantedRows(msgspec.Struct, frozen=True, array_like=True):
    """The ids to read from one table. If ``since`` is set, only rows changed after that step of the table are sent."""

    table: Number
    ids: Bytes
    since: Number | None = None


class ReadRows(RowMessage, frozen=True):
    """Asks for rows of one or more tables. Answer: RowsRead."""

    parts: list[WantedRows]


class AnsweredRows(msgspec.Struct, frozen=True, array_like=True):
    steps: Number  # number of steps that the table has taken
    changed: Bytes  # mask of the requested ids that are in ``values``; empty if the request was for all of them
    values: Bytes
    rare: Bytes  # mask of the returned ids that are still too rare to have a row; empty if ``admit`` <= 1
    warnings: Sequence[RowWarning] = ()


class RowsRead(RowMessage, frozen=True):
    parts: list[AnsweredRows]


class TableGradient(msgspec.Struct, frozen=True, array_like=True):
    """A worker's gradient for one table, with the optimizer's class name (``kind``) and hyper-parameters.

    ``used``: all ids that were looked up, or None if they equal ``ids``. ``counts``: how often each occurred.
    """

    table: Number
    ids: Bytes
    values: Bytes
    used: Bytes | None
    counts: Bytes
    kind: str
    settings: bytes


class StoreGradients(RowMessage, frozen=True):
    """Stores a worker's gradients on the server, replacing those in the same slot. ``deaths``: how many times the
    worker has been restarted.
    """

    optimizer: Number
    worker: Rank
    deaths: Number
    slot: Slot
    gradients: list[TableGradient]


class RowNorm(RowMessage, frozen=True):
    """Asks for the norm of these tables' gradients, averaged over workers, on this server. Answer: NormPart."""

    optimizer: Number
    slot: Slot
    weights: dict[Rank, float]
    tables: list[Number]
    order: float


class NormPart(RowMessage, frozen=True):
    norm: float | None  # None if this server has no gradient values for these tables


class KeepSnapshots(RowMessage, frozen=True):
    """Takes snapshots of these tables for a checkpoint. Answer: SnapshotSize."""

    checkpoint: Number
    tables: list[Number]


class SnapshotSize(RowMessage, frozen=True):
    size_bytes: Number


class BeginSnapshot(RowMessage, frozen=True):
    """Starts reading a table's snapshot on this connection: the one taken for ``checkpoint``, or else a new one.
    Answer: SnapshotHead.
    """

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
    """A request to a row server. ``recent``: the latest steps of each optimizer, by its index. The server applies those
    that it has missed, and then executes ``order``.
    """

    recent: dict[Number, RecentSteps]
    order: RowOrder | None = None


# --- where the servers are ---


class RowAddress(msgspec.Struct, frozen=True):
    """A process's address: an abstract Unix socket for clients on the same ``host``, and ``tcp`` for all others."""

    host: str  # identifies the machine: the result of ``this_host()``
    unix: bytes
    tcp: tuple[str, int] | None


class KeeperAddresses(msgspec.Struct, frozen=True):
    """The addresses of one host's row servers, by server number, and of the process that supervises them."""

    keeper: RowAddress
    servers: dict[Number, RowAddress]


class ServedTables(msgspec.Struct, frozen=True):
    """Tells the launcher the row servers' key and addresses, and each table's name and optimizer index."""

    key: bytes
    keepers: list[KeeperAddresses]
    tables: list[tuple[str, Number]]


def server_addresses(keepers: Sequence[KeeperAddresses]) -> list[RowAddress]:
    found = {number: address for keeper in keepers for number, address in keeper.servers.items()}
    return [found[number] for number in sorted(found)]
