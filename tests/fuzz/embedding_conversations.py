"""Conversations with an embedding server, for ``tests/fuzz/decoders.py``: a worker's requests, and a server's
answers."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import msgspec
import numpy as np
import torch

from paceline.core.params import optimizers
from paceline.errors import PacelineError
from paceline.extensions.embeddings.servers import embedding_client, embedding_messages
from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer
from paceline.extensions.embeddings.servers.remote_rows import GroupKeys, RemoteRowReader
from paceline.extensions.embeddings.servers.table_groups import TableGroup, split_gradient
from paceline.extensions.embeddings.table_spec import TableSpec
from paceline.protocol.applied_steps import AppliedStep, RecentSteps
from paceline.protocol.frame import FrameError
from tests.fuzz import worker_messages
from tests.support.embeddings.stores import gradient_of_one_table

REFUSES = (FrameError, PacelineError)
SPEC, IDS = TableSpec(2, "float64", 7, 0.0, expire_steps=50), torch.tensor([-5, 3, 2**40])
GROUP = TableGroup(0, [0], SPEC)
OPEN = embedding_messages.OpenGroup(0, [0], ["users"], [SPEC], 0, 0, num_partitions=2)
QUERY = GroupKeys(GROUP, np.zeros(len(IDS), np.uint8), IDS.numpy(), 1, 2).queries[0]
_RESPONSE_DECODER = msgspec.msgpack.Decoder(embedding_messages.EmbeddingResponse)


def request(
    order: embedding_messages.EmbeddingCommand | None, *steps: AppliedStep
) -> embedding_messages.EmbeddingRequest:
    return embedding_messages.EmbeddingRequest({0: RecentSteps(steps[-1].step if steps else 0, steps)}, order)


def gradient(
    worker: int, value: float, *, slot: int = embedding_messages.STEP_GRADIENT_SLOT, deaths: int = 0
) -> embedding_messages.StoreGradients:
    """Returns a gradient of ``IDS`` with this value everywhere, for SGD with a learning rate of 1."""
    settings = optimizers.encode_hyperparameters(
        optimizers.get_hyperparameters(torch.optim.SGD([torch.zeros(1)], lr=1.0))
    )
    values = torch.full((len(IDS), SPEC.embedding_dim), value, dtype=torch.float64)
    (pieces,), _ = split_gradient(GROUP, gradient_of_one_table(IDS.numpy(), np.ones(3, np.int64), values), 1, 2)
    gradients = {0: embedding_messages.GroupGradient({0: 0}, pieces)}
    return embedding_messages.StoreGradients(0, worker, deaths, slot, "SGD", settings, gradients)


def new_server(directory: Path) -> EmbeddingServer:
    return EmbeddingServer(0, embedding_messages.ServerFiles(os.fsencode(directory)))


def _responses_to(asked: Sequence[bytes]) -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        server, snapshots = new_server(Path(directory)), {}
        return [server.handle_request(bytearray(one), snapshots) for one in asked]


def _conversation(messages: Sequence[bytes]) -> bytes:
    return msgspec.msgpack.encode([worker_messages.Saying(1, b"", one) for one in messages])


def _encode_requests(orders: Sequence[embedding_messages.EmbeddingCommand]) -> list[bytes]:
    """Returns the requests that train one step, and then those with these orders."""
    begin = [OPEN, gradient(0, 1.0), gradient(1, 2.0)]
    asked = [*map(request, begin), *(request(order, AppliedStep(1, {0: 1.0, 1: 3.0})) for order in orders)]
    return [*map(msgspec.msgpack.encode, asked)]


_READS = [embedding_messages.ReadRows([QUERY], is_prefetched) for is_prefetched in (False, True)]
_SNAPSHOT = [
    embedding_messages.OpenSnapshot(0),
    embedding_messages.ReadSnapshotChunk(0),
    embedding_messages.ReadSnapshotChunk(0),
]


@cache
def requests() -> list[bytes]:
    head, records, _ = map(_RESPONSE_DECODER.decode, _responses_to(_encode_requests(_SNAPSHOT))[-3:])
    restore = embedding_messages.RestoreRecords(1, head.encoded_metadata, head.record_bytes, records.records)
    saved = [
        embedding_messages.TakeSnapshots(1, [0]),
        embedding_messages.OpenSnapshot(0, 1, head.position),
        embedding_messages.ReadSnapshotChunk(0),
    ]
    filled = [
        embedding_messages.OpenGroup(1, [1], ["films"], [SPEC], 1, 0, num_partitions=2),
        restore,
        embedding_messages.TableStatus(1, embedding_messages.TABLE_FILLED),
    ]
    filled += [
        embedding_messages.PrefetchRows([QUERY]),
        embedding_messages.ReadRows([embedding_messages.RowQuery(1, QUERY.keys)]),
    ]
    measured = [gradient(0, 1.0, slot=1), embedding_messages.GetRowGradientNorm(0, 1, {0: 1.0}, [0], 2.0)]
    return [_conversation(_encode_requests(orders)) for orders in (_READS, saved, filled, measured)]


def feed_server(data: bytes) -> None:
    """A server must answer each request, if only with an error."""
    for answer in _responses_to([one.message for one in worker_messages._read(data)]):
        _RESPONSE_DECODER.decode(answer)


@cache
def responses() -> list[bytes]:
    return [_conversation(_responses_to(_encode_requests([*_READS, *_SNAPSHOT]))[-5:])]


class _ReplayClient(embedding_client.EmbeddingClient):
    """A client whose socket is a list of answers."""

    def __init__(self, given: Sequence[bytes]) -> None:
        super().__init__([embedding_messages.EmbeddingServerAddress("", b"", None)], b"")
        self._given = iter(given)

    def _send(self, server: int, request: bytes) -> None: ...

    def _receive(self, server: int) -> bytearray:
        return bytearray(next(self._given, b""))


def feed_client(data: bytes) -> None:
    client = _ReplayClient([one.message for one in worker_messages._read(data)])
    (reader := RemoteRowReader(client, 2, lambda: None)).add_group(GROUP)
    for _ in _READS:
        reader.read(0, IDS)
    head, pieces = client.read_snapshot(0, 0)
    assert sum(map(len, pieces)) == head.num_rows
