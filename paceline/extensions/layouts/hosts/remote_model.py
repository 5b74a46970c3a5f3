"""Runs a model whose later layers are on other hosts. Evaluations and ``generate()`` use the pipeline too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Protocol

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from paceline.core.process.run_in_fork import ForkFailedError, call_in_fork
from paceline.errors import ConfigError, format_warning
from paceline.extensions.layouts import attention_cache
from paceline.extensions.layouts.call_overrides import override_model_call
from paceline.extensions.layouts.deferred_layers import LayerNotDeferrableError, run_with_deferred_layers
from paceline.extensions.layouts.host_partitioning import StageResources
from paceline.extensions.layouts.hosts.remote_stages_client import RemoteStagesClient
from paceline.extensions.layouts.layer_calls import LayerCall, PipelineLayer, recompute_preserving_buffers
from paceline.extensions.layouts.layer_tracing import LayerChain
from paceline.extensions.layouts.pipelined_model import LAYER_USE_CHANGED_TEXT, PipelinedModel, intercept_calls
from paceline.extensions.layouts.resource_measurement import make_partitioner, measure_saved_tensors


class RemoteStageStarter(Protocol):
    """Connects a worker with its pipeline stages on other hosts. All workers must call the methods, in this order."""

    def measure_stages(self, model: nn.Module) -> list[StageResources]:
        """Returns the resources of the worker and its stages, the same in all workers."""

    def agree_on_layers(self, decide: Callable[[], LayerChain]) -> LayerChain:
        """Calls ``decide`` in worker 0, and returns the result in all workers. Raises ConfigError if this fails."""

    def start_stages(
        self, model: nn.Module, layers: Sequence[PipelineLayer], bounds: Sequence[int]
    ) -> RemoteStagesClient: ...


class RemotePipelinedModel(PipelinedModel):
    """Spreads the layers of ``model`` at its first batch. Raises ConfigError."""

    has_separate_memory = True

    def __init__(
        self,
        model: nn.Module,
        num_stages: int,
        num_micro_batches: int,
        notify_user: Callable[[str], None],
        starter: RemoteStageStarter,
    ) -> None:
        super().__init__(num_stages, num_micro_batches, notify_user, nullcontext)
        self._starter = starter
        self._is_eval_pipelined = True
        self._is_in_call = False
        self._is_call_with_cache = False
        intercept_calls(model, self)

    def call_model(
        self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], original_call: Callable[[], Any]
    ) -> Any:
        if self._is_in_call:
            return original_call()
        self._is_in_call = True
        self._is_call_with_cache = attention_cache.is_call_with_cache(args, kwargs)
        try:
            pipelined_call = partial(self._call_pipelined, model, args, kwargs, original_call)
            return self._call_without_cache_unless_kept(model, args, kwargs, pipelined_call)
        finally:
            self._is_in_call = False

    def choose_layers_to_pipeline(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> LayerChain:
        choose = super().choose_layers_to_pipeline

        def choose_and_measure() -> LayerChain:
            chain = choose(model, args, kwargs)
            measure = partial(measure_saved_tensors, model, partial(model.forward, *args, **kwargs), chain)
            with suppress(ForkFailedError):  # as for a model that computes gradients in its forward pass
                chain = replace(chain, saved_sizes=call_in_fork(measure))
            return chain

        self.stage_resources = self._starter.measure_stages(model)
        return self._starter.agree_on_layers(choose_and_measure)

    def _plan_pipeline(
        self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], original_call: Callable[[], Any]
    ) -> None:
        super()._plan_pipeline(model, args, kwargs, original_call)
        if (chain := self._layer_chain) is None:
            return
        partitioner = make_partitioner(model, chain, self.stage_resources)
        is_training = model.training and torch.is_grad_enabled()
        self._notify_user(partitioner.check_fit(self._layer_boundaries, has_training_batch=is_training))
        self._stages = self._starter.start_stages(model, self._layers, self._layer_boundaries)
        self._create_schedule(self._stages)
        # The script may call a part of the model, as PEFT's generate() does.
        layer_modules = {layer.module for layer in self._layers}
        transformers = attention_cache.find_transformers(model)
        for module in model.modules():
            if module not in layer_modules and layer_modules <= {*module.modules()}:
                override_model_call(module, self.call_model)
                if module in transformers and hasattr(type(module), "generate"):
                    override_model_call(module, self._generate, "generate")

    def _generate(
        self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], original_call: Callable[..., Any]
    ) -> Any:
        # The layers' settings were recorded at the first batch, without a cache.
        change = self._call_without_cache_unless_kept(model, (), {}, self._describe_layer_change)
        uses_stages = not (change or attention_cache.needs_cache(model, args, kwargs))
        return original_call(use_cache=False) if uses_stages else original_call()

    def _run_batch(self, original_call: Callable[[], Any]) -> Any:
        is_training = any(layer.module.training for layer in self._layers)
        if not torch.is_grad_enabled() or (not is_training and self._describe_layer_change()):
            return self._evaluate(original_call)
        why = "other machines compute them, so each batch must use them in the same way, with their own parameters"
        if not self._stages.released_name:
            try:
                return run_with_deferred_layers(self._layers, original_call, self.compute_layers)
            except LayerNotDeferrableError as error:
                if self._is_call_with_cache and not self.keeps_cache:
                    raise attention_cache.cache_needed_error() from None
                why = error.why or why
        raise ConfigError(LAYER_USE_CHANGED_TEXT, why=why, fix="run without --layout")

    def _evaluate(self, original_call: Callable[[], Any]) -> Any:
        """Computes in the worker whatever the stages cannot, such as layers into which an adapter was merged."""
        self.was_batch_pipelined = False
        if change := self._describe_layer_change():
            output = original_call()
        else:
            output = run_with_deferred_layers(
                self._layers, original_call, self.compute_layers, self.recompute_layers, accepts_new_arguments=True
            )
        if not (self.was_batch_pipelined or self._has_warned_of_unpipelined_batch):
            self._has_warned_of_unpipelined_batch = True
            what = "the worker evaluates the model alone, with the other machines' weights in temporary files"
            self._notify_user(format_warning(what, why=change or "its layers get a cache, or are used in another way"))
        return output

    def _describe_layer_change(self) -> str:
        """Returns how the script's layers differ from those of the stages; "" if they do not."""
        changed = (
            layer.recorded_call.module_name for layer in self._layers if not layer.has_same_params_and_no_hooks()
        )
        name = self._stages.released_name or next(changed, "") or self._stages.find_changed_value()
        return name and f"the script has changed {name}"

    def compute_layers(self, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]) -> Tensor:
        output = super().compute_layers(calls, inputs)
        self.was_batch_pipelined = calls.keys() >= {*range(self._layer_boundaries[1], len(self._layers))}
        return output

    def recompute_layers(self, calls: Mapping[int, LayerCall], inputs: Sequence[Tensor]) -> Tensor:
        layers = [self._layers[index].with_arguments(call.encoded_arguments) for index, call in calls.items()]
        return recompute_preserving_buffers(layers, inputs[0], inputs[1:])
