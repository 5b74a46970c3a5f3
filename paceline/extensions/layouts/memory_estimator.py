"""Estimates the memory of each pipeline stage by a dry run of the user's script, up to its first backward pass.

Parameters are torch's fake tensors: they have a shape and a dtype, but no memory, and nothing is computed with them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses import FakeTensorMode

from paceline.errors import ConfigError
from paceline.extensions.layouts.layer_tracing import propose
from paceline.extensions.layouts.layers import LayerCall, compute
from paceline.extensions.layouts.layout_memory import MemoryEstimate, divide
from paceline.extensions.layouts.pipelined_model import PipelinedModel, forget, spread


class BackwardBegins(SystemExit):
    """Ends the script at its first backward pass. The script's ``finally`` blocks still run."""


class _Saved:
    """A tensor that autograd saves for the backward pass. ``process``: 0 for the worker, k for stage k."""

    def __init__(self, process: int, tensor: Tensor) -> None:
        self.process, self.tensor = process, tensor


class MemoryEstimator:
    """Measures the memory that the models of a script need if each is spread over ``stages`` processes."""

    def __init__(self, stages: int) -> None:
        self._stages = stages
        self._spreads: list[tuple[nn.Module, PipelinedModel]] = []
        self._saved: weakref.WeakSet[_Saved] = weakref.WeakSet()
        self._activations = [0] * stages
        self.has_parameters = False  # True once a module has a fake parameter

    @contextmanager
    def without_values(self) -> Iterator[None]:
        """Makes all new parameters fake tensors, and raises BackwardBegins when the first backward pass begins."""
        mode, register = FakeTensorMode(allow_non_fake_inputs=True), nn.Module.register_parameter
        backward = torch.autograd.backward

        def register_fake(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
            register(module, name, parameter)
            if type(parameter) is nn.Parameter:
                self.has_parameters = True
                module._parameters[name] = mode.from_tensor(parameter)  # type: ignore[assignment]  # keeps weight ties

        def stop(*_: Any, **__: Any) -> None:
            self.measure()
            raise BackwardBegins

        nn.Module.register_parameter = register_fake  # type: ignore[assignment]
        torch.autograd.backward = stop
        try:
            with self._kept_for(0):
                yield
        finally:
            nn.Module.register_parameter = register  # type: ignore[method-assign]
            torch.autograd.backward = backward
            for model, _ in self._spreads:
                forget(model)

    def rehearse_model(self, model: nn.Module, tell: Callable[[str], None]) -> None:
        """Assigns the model's layers to pipeline stages as in a real run, but computes all layers in this process.
        Raises ConfigError."""
        if any(parameter.device.type != "cpu" for parameter in model.parameters()):
            raise ConfigError(f"{type(model).__name__} is on a GPU, and only the memory of CPUs is planned")
        its = spread(model, self._stages, 1, tell)
        its.compute = partial(self._compute, its)  # type: ignore[method-assign]
        its.choose = partial(propose, stages=self._stages, apart=False)  # type: ignore[method-assign]
        self._spreads.append((model, its))

    def measure(self) -> None:
        """Adds up the bytes that autograd has saved for the layers of each process, without parameters. Tensors that
        share memory count once."""
        parameters = {p.untyped_storage()._cdata for model, _ in self._spreads for p in model.parameters()}
        found: dict[int, tuple[int, int]] = {}
        for saved in self._saved:
            storage = saved.tensor.untyped_storage()
            if storage._cdata not in parameters:
                process, _ = found.get(storage._cdata, (saved.process, 0))
                found[storage._cdata] = min(process, saved.process), storage.nbytes()
        self._activations = [sum(size for at, size in found.values() if at == k) for k in range(self._stages)]

    def needs(self, parameters: Collection[Tensor]) -> list[MemoryEstimate]:
        """Returns the memory that each process needs for these parameters and one batch's activations, the worker
        first. Empty if no model has been trained yet."""
        shares = [share for model, its in self._spreads if (share := its.shares())]
        if not shares:
            return []
        used = [
            {id(p) for share in shares for layer in share[stage][0] for p in layer.module.parameters()}
            for stage in range(1, self._stages)
        ]
        sizes = {id(parameter): parameter.nbytes for parameter in parameters}
        frozen = [id(parameter) for parameter in parameters if not parameter.requires_grad]
        values, gradients = divide(sizes, used), divide(sizes | dict.fromkeys(frozen, 0), used)
        return [
            MemoryEstimate(
                process=f"stage {stage}" if stage else "worker",
                layers=", ".join(share[stage][1] for share in shares),
                work=shares[0][stage][2],
                parameters_bytes=values[stage][0],
                gradients_bytes=gradients[stage][1],
                activations_bytes=self._activations[stage],
            )
            for stage in range(self._stages)
        ]

    def _compute(self, its: PipelinedModel, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        """Replaces ``PipelinedModel.compute``: records which process would save which activations."""
        x, *others = given
        its.passed = True
        for stage, (layers, _, _) in enumerate(its.shares()):
            with self._kept_for(stage):
                x = compute(layers, x, others)
        return x

    def _kept_for(self, process: int) -> AbstractContextManager[None]:
        def pack(tensor: Tensor) -> _Saved:
            saved = _Saved(process, tensor)
            self._saved.add(saved)
            return saved

        hooks: Any = torch.autograd.graph.saved_tensors_hooks(pack, lambda saved: saved.tensor)
        return hooks  # type: ignore[no-any-return]
