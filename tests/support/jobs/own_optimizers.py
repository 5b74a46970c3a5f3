"""Optimizers as users write them, without torch's SGD or Adam as a base class."""

from __future__ import annotations

import torch
from torch import optim


class _PerParameter(optim.Optimizer):
    def __init__(self, parameters, lr=0.02):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter -= self.compute_update(parameter, self.state[parameter], group["lr"])


class CustomSGD(_PerParameter):
    def compute_update(self, parameter, state, lr):
        state["velocity"] = 0.9 * state.get("velocity", 0) + lr * parameter.grad
        return state["velocity"]


class CustomAdamW(_PerParameter):
    """Has no bias correction. Its decay is an attribute, which a proxy's optimizer lacks."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self._decay = 0.1

    def compute_update(self, parameter, state, lr):
        state["m"] = 0.9 * state.get("m", 0) + 0.1 * parameter.grad
        state["v"] = 0.99 * state.get("v", 0) + 0.01 * parameter.grad.square()
        return lr * (state["m"] / (state["v"].sqrt() + 1e-6) + self._decay * parameter)


class DistanceOverGradients(_PerParameter):
    """Tunes its own rate: the steps grow with the distance from the first weights."""

    def compute_update(self, parameter, state, lr):
        distance = (parameter - state.setdefault("start", parameter.clone())).norm() + 1e-4
        state["squares"] = state.get("squares", 0) + parameter.grad.square().sum()
        return lr * distance * parameter.grad / state["squares"].sqrt()
