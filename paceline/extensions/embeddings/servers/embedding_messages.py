"""Requests to an embedding server, and its answers. A connection carries one request at a time. Every request is safe
to send twice.

Tables are numbered in the order in which the script wraps their optimizers. Lookups and gradients refer to a table by
its *group* (row_store.py) and its index in the group. Arrays are sent as raw bytes: table indices as uint8, ids as
int64, counts as uint32, values in the table's dtype, and masks as one byte per id. ``lookup_kernels.route_ids`` divides
ids among servers and their partitions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from paceline.extensions.embeddings.row_warnings import RowWarning
from paceline.extensions.embeddings.table_spec import TableSpec
from paceline.paces import MAX_WORKERS
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.messages import NonNegativeInt, ProcessFailed

if TYPE_CHECKING:
    Bytes = Any  # the encoder accepts any buffer
    BytesView = Any
else:
    Bytes = bytearray  # decoded as a copy, since arrays must be aligned
    BytesView = memoryview  # not copied, since a process needs only the piece of one partition

MAX_PARTITIONS = 8  # limited, because each partition adds a lock and some calls to every lookup
MAX_GROUP_TABLES = 128

Rank = Annotated[int, msgspec.Meta(ge=0, lt=MAX_WORKERS)]
GradientSlot = Annotated[int, msgspec.Meta(ge=0, le=2)]
# A server stores three gradients per worker: slot 0 for the optimizer step, and slots 1 and 2, which alternate, for
# gradient norms.
STEP_GRADIENT_SLOT = 0
# States of a table. TABLE_NEW: not yet handled by the launcher. TABLE_EMPTY: in no checkpoint, so a worker must send
# its rows. TABLE_FILLED: ready for training.
TABLE_NEW, TABLE_EMPTY, TABLE_FILLED = range(3)


class EmbeddingMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class OpenGroup(EmbeddingMessage, frozen=True):
    """Creates a group of tables unless it exists. Response: ServerFiles.

    ``memory_limit_bytes``: the limit shared by all ``num_servers_on_host`` servers; 0 if the user has set none.
    """

    group_id: NonNegativeInt
    table_ids: Annotated[list[NonNegativeInt], msgspec.Meta(min_length=1, max_length=MAX_GROUP_TABLES)]
    names: list[str]
    specs: Annotated[list[TableSpec], msgspec.Meta(min_length=1, max_length=MAX_GROUP_TABLES)]
    optimizer_index: NonNegativeInt
    num_optimizer_steps: NonNegativeInt
    num_servers: Annotated[int, msgspec.Meta(ge=1, le=MAX_WORKERS)] = 1
    num_partitions: Annotated[int, msgspec.Meta(ge=1, le=MAX_PARTITIONS)] = 1
    num_servers_on_host: Annotated[int, msgspec.Meta(ge=1)] = 1
    memory_limit_bytes: NonNegativeInt = 0


class ServerFiles(EmbeddingMessage, frozen=True):
    """Tells the workers on a server's host how to open the server's files. Holds the arguments of a
    ``RowDirectory``."""

    path: bytes
    supervisor_socket: bytes = b""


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


class EncodedKeys(msgspec.Struct, frozen=True, array_like=True):
    tables: BytesView
    ids: BytesView


class RowQuery(msgspec.Struct, frozen=True, array_like=True):
    group_id: NonNegativeInt
    keys: list[EncodedKeys]  # one entry for each partition


class ReadRows(EmbeddingMessage, frozen=True):
    """Asks for rows. ``is_prefetched``: True if ``PrefetchRows`` has already requested them. Response:
    ReadRowsResponse."""

    queries: list[RowQuery]
    is_prefetched: bool = False


class PrefetchRows(EmbeddingMessage, frozen=True):
    """Makes the server start reading the requested rows that are on disk."""

    queries: list[RowQuery]


class RowValues(msgspec.Struct, frozen=True, array_like=True):
    values: Bytes
    rare_mask: Bytes  # mask of the ids that are still too rare to have a row; empty if ``admit`` <= 1


class ReadRowsResponse(EmbeddingMessage, frozen=True):
    results: list[list[RowValues]]  # for each query and partition
    has_rows_on_disk: bool = False
    warnings: Sequence[tuple[NonNegativeInt, RowWarning]] = ()  # (table's number, warning)


class GradientPiece(msgspec.Struct, frozen=True, array_like=True):
    """The part of a ``RowGradient`` that belongs to one partition, encoded as bytes."""

    keys: EncodedKeys
    counts: BytesView
    values: BytesView


class GroupGradient(msgspec.Struct, frozen=True, array_like=True):
    # Table -> index in ``optimizer.param_groups``. Every server steps these tables, even if it has none of the ids.
    param_group_by_table: dict[NonNegativeInt, NonNegativeInt]
    pieces: list[GradientPiece]  # one piece for each partition


class StoreGradients(EmbeddingMessage, frozen=True):
    """Stores a worker's gradients, by group, replacing those in the same slot. ``num_restarts``: how many times the
    worker has been restarted. ``hyperparameters``: those of all parameter groups.
    """

    optimizer_index: NonNegativeInt
    rank: Rank
    num_restarts: NonNegativeInt
    slot: GradientSlot
    optimizer_name: str
    hyperparameters: bytes
    gradients: dict[NonNegativeInt, GroupGradient]


class GetRowGradientNorm(EmbeddingMessage, frozen=True):
    """Asks for this server's part of the gradient norm of these tables, after averaging over the workers. Response:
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
    ``since``: the ``position`` of an earlier snapshot, to read only the rows written after it. Response: SnapshotInfo.
    """

    table_id: NonNegativeInt
    checkpoint_id: NonNegativeInt | None = None
    since: bytes = b""


class SnapshotInfo(EmbeddingMessage, frozen=True):
    encoded_metadata: bytes
    num_rows: NonNegativeInt  # number of rows that will be sent
    record_bytes: Annotated[int, msgspec.Meta(ge=8)]
    num_table_rows: NonNegativeInt = 0  # number of rows that would be sent without ``since``
    position: bytes = b""


class ReadSnapshotChunk(EmbeddingMessage, frozen=True):
    """Asks for the next records of this connection's snapshot. Response: SnapshotChunk, which is empty after the last
    record."""

    table_id: NonNegativeInt


class SnapshotChunk(EmbeddingMessage, frozen=True):
    records: Bytes


class Acknowledged(EmbeddingMessage, frozen=True):
    """The response to a request that returns no data."""


class RequestFailed(EmbeddingMessage, frozen=True):
    failure: ProcessFailed


# The requests that a worker handles itself if the server is on its host.
RowCommand = ReadRows | PrefetchRows | StoreGradients | GetRowGradientNorm
EmbeddingCommand = (
    RowCommand | OpenGroup | TableStatus | RestoreRecords | TakeSnapshots | OpenSnapshot | ReadSnapshotChunk
)
EmbeddingResponse = (
    TableStatus
    | ServerFiles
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
    """Sent to the launcher: the embedding servers' key and addresses, and each table's name and optimizer index."""

    auth_key: bytes
    host_addresses: list[HostServerAddresses]
    tables: list[tuple[str, NonNegativeInt]]


def server_addresses(host_addresses: Sequence[HostServerAddresses]) -> list[EmbeddingServerAddress]:
    by_server = {server: address for host in host_addresses for server, address in host.servers.items()}
    return [by_server[server] for server in sorted(by_server)]


def is_read_only(command: EmbeddingCommand | None) -> bool:
    if isinstance(command, TableStatus):
        return command.state == TABLE_NEW
    return isinstance(command, ReadRows | PrefetchRows | OpenSnapshot | ReadSnapshotChunk)
