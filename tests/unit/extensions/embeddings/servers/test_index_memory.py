"""Claims about the warning that a table's index outgrows the memory."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

import paceline
from paceline.extensions.embeddings import row_store
from paceline.extensions.embeddings.memory_budget import MemoryBudget
from paceline.extensions.embeddings.servers import embedding_messages
from paceline.protocol.applied_steps import AppliedStep
from tests.fuzz.embedding_conversations import OPEN, QUERY, gradient, new_server
from tests.support.embeddings.requests import send_request


@pytest.mark.slow
def test_memory_warning_is_issued_once_before_index_doubles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_store, "_budget_of_process", MemoryBudget(14_000_000))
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


def test_server_sends_memory_warning_with_rows(tmp_path: Path) -> None:
    server = new_server(tmp_path)
    send_request(server, replace(OPEN, memory_limit_bytes=1000))
    send_request(server, gradient(0, 4.0))
    response = send_request(server, embedding_messages.ReadRows([QUERY]), AppliedStep(1, {0: 1.0}))
    assert {(table, "outgrowing" in warning.what) for table, warning in response.warnings} == {(0, True)}
