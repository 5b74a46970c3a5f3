"""Claims about the stages that have the same layers for different workers."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from paceline.extensions.layouts.hosts.stage_commands import StageStep
from paceline.extensions.layouts.hosts.stage_replicas import PrimaryStageReplica, SecondaryStageReplica
from paceline.network.tensor_channel import TensorChannel
from paceline.network.tensor_commands import GradientNormRequest

ALL = bytes([1, 1, 1, 1])  # the stage has the last two of these four parameters


class Stages:
    """Worker 0's stage in this thread, and those of workers 1 and 2."""

    def __init__(self) -> None:
        pairs = {worker: TensorChannel.create_pair() for worker in (1, 2)}
        self.lines = [line for pair in pairs.values() for line in pair]
        self.values = {worker: [torch.full((2,), float(worker)), torch.zeros(3)] for worker in range(3)}
        self.server = PrimaryStageReplica(
            {w: ends[0] for w, ends in pairs.items()}, self.values[0], slice(2, 4), self.answer
        )
        self.siblings = {w: SecondaryStageReplica(ends[1], self.values[w]) for w, ends in pairs.items()}
        self.gradients: list[Tensor | None] = []

    def answer(self, asked: GradientNormRequest | StageStep, gradients: list[Tensor | None]) -> float:
        """Steps as SGD with a rate of 1, or returns the sum of all values."""
        self.gradients = gradients
        if isinstance(asked, GradientNormRequest):
            return sum(float(gradient.sum()) for gradient in gradients if gradient is not None)
        for value, gradient in zip(self.values[0], gradients, strict=True):
            if gradient is not None:
                value -= gradient
        return 0.0


@pytest.fixture
def stages() -> Iterator[Stages]:
    made = Stages()
    shared = [threading.Thread(target=sibling.sync_initial_parameters) for sibling in made.siblings.values()]
    for thread in shared:
        thread.start()
    made.server.sync_initial_parameters()
    for thread in shared:
        thread.join()
    yield made
    for line in made.lines:
        line.close()


def gradients(value: float) -> list[Tensor | None]:
    return [torch.full((2,), value), None if value == 3 else torch.full((3,), value)]


def test_replicas_start_with_parameters_of_worker_0(stages: Stages) -> None:
    for values in stages.values.values():
        assert values[0].tolist() == [0, 0]


def test_step_gives_weighted_average_to_all_replicas(stages: Stages) -> None:
    asked = StageStep(0, [], ALL, {0: 1.0, 1: 3.0})
    idle = threading.Thread(target=lambda: stages.siblings[2].receive(stages.siblings[2].channels[0]))
    other = threading.Thread(target=lambda: stages.siblings[1].average_then_step_or_norm(asked, gradients(8)))
    idle.start()
    other.start()
    stages.server.average_then_step_or_norm(asked, gradients(4))
    other.join()
    idle.join()
    for values in stages.values.values():
        assert values[0].tolist() == [-7, -7]


def test_step_without_worker_0_also_updates_worker_0(stages: Stages) -> None:
    asked = {1: StageStep(0, [], ALL, {1: 1.0, 2: 1.0}), 2: StageStep(0, [], bytes([1, 1, 1, 0]), {1: 1.0, 2: 1.0})}
    others = [
        threading.Thread(
            target=stages.siblings[worker].average_then_step_or_norm, args=(asked[worker], gradients(value))
        )
        for worker, value in ((1, 2.0), (2, 3.0))
    ]
    for thread in others:
        thread.start()
    stages.server.receive(stages.server.channels[1])
    for thread in others:
        thread.join()
    for values in stages.values.values():
        assert values[0].tolist() == [-2.5, -2.5]
        assert values[1].tolist() == [-1, -1, -1]  # worker 2 has no gradient for it: zero


def test_all_replicas_get_norm_of_mean_gradient(stages: Stages) -> None:
    asked, found = GradientNormRequest(2.0, ALL, {0: 1.0, 2: 1.0}), []
    other = threading.Thread(
        target=lambda: found.append(stages.siblings[2].average_then_step_or_norm(asked, gradients(6)))
    )
    other.start()
    found.append(stages.server.average_then_step_or_norm(asked, gradients(2)))
    other.join()
    assert found == [20, 20]
