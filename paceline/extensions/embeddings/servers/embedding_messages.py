"""Requests to an embedding server, and its answers. A connection carries one request at a time; any may be sent twice.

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
from paceline.protocol.messages import NonNegativeInt, ProcessFailed

if TYPE_CHECKING:
    Bytes: TypeAlias = Any  # the encoder accepts any buffer
else:
    Bytes = bytearray  # decoded as a copy, since arrays must be aligned

Rank = Annotated[int, msgspec.Meta(ge=0, lt=MAX_WORKERS)]
GradientSlot = Annotated[int, msgspec.Meta(ge=0, le=2)]
# A server stores three gradients per worker: slot 0 for the optimizer step, slots 1 and 2 in turn for gradient norms.
STEP_GRADIENT_SLOT = 0
# States of a table. TABLE_NEW: not yet handled by the launcher. TABLE_EMPTY: in no checkpoint, so a worker must send
# its rows. TABLE_FILLED: ready for training.
TABLE_NEW, TABLE_EMPTY, TABLE_FILLED = range(3)


class EmbeddingMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class OpenTable(EmbeddingMessage, frozen=True):
    """Creates a table unless it exists. Response: TableStatus."""

    table_id: NonNegativeInt
    name: str
    spec: TableSpec
    optimizer_index: NonNegativeInt
    num_optimizer_steps: NonNegativeInt


class TableStatus(EmbeddingMessage, frozen=True):
    """Request: sets the table's state (new < empty < filled) to at least ``state``. Response: the table's current state
    and number of rows.
    """

    table_id: NonNegativeInt
    state: Annotated[int, msgspec.Meta(ge=TABLE_NEW, le=TABLE_FILLED)] = TABLE_NEW
    num_rows: NonNegativeInt = 0


class RestoreRecords(EmbeddingMessage, frozen=True):
    """Loads records of a snapshot into a table; ignored once the table is ready for training. ``encoded_metadata``: the
    snapshot's metadata, whose occurrence counters are read only if ``records`` is empty.
    """

    table_id: NonNegativeInt
    encoded_metadata: bytes
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]
    records: Bytes


class RowQuery(msgspec.Struct, frozen=True, array_like=True):
    """The ids to read from one table. If ``changed_since_step`` is set, only rows changed after that step of the table
    are sent."""

    table_id: NonNegativeInt
    ids: Bytes
    changed_since_step: NonNegativeInt | None = None


class ReadRows(EmbeddingMessage, frozen=True):
    """Asks for rows of one or more tables. Response: ReadRowsResponse."""

    queries: list[RowQuery]


class RowQueryResult(msgspec.Struct, frozen=True, array_like=True):
    num_table_steps: NonNegativeInt
    changed_mask: Bytes  # mask of the requested ids that are in ``values``; empty if the request was for all of them
    values: Bytes
    rare_mask: Bytes  # mask of the returned ids that are still too rare to have a row; empty if ``admit`` <= 1
    warnings: Sequence[RowWarning] = ()


class ReadRowsResponse(EmbeddingMessage, frozen=True):
    results: list[RowQueryResult]


class TableGradient(msgspec.Struct, frozen=True, array_like=True):
    """A worker's gradient for one table, with the optimizer's class name (``optimizer_name``) and hyperparameters.

    ``lookup_ids``: all ids that were looked up, or None if they equal ``ids``. ``lookup_counts``: how often each
    occurred.
    """

    table_id: NonNegativeInt
    ids: Bytes
    values: Bytes
    lookup_ids: Bytes | None
    lookup_counts: Bytes
    optimizer_name: str
    hyperparameters: bytes


class StoreGradients(EmbeddingMessage, frozen=True):
    """Stores a worker's gradients on the server, replacing those in the same slot. ``num_restarts``: how many times the
    worker has been restarted.
    """

    optimizer_index: NonNegativeInt
    rank: Rank
    num_restarts: NonNegativeInt
    slot: GradientSlot
    gradients: list[TableGradient]


class GetRowGradientNorm(EmbeddingMessage, frozen=True):
    """Asks for the norm of these tables' gradients, averaged over workers, on this server. Response:
    PartialGradientNorm."""

    optimizer_index: NonNegativeInt
    slot: GradientSlot
    worker_weights: dict[Rank, float]
    table_ids: list[NonNegativeInt]
    norm_type: float


class PartialGradientNorm(EmbeddingMessage, frozen=True):
    norm: float | None  # None if this server has no gradient values for these tables


class TakeSnapshots(EmbeddingMessage, frozen=True):
    """Takes snapshots of these tables for a checkpoint. Response: SnapshotSize."""

    checkpoint_id: NonNegativeInt
    table_ids: list[NonNegativeInt]


class SnapshotSize(EmbeddingMessage, frozen=True):
    size_bytes: NonNegativeInt


class OpenSnapshot(EmbeddingMessage, frozen=True):
    """Starts reading a table's snapshot on this connection: the one taken for ``checkpoint_id``, or else a new one.
    Response: SnapshotInfo.
    """

    table_id: NonNegativeInt
    checkpoint_id: NonNegativeInt | None = None


class SnapshotInfo(EmbeddingMessage, frozen=True):
    encoded_metadata: bytes
    num_rows: NonNegativeInt
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]


class ReadSnapshotChunk(EmbeddingMessage, frozen=True):
    """Asks for the next records of this connection's snapshot. Response: SnapshotChunk, empty at its end."""

    table_id: NonNegativeInt


class SnapshotChunk(EmbeddingMessage, frozen=True):
    records: Bytes


class Acknowledged(EmbeddingMessage, frozen=True):
    """Answers a request that has no other answer."""


class RequestFailed(EmbeddingMessage, frozen=True):
    failure: ProcessFailed


EmbeddingCommand: TypeAlias = (
    OpenTable
    | TableStatus
    | RestoreRecords
    | ReadRows
    | StoreGradients
    | GetRowGradientNorm
    | TakeSnapshots
    | OpenSnapshot
    | ReadSnapshotChunk
)
EmbeddingResponse: TypeAlias = (
    TableStatus
    | ReadRowsResponse
    | PartialGradientNorm
    | SnapshotSize
    | SnapshotInfo
    | SnapshotChunk
    | Acknowledged
    | RequestFailed
)


class EmbeddingRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to an embedding server. ``recent_steps``: the latest steps of each optimizer, by its index. The server
    applies those that it has missed, and then executes ``command``.
    """

    recent_steps: dict[NonNegativeInt, RecentSteps]
    command: EmbeddingCommand | None = None


# --- where the servers are ---


class EmbeddingServerAddress(msgspec.Struct, frozen=True):
    """A process's address: an abstract Unix socket for clients on the same ``host_id``, and ``tcp_address`` for all
    others."""

    host_id: str  # identifies the host: the result of ``host_id()``
    unix_socket: bytes
    tcp_address: tuple[str, int] | None


class HostServerAddresses(msgspec.Struct, frozen=True):
    """The addresses of one host's embedding servers, by server number, and of the process that supervises them."""

    supervisor: EmbeddingServerAddress
    servers: dict[NonNegativeInt, EmbeddingServerAddress]


class EmbeddingClusterInfo(msgspec.Struct, frozen=True):
    """Tells the launcher the embedding servers' key and addresses, and each table's name and optimizer index."""

    auth_key: bytes
    host_addresses: list[HostServerAddresses]
    tables: list[tuple[str, NonNegativeInt]]


def server_addresses(host_addresses: Sequence[HostServerAddresses]) -> list[EmbeddingServerAddress]:
    by_server = {server: address for host in host_addresses for server, address in host.servers.items()}
    return [by_server[server] for server in sorted(by_server)]
