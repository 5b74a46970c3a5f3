"""Sends a request to a row server."""

from __future__ import annotations

from typing import Any

import msgspec

from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.embedding_server import RowServer
from paceline.protocol.applied_steps import AppliedStep
from tests.fuzz.row_messages import request


def ask(server: RowServer, order: said.RowOrder | None, *steps: AppliedStep) -> Any:
    answer = server.answer(bytearray(msgspec.msgpack.encode(request(order, *steps))), {})
    return msgspec.msgpack.decode(answer, type=said.RowAnswer)
