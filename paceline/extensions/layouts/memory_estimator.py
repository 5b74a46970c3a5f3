"""Estimates the memory of each pipeline stage by a dry run of the user's script, up to its first backward pass.

Parameters are torch's fake tensors: they have a shape and a dtype, but no memory, and nothing is computed with them.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses import FakeTensorMode

from paceline.core.patches import patch_list
from paceline.errors import ConfigError
from paceline.extensions.layouts.call_overrides import remove_call_overrides
from paceline.extensions.layouts.host_partitioning import StageResources
from paceline.extensions.layouts.layer_calls import LayerCall, run_layers
from paceline.extensions.layouts.layer_tracing import propose_layer_chain
from paceline.extensions.layouts.layout_memory import MemoryEstimate, param_and_grad_bytes_by_process
from paceline.extensions.layouts.pipelined_model import PipelinedModel, install_model_pipeline
from paceline.system import host_limits


class StopAtBackward(SystemExit):
    """Ends the script at its first backward pass. The script's ``finally`` blocks still run."""


class _SavedActivation:
    """A tensor that autograd saves for the backward pass. ``stage_index``: 0 for the worker, k for stage k."""

    def __init__(self, stage_index: int, tensor: Tensor) -> None:
        self.stage_index = stage_index
        self.tensor = tensor


class MemoryEstimator:
    """Measures how much memory a script's models need if each model is spread over ``num_stages`` processes."""

    def __init__(self, num_stages: int, *, has_separate_memory: bool = False) -> None:
        self._has_separate_memory = has_separate_memory
        self._num_stages = num_stages
        self._pipelined_models: list[tuple[nn.Module, PipelinedModel]] = []
        self._saved_activations: weakref.WeakSet[_SavedActivation] = weakref.WeakSet()
        self._activation_bytes_by_stage = [0] * num_stages
        self.has_fake_parameters = False  # True once a module has a fake parameter

    @contextmanager
    def fake_parameters_mode(self) -> Iterator[None]:
        """Makes all new parameters fake tensors, and raises StopAtBackward when the first backward pass begins."""
        mode = FakeTensorMode(allow_non_fake_inputs=True)

        def register_fake(
            register: Callable[..., None], module: nn.Module, name: str, parameter: nn.Parameter | None
        ) -> None:
            register(module, name, parameter)
            if type(parameter) is nn.Parameter:
                self.has_fake_parameters = True
                module._parameters[name] = mode.from_tensor(parameter)  # keeps weight ties

        def stop(*_: Any, **__: Any) -> None:
            self.measure_activations()
            raise StopAtBackward

        patch_list.FAKE_PARAMETERS.wrap("register_parameter", register_fake)
        patch_list.FAKE_PARAMETERS.wrap("backward", stop)
        try:
            with self._track_saved_tensors(0):
                yield
        finally:
            patch_list.FAKE_PARAMETERS.unwrap("register_parameter")
            patch_list.FAKE_PARAMETERS.unwrap("backward")
            for model, _ in self._pipelined_models:
                remove_call_overrides(model)

    def install_simulated_pipeline(
        self, model: nn.Module, notify_user: Callable[[str], None], *, keeps_cache: bool = False
    ) -> None:
        """Assigns the model's layers to pipeline stages as in a real run, but computes all layers in this process.
        Raises ConfigError."""
        if any(parameter.device.type != "cpu" for parameter in model.parameters()):
            raise ConfigError(f"{type(model).__name__} is on a GPU, and only the memory of CPUs is planned")
        pipeline = install_model_pipeline(model, self._num_stages, 1, notify_user)
        pipeline.keeps_cache = keeps_cache
        pipeline.compute_layers = partial(self._run_layers_tracking_activations, pipeline)  # type: ignore[method-assign]
        pipeline.choose_layers_to_pipeline = partial(  # type: ignore[method-assign]
            propose_layer_chain, num_stages=self._num_stages, has_separate_memory=self._has_separate_memory
        )
        if self._has_separate_memory:  # assumes Adam, and hosts like this one
            free_bytes = host_limits.page_cache_capacity_bytes()
            pipeline.stage_resources = [
                StageResources("", "", free_bytes, trained_copies=4 if stage else 6)
                for stage in range(self._num_stages)
            ]
        self._pipelined_models.append((model, pipeline))

    def measure_activations(self) -> None:
        """Adds up, for each process, the bytes that autograd has saved for its layers, excluding parameters. Tensors
        that share memory count once."""
        parameters = {p.untyped_storage()._cdata for model, _ in self._pipelined_models for p in model.parameters()}
        storages: dict[int, tuple[int, int]] = {}
        for saved in self._saved_activations:
            storage = saved.tensor.untyped_storage()
            if storage._cdata not in parameters:
                stage_index, _ = storages.get(storage._cdata, (saved.stage_index, 0))
                storages[storage._cdata] = min(stage_index, saved.stage_index), storage.nbytes()
        self._activation_bytes_by_stage = [
            sum(size for owner_stage, size in storages.values() if owner_stage == k) for k in range(self._num_stages)
        ]

    def memory_estimates(self, parameters: Collection[Tensor]) -> list[MemoryEstimate]:
        """Returns the memory that each process needs for these parameters and one batch's activations, the worker
        first. Empty if no model has been trained yet."""
        assignments = [
            assignment for model, pipeline in self._pipelined_models if (assignment := pipeline.stage_assignments())
        ]
        if not assignments:
            return []
        used = [
            {id(p) for assignment in assignments for layer in assignment[stage][0] for p in layer.module.parameters()}
            for stage in range(1, self._num_stages)
        ]
        sizes = {id(parameter): parameter.nbytes for parameter in parameters}
        frozen = [id(parameter) for parameter in parameters if not parameter.requires_grad]
        values = param_and_grad_bytes_by_process(sizes, used)
        gradients = param_and_grad_bytes_by_process(sizes | dict.fromkeys(frozen, 0), used)
        return [
            MemoryEstimate(
                process=f"stage {stage}" if stage else "worker",
                layers=", ".join(assignment[stage][1] for assignment in assignments),
                work=assignments[0][stage][2],
                parameters_bytes=values[stage][0],
                gradients_bytes=gradients[stage][1],
                activations_bytes=self._activation_bytes_by_stage[stage],
            )
            for stage in range(self._num_stages)
        ]

    def _run_layers_tracking_activations(
        self, pipeline: PipelinedModel, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]
    ) -> Tensor:
        """Replaces ``PipelinedModel.compute_layers``: records which process would save which activations."""
        x, *extra_inputs = inputs
        pipeline.was_batch_pipelined = True
        for stage, (layers, _, _) in enumerate(pipeline.stage_assignments()):
            with self._track_saved_tensors(stage):
                x = run_layers(layers, x, extra_inputs)
        return x

    def _track_saved_tensors(self, stage_index: int) -> AbstractContextManager[None]:
        def pack(tensor: Tensor) -> _SavedActivation:
            saved = _SavedActivation(stage_index, tensor)
            self._saved_activations.add(saved)
            return saved

        hooks: Any = torch.autograd.graph.saved_tensors_hooks(pack, lambda saved: saved.tensor)
        return hooks  # type: ignore[no-any-return]


def tied_gradient_bytes(model: nn.Module) -> int:
    """Returns the bytes that autograd holds beside the gradient of the largest tied weight: the two that it adds."""
    uses = Counter(id(parameter) for _, parameter in model.named_parameters(remove_duplicate=False))
    return 2 * max((p.nbytes for p in model.parameters() if p.requires_grad and uses[id(p)] > 1), default=0)
