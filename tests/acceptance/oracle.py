"""Trains in one process with plain PyTorch, on the batches that a run's workers have recorded."""

from __future__ import annotations

import copy
from collections import defaultdict

import torch
from torch.utils.data import default_collate

from tests.acceptance.scripts.problems import EPOCHS, Regression, TextClassification

Problem = Regression | TextClassification
Weights = dict[str, torch.Tensor]
TOLERANCE = 3e-5  # of the distance between the first and the last weights


def assert_equals_one_process(weights: Weights, problem: Problem, batches: list[dict]) -> None:
    """Also asserts that the comparison would notice a single wrong sample in a single step."""
    steps = merge_batches(batches, len(problem.dataset))
    expected = train(problem, steps)
    middle = steps[len(steps) // 2]
    middle[0] = (middle[0] + 1) % len(problem.dataset)
    initial, wrong = problem.model.state_dict(), train(problem, steps)
    error, wrong_error = (distance(each, expected) / distance(initial, expected) for each in (weights, wrong))
    print(f"{len(steps)} steps: the run differs by {error:.1e}, and a wrong sample by {wrong_error:.1e}")
    assert error < TOLERANCE < wrong_error / 3


def assert_learns_like_one_process(weights: Weights, problem: Problem, batches: list[dict]) -> None:
    """For a run with local steps, a codec or a scaled learning rate."""
    expected = train(problem, merge_batches(batches, len(problem.dataset)))
    initial, reached, goal = (evaluate(problem, each) for each in (problem.model.state_dict(), weights, expected))
    print(f"the loss has fallen from {initial:.4f} to {reached:.4f}, and in one process to {goal:.4f}")
    assert initial - reached > 0.9 * (initial - goal) > 0.3 * initial


def merge_batches(batches: list[dict], num_samples: int) -> list[list[int]]:
    """Returns the samples of each step, after asserting that each epoch has each sample once. Leaves out the batches
    with which a restarted script passes through finished epochs and steps."""
    epoch_by_step = dict(sorted((batch["step"], batch["epoch"]) for batch in batches))
    batches = [batch for batch in batches if batch["epoch"] == epoch_by_step[batch["step"]]]
    first_records = {(batch["step"], batch["rank"]): batch for batch in reversed(batches)}
    by_step, by_epoch = defaultdict(list), defaultdict(list)
    for (step, _), batch in sorted(first_records.items()):
        by_step[step] += batch["samples"]
        by_epoch[batch["epoch"]] += batch["samples"]
    assert sorted(by_epoch) == [*range(EPOCHS)]
    for epoch, samples in by_epoch.items():
        assert sorted(samples) == [*range(num_samples)], f"epoch {epoch}"
    return [*by_step.values()]


def train(problem: Problem, steps: list[list[int]]) -> Weights:
    has_trainer_defaults = isinstance(problem, TextClassification)
    model = copy.deepcopy(problem.model)
    decay = 0.0 if has_trainer_defaults else 0.01
    optimizer = torch.optim.AdamW(model.parameters(), lr=problem.learning_rate, weight_decay=decay, fused=True)
    for step, samples in enumerate(steps):
        optimizer.zero_grad()
        problem.compute_loss(model, default_collate([problem.dataset[sample] for sample in samples])).backward()
        if has_trainer_defaults:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.param_groups[0]["lr"] = problem.learning_rate * (1 - step / len(steps))
        optimizer.step()
    return model.state_dict()


def evaluate(problem: Problem, weights: Weights) -> float:
    model = copy.deepcopy(problem.model)
    model.load_state_dict(weights)
    return problem.compute_loss(model, default_collate([*problem.dataset])).item()


def distance(first: Weights, second: Weights) -> float:
    assert first.keys() == second.keys()
    return torch.stack([(first[name] - second[name]).double().norm() for name in first]).norm().item()
