"""Sends a request to an embedding server."""

from __future__ import annotations

from typing import Any

import msgspec

from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer
from paceline.protocol.applied_steps import AppliedStep
from tests.fuzz.embedding_conversations import request


def send_request(
    server: EmbeddingServer, command: embedding_messages.EmbeddingCommand | None, *steps: AppliedStep
) -> Any:
    response = server.handle_request(bytearray(msgspec.msgpack.encode(request(command, *steps))), {})
    return msgspec.msgpack.decode(response, type=embedding_messages.EmbeddingResponse)
