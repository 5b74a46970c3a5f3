"""Claims about the warning that a table's index outgrows the memory."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import torch

import paceline
from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.embedding_server import RowServer
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of
from paceline.protocol.applied_steps import AppliedStep
from paceline.system import machine_limits
from tests.fuzz.row_messages import IDS, SPEC, gradient
from tests.support.embeddings.requests import ask


def leave_memory(kilobytes: int, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "meminfo").write_text(f"MemAvailable: {kilobytes} kB\n")
    monkeypatch.setattr(machine_limits, "_PROC", directory)


def test_the_warning_comes_once_before_the_index_doubles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leave_memory(28_000, tmp_path, monkeypatch)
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


def test_a_server_sends_the_warning_with_the_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leave_memory(1, tmp_path, monkeypatch)
    with closing(RowServer(0, tmp_path)) as server:
        ask(server, said.OpenTable(0, "users", SPEC, 0, 0))
        ask(server, gradient(0, 4.0))
        (part,) = ask(server, said.ReadRows([said.WantedRows(0, bytes_of(IDS))]), AppliedStep(1, {0: 1.0})).parts
    assert ["outgrowing" in one.what for one in part.warnings] == [True]
