"""Claims about one embedding server in this process, and about the steps that requests name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch

from paceline.extensions.embeddings.servers import embedding_messages
from paceline.extensions.embeddings.servers.embedding_server import EmbeddingServer
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_to_tensor, tensor_to_bytes
from paceline.protocol.applied_steps import AppliedStep, RecentSteps, steps_to_apply
from tests.fuzz.embedding_conversations import IDS, SPEC, gradient
from tests.support.embeddings.requests import send_request

FIRST, SECOND, THIRD = AppliedStep(1, {0: 1.0, 1: 3.0}), AppliedStep(2, {1: 5.0}), AppliedStep(3, {})


def value(server: EmbeddingServer, *steps: AppliedStep) -> float:
    (part,) = send_request(
        server, embedding_messages.ReadRows([embedding_messages.RowQuery(0, tensor_to_bytes(IDS))]), *steps
    ).results
    return bytes_to_tensor(part.values, torch.float64).unique().item()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EmbeddingServer]:
    """Has the gradients 4 of worker 0, and 8 of worker 1."""
    with closing(EmbeddingServer(0, tmp_path)) as new_server:
        for order in (embedding_messages.OpenTable(0, "users", SPEC, 0, 0), gradient(0, 4.0), gradient(1, 8.0)):
            assert not isinstance(send_request(new_server, order), embedding_messages.RequestFailed)
        yield new_server


def test_recent_steps_keep_latest_steps_and_first_seen_weights() -> None:
    newer = RecentSteps(3, (AppliedStep(2, {0: 9.0}), THIRD))
    assert RecentSteps(2, (FIRST, SECOND)).merge_newer(newer, 2) == RecentSteps(3, (SECOND, THIRD))
    assert newer.merge_newer(RecentSteps(1, (FIRST,)), 2) == newer


def test_steps_are_applied_only_without_gap() -> None:
    recent = RecentSteps(3, (SECOND, THIRD))
    assert [steps_to_apply(applied, recent) for applied in range(5)] == [None, [SECOND, THIRD], [THIRD], [], []]
    assert steps_to_apply(2, RecentSteps(2**62, (THIRD,))) is None


def test_gradient_is_applied_once_with_weight_when_step_is_named(server: EmbeddingServer) -> None:
    assert [value(server), value(server, FIRST), value(server, FIRST)] == [0.0, -7.0, -7.0]


def test_new_gradient_replaces_previous_only_after_step(server: EmbeddingServer) -> None:
    send_request(server, gradient(1, 100.0), FIRST)
    assert value(server, SECOND, THIRD) == -107.0


def test_restarted_server_keeps_gradients_and_steps(server: EmbeddingServer, tmp_path: Path) -> None:
    send_request(server, gradient(1, 100.0), FIRST)
    server.close()
    with closing(EmbeddingServer(0, tmp_path)) as new:
        assert value(new, FIRST, SECOND) == -107.0


def test_norm_uses_average_and_changes_nothing(server: EmbeddingServer) -> None:
    for worker in (0, 1):
        send_request(server, gradient(worker, worker + 1.0, slot=1))
    assert (
        send_request(server, embedding_messages.GetRowGradientNorm(0, 1, FIRST.worker_weights, [0], 1.0)).norm
        == 6 * 1.75
    )
    assert value(server, FIRST) == -7.0


def test_missing_step_missing_gradient_and_replaced_worker_are_errors(server: EmbeddingServer) -> None:
    send_request(server, gradient(1, 8.0, deaths=1))
    assert "has not heard of the next one" in str(send_request(server, None, SECOND))
    assert "worker 2, which has sent none" in str(send_request(server, None, AppliedStep(1, {2: 1.0})))
    assert "has taken the place of worker 1" in str(send_request(server, gradient(1, 50.0)))
    assert value(server, FIRST) == -7.0
