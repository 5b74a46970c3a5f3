"""Which optimizers get the factor of ``--scale-lr auto``."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn, optim

from paceline.core.params.optimizer_family import detect_family
from paceline.protocol.lr_scaling import OptimizerFamily
from tests.support.jobs.own_optimizers import CustomAdamW, CustomSGD, DistanceOverGradients


class ClippingSGD(optim.SGD):
    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
        super().step()


class TuningAdam(optim.Adam):
    def step(self):
        group = self.param_groups[0]
        group["lr"] += 1e-9 * group["params"][0].grad.norm().item()
        super().step()


class NoisyAdam(optim.Adam):
    """Has state outside ``state``, and draws random numbers."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.draws = []
        self.total = torch.zeros(())

    def step(self):
        self.draws.append(torch.rand(()))
        self.total += 1
        super().step()


class LibraryRMSprop(optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                square = self.state[parameter].setdefault("square", torch.zeros_like(parameter))
                square.lerp_(parameter.grad.square(), 0.1)
                parameter -= group["lr"] * parameter.grad / (square.sqrt() + 1e-8)


CLASSES = {
    OptimizerFamily.SGD: [optim.SGD, ClippingSGD, CustomSGD],
    OptimizerFamily.ADAM: [
        *(optim.AdamW, optim.SparseAdam, optim.Adamax, optim.NAdam, optim.RAdam),
        *(CustomAdamW, NoisyAdam),
    ],
    OptimizerFamily.OTHER: [
        optim.RMSprop,
        partial(optim.RMSprop, momentum=0.9, weight_decay=0.01),
        LibraryRMSprop,
        optim.ASGD,
        optim.Rprop,
        optim.Adagrad,
        optim.Adadelta,
        optim.Adafactor,
        optim.LBFGS,
        DistanceOverGradients,
        TuningAdam,
    ],
}


@pytest.mark.parametrize(("family", "make"), [(family, make) for family, each in CLASSES.items() for make in each])
def test_family_follows_behaviour_even_at_start_of_warm_up(family, make):
    optimizer = make(nn.Linear(2, 2).parameters())
    optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    assert detect_family(optimizer) is family


def test_trial_steps_change_neither_optimizer_nor_random_numbers():
    optimizer = NoisyAdam(nn.Linear(2, 2).parameters())
    random_state = torch.get_rng_state()
    detect_family(optimizer)
    assert (optimizer.state, optimizer.draws, optimizer.total) == ({}, [], 0)
    assert torch.equal(torch.get_rng_state(), random_state)
