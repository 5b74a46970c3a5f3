"""Trains the model of task.py in one process, in plain PyTorch, on the batches that a run has recorded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

import torch

from tests.support.thresholds import task

Weights = Mapping[str, torch.Tensor]
# Of a tensor's largest change in training. One wrong gradient in a hundred steps makes about 0.01.
_TOLERANCE = 1e-3


@dataclass(frozen=True)
class Expected:
    initial_weights: Weights
    copy: Weights
    weights: Weights
    gradient_norms: list[float]


def train(
    model: task.Model, optimizer_name: str, steps: Sequence[Sequence[dict]], local_steps: int, *, rescales: bool
) -> Expected:
    """Trains on each step's batches combined. With ``local_steps``, trains a model for each worker instead, and
    averages these after so many steps."""
    initial_weights, copy, norms = task.copy_weights(model), {}, []
    models = [model, *(deepcopy(model) for _ in steps[0][1:] if local_steps)]
    optimizers = [task.make_optimizer(each, optimizer_name) for each in models]
    for number, records in enumerate(steps, 1):
        (epoch,) = {record["epoch"] for record in records}
        if epoch > task.COPIED_EPOCH and not copy:
            copy = task.copy_weights(model)
        batches = [torch.tensor(record["samples"]) for record in records]
        for each, optimizer, samples in zip(
            models, optimizers, batches if local_steps else [torch.cat(batches)], strict=True
        ):
            task.compute_gradients(each, samples, epoch)
            if rescales:
                task.rescale_gradients(each, epoch)
            optimizer.step()
        if model.first.weight.requires_grad:
            norms.append(task.measure_gradient(model))
        if local_steps and number % local_steps == 0:
            _average(models)
    return Expected(initial_weights, copy, model.state_dict(), norms)


@torch.no_grad()
def _average(models: Sequence[task.Model]) -> None:
    for parameters in zip(*(model.parameters() for model in models), strict=True):
        mean = torch.stack(parameters).mean(0)
        for parameter in parameters:
            parameter.copy_(mean)


def assert_same_training(actual: Weights, expected: Weights, initial: Weights) -> None:
    """Compares each value, relative to the change that training has made, and allows for its own rounding."""
    assert actual.keys() == expected.keys()
    for name, values in expected.items():
        tolerance = _TOLERANCE * float((values - initial[name]).abs().max())
        torch.testing.assert_close({name: actual[name]}, {name: values}, atol=tolerance, rtol=2e-6)
