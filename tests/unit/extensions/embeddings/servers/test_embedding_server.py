"""Claims about one row server in this process, and about the steps that requests name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch

from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers.embedding_server import RowServer
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of, tensor_of
from paceline.protocol.applied_steps import AppliedStep, RecentSteps, steps_to_apply
from tests.fuzz.row_messages import IDS, SPEC, gradient
from tests.support.embeddings.requests import ask

FIRST, SECOND, THIRD = AppliedStep(1, {0: 1.0, 1: 3.0}), AppliedStep(2, {1: 5.0}), AppliedStep(3, {})


def value(server: RowServer, *steps: AppliedStep) -> float:
    (part,) = ask(server, said.ReadRows([said.WantedRows(0, bytes_of(IDS))]), *steps).parts
    return tensor_of(part.values, torch.float64).unique().item()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RowServer]:
    """Has the gradients 4 of worker 0, and 8 of worker 1."""
    with closing(RowServer(0, tmp_path)) as one:
        for order in (said.OpenTable(0, "users", SPEC, 0, 0), gradient(0, 4.0), gradient(1, 8.0)):
            assert not isinstance(ask(one, order), said.RequestFailed)
        yield one


def test_recent_steps_keep_the_newest_and_the_weights_that_were_known_first() -> None:
    newer = RecentSteps(3, (AppliedStep(2, {0: 9.0}), THIRD))
    assert RecentSteps(2, (FIRST, SECOND)).followed_by(newer, 2) == RecentSteps(3, (SECOND, THIRD))
    assert newer.followed_by(RecentSteps(1, (FIRST,)), 2) == newer


def test_steps_are_applied_only_without_a_gap() -> None:
    recent = RecentSteps(3, (SECOND, THIRD))
    assert [steps_to_apply(applied, recent) for applied in range(5)] == [None, [SECOND, THIRD], [THIRD], [], []]
    assert steps_to_apply(2, RecentSteps(2**62, (THIRD,))) is None


def test_a_gradient_counts_once_with_its_weight_when_a_request_names_its_step(server: RowServer) -> None:
    assert [value(server), value(server, FIRST), value(server, FIRST)] == [0.0, -7.0, -7.0]


def test_a_new_gradient_replaces_the_last_only_after_its_step(server: RowServer) -> None:
    ask(server, gradient(1, 100.0), FIRST)
    assert value(server, SECOND, THIRD) == -107.0


def test_a_new_process_continues_with_the_gradients_and_steps_of_the_last(server: RowServer, tmp_path: Path) -> None:
    ask(server, gradient(1, 100.0), FIRST)
    server.close()
    with closing(RowServer(0, tmp_path)) as new:
        assert value(new, FIRST, SECOND) == -107.0


def test_a_norm_is_of_the_average_and_changes_nothing(server: RowServer) -> None:
    for worker in (0, 1):
        ask(server, gradient(worker, worker + 1.0, slot=1))
    assert ask(server, said.RowNorm(0, 1, FIRST.weights, [0], 1.0)).norm == 6 * 1.75
    assert value(server, FIRST) == -7.0


def test_a_missing_step_a_missing_gradient_and_a_replaced_worker_are_errors(server: RowServer) -> None:
    ask(server, gradient(1, 8.0, deaths=1))
    assert "has not heard of the next one" in str(ask(server, None, SECOND))
    assert "worker 2, which has sent none" in str(ask(server, None, AppliedStep(1, {2: 1.0})))
    assert "has taken the place of worker 1" in str(ask(server, gradient(1, 50.0)))
    assert value(server, FIRST) == -7.0
