"""Claims about the warning that a table's index outgrows the memory."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import torch

import paceline
from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer
from paceline.extensions.embeddings.servers.tensor_encoding import tensor_to_bytes
from paceline.protocol.applied_steps import AppliedStep
from paceline.system import host_limits
from tests.fuzz.embedding_conversations import IDS, SPEC, gradient
from tests.support.embeddings.requests import send_request


def fake_free_memory(kilobytes: int, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "meminfo").write_text(f"MemAvailable: {kilobytes} kB\n")
    monkeypatch.setattr(host_limits, "_PROC", directory)


def test_memory_warning_is_issued_once_before_index_doubles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_free_memory(28_000, tmp_path, monkeypatch)
    table, size = paceline.Embedding(1), 100_000
    optimizer = torch.optim.SGD(table.parameters(), lr=0.1)

    def train(steps: range) -> None:
        for step in steps:
            optimizer.zero_grad()
            table(torch.arange(size) + step * size).sum().backward()
            optimizer.step()

    train(range(6))
    with pytest.warns(UserWarning, match="outgrowing the memory for its index"):
        train(range(6, 7))  # an index of 8 MB holds 786,432 rows
    train(range(7, 14))


def test_server_sends_memory_warning_with_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_free_memory(1, tmp_path, monkeypatch)
    with closing(EmbeddingServer(0, tmp_path)) as server:
        send_request(server, embedding_messages.OpenTable(0, "users", SPEC, 0, 0))
        send_request(server, gradient(0, 4.0))
        (part,) = send_request(
            server,
            embedding_messages.ReadRows([embedding_messages.RowQuery(0, tensor_to_bytes(IDS))]),
            AppliedStep(1, {0: 1.0}),
        ).results
    assert ["outgrowing" in warning.what for warning in part.warnings] == [True]
