"""Conversations with a row server, for ``tests/fuzz/decoders.py``: a worker's requests, and a server's answers."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import closing
from functools import cache
from pathlib import Path

import msgspec
import torch

from paceline.core.params import optimizers
from paceline.errors import PacelineError
from paceline.extensions.embeddings.servers import embedding_client
from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.embedding_server import RowServer
from paceline.extensions.embeddings.servers.remote_rows import FetchedRows, _fetch
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of
from paceline.extensions.embeddings.table_spec import TableSpec
from paceline.protocol.applied_steps import AppliedStep, RecentSteps
from paceline.protocol.frame import FrameError
from tests.fuzz import worker_messages

REFUSES = (FrameError, PacelineError)
SPEC, IDS = TableSpec(2, "float64", 7, 0.0, expire_steps=50), torch.tensor([-5, 3, 2**40])
_ANSWERS = msgspec.msgpack.Decoder(said.RowAnswer)


def request(order: said.RowOrder | None, *steps: AppliedStep) -> said.RowRequest:
    return said.RowRequest({0: RecentSteps(steps[-1].number if steps else 0, steps)}, order)


def gradient(worker: int, value: float, *, slot: int = said.FOR_STEP, deaths: int = 0) -> said.StoreGradients:
    """Returns a gradient of ``IDS`` with this value everywhere, for SGD with a learning rate of 1."""
    settings = optimizers.encode(optimizers.settings(torch.optim.SGD([torch.zeros(1)], lr=1.0)))
    values, counts = torch.full((len(IDS), SPEC.width), value, dtype=torch.float64), torch.ones_like(IDS)
    one = said.TableGradient(0, bytes_of(IDS), bytes_of(values), None, bytes_of(counts), "SGD", settings)
    return said.StoreGradients(0, worker, deaths, slot, [one])


def _answers_to(asked: Sequence[bytes]) -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory, closing(RowServer(0, Path(directory))) as server:
        own: dict = {}
        try:
            return [server.answer(bytearray(one), own) for one in asked]
        finally:
            server.release(own)


def _conversation(messages: Sequence[bytes]) -> bytes:
    return msgspec.msgpack.encode([worker_messages.Saying(1, b"", one) for one in messages])


def _ask(orders: Sequence[said.RowOrder]) -> list[bytes]:
    """Returns the requests that train one step, and then those with these orders."""
    begin = [said.OpenTable(0, "users", SPEC, 0, 0), gradient(0, 1.0), gradient(1, 2.0)]
    asked = [*map(request, begin), *(request(order, AppliedStep(1, {0: 1.0, 1: 3.0})) for order in orders)]
    return [*map(msgspec.msgpack.encode, asked)]


_READS = [said.ReadRows([said.WantedRows(0, bytes_of(IDS), since)]) for since in (None, 0)]
_SNAPSHOT = [said.BeginSnapshot(0), said.TakeRecords(0), said.TakeRecords(0)]


@cache
def requests() -> list[bytes]:
    head, records, _ = map(_ANSWERS.decode, _answers_to(_ask(_SNAPSHOT))[-3:])
    restore = said.RestoreRecords(1, head.head, head.record_bytes, records.records)
    saved = [said.KeepSnapshots(1, [0]), said.BeginSnapshot(0, 1), said.TakeRecords(0)]
    filled = [said.OpenTable(1, "films", SPEC, 1, 0), restore, said.TableStatus(1, said.FILLED)]
    filled += [said.ReadRows([said.WantedRows(1, bytes_of(IDS))])]
    measured = [gradient(0, 1.0, slot=1), said.RowNorm(0, 1, {0: 1.0}, [0], 2.0)]
    return [_conversation(_ask(orders)) for orders in (_READS, saved, filled, measured)]


def feed_server(data: bytes) -> None:
    """A server must answer each request, if only with an error."""
    for answer in _answers_to([one.message for one in worker_messages._read(data)]):
        _ANSWERS.decode(answer)


@cache
def answers() -> list[bytes]:
    return [_conversation(_answers_to(_ask([*_READS, *_SNAPSHOT]))[-5:])]


class _Replayed(embedding_client.RowClient):
    """A client whose socket is a list of answers."""

    def __init__(self, given: Sequence[bytes]) -> None:
        super().__init__([said.RowAddress("", b"", None)], b"")
        self._given = iter(given)

    def _send(self, server: int, request: bytes) -> None: ...

    def _receive(self, server: int) -> bytearray:
        return bytearray(next(self._given, b""))


def feed_client(data: bytes) -> None:
    client, rows = _Replayed([one.message for one in worker_messages._read(data)]), FetchedRows(SPEC, IDS, 1)
    for _ in _READS:
        _fetch(client, {0: rows})
    head, pieces = client.snapshot(0, 0)
    assert sum(map(len, pieces)) == head.rows
