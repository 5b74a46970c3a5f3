"""Chooses which layers of a model to pipeline, and assigns them to the pipeline's processes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from itertools import accumulate

import torch
from msgspec.structs import replace
from torch import nn

from paceline.core.kernels import product_override
from paceline.core.process.run_in_fork import ForkFailedError, IsolatedRunner, call_in_fork
from paceline.errors import ConfigError, format_warning
from paceline.extensions.layouts.equivalence_check import (
    GRAD_TENSOR_PREFIX,
    BatchFingerprints,
    names_of_differing_values,
)
from paceline.extensions.layouts.layer_tracing import LayerChain
from paceline.system.host_limits import available_memory_bytes, ulimit_headroom_bytes

# The trial run needs 8 times the parameters' memory: float64 values and gradients, in two processes.
_TRIAL_MEMORY_FACTOR = 8


def choose_verified_layers(
    model: nn.Module,
    propose: Callable[[Collection[type]], LayerChain],
    observe: Callable[[LayerChain | None, bool], BatchFingerprints],
    notify_user: Callable[[str], None],
    run_isolated: IsolatedRunner = call_in_fork,
    previous_chain: LayerChain | None = None,
) -> LayerChain:
    """Returns the layers to spread over pipeline stages. Runs a trial batch in forked copies of this process, to check
    that the pipelined model gives the same results as the original. Raises ConfigError, or ForkFailedError if the model
    fails in a trial.

    ``propose``: returns candidate layers that contain no module of the given classes. ``observe``: runs the batch with
    the given layers pipelined, or unpipelined if None; its second argument is True for float64. ``run_isolated``: runs
    a function and discards its changes to the model and the RNGs. ``previous_chain``: the layers chosen for an earlier
    batch, which are kept if they still pass the check.
    """
    excluded_classes = set[type]()

    def differs(chain: LayerChain) -> list[str]:
        try:
            return names_of_differing_values(reference, run_isolated(partial(observe, chain, use_float64)), tolerance)
        except ForkFailedError as error:
            return [str(error)]

    cpu_param_bytes = [parameter.nbytes for parameter in model.parameters() if parameter.device.type == "cpu"]
    # The ulimit headroom counts twice, since it applies separately to each of the trial's two processes.
    if _TRIAL_MEMORY_FACTOR * sum(cpu_param_bytes) > min(available_memory_bytes(), 2 * ulimit_headroom_bytes()):
        if previous_chain is not None:
            return previous_chain
        what = "there is too little memory to check that the layers compute the same in several processes"
        notify_user(format_warning(what))
        return run_isolated(partial(propose, excluded_classes))
    use_float64 = True
    tolerance = 1e-7
    try:
        reference = run_isolated(partial(observe, None, use_float64))
    except ForkFailedError:  # some layers may not support float64
        is_mixed = torch.is_autocast_enabled("cpu") or product_override.current.uses_bf16
        is_low_precision = is_mixed or any(parameter.itemsize < 4 for parameter in model.parameters())
        use_float64 = False
        tolerance = 0.1 if is_low_precision else 1e-3
        reference = run_isolated(partial(observe, None, use_float64))
    excluded_classes |= _owning_module_classes(
        model, [name.removeprefix(GRAD_TENSOR_PREFIX) for name in reference if name.startswith(GRAD_TENSOR_PREFIX)]
    )
    chain = previous_chain if previous_chain is not None else run_isolated(partial(propose, excluded_classes))
    while differences := differs(chain):
        if chain.is_input_batched is not None:
            chain = replace(chain, is_input_batched=None)
        elif new_classes := _owning_module_classes(model, differences) - excluded_classes:
            excluded_classes |= new_classes
            chain = run_isolated(partial(propose, excluded_classes))
        else:
            raise cannot_pipeline_error(model, f"with --layout this would differ: {differences[0]}")
    return chain


def cannot_pipeline_error(model: nn.Module, why: str) -> ConfigError:
    return ConfigError(f"{type(model).__name__} cannot be spread by --layout", why=why, fix="run without --layout")


def _owning_module_classes(model: nn.Module, value_paths: Sequence[str]) -> set[type]:
    """Returns the class of the innermost submodule that holds each value. ``value_paths``: the values' paths, such as
    "the model.encoder.cache"."""
    names = [name for name, _ in model.named_modules() if name]
    owners = [[name for name in names if f"{value}.".startswith(f"the model.{name}.")] for value in value_paths]
    return {type(model.get_submodule(max(candidates, key=len))) for candidates in owners if candidates}


def partition_layers(
    work: Sequence[int],
    num_stages: int,
    sizes_by_stage: Sequence[Sequence[int]] = (),
    free_bytes: Sequence[float] = (),
    speeds: Sequence[float] = (),
) -> list[int]:
    """Divides consecutive layers among ``num_stages`` processes or devices. Returns the bounds: stage k has the layers
    ``[layer_boundaries[k], layer_boundaries[k + 1])``, at least one.

    Minimizes the time of the busiest stage, ``work`` divided by its speed, since all stages wait for it.
    ``sizes_by_stage``: the bytes that each layer needs there. If the layers do not fit into the stages' ``free_bytes``,
    minimizes the largest overflow.
    """
    work_before = [0, *accumulate(work)]
    bytes_before = [[0, *accumulate(sizes)] for sizes in sizes_by_stage]

    def stage_cost(first: int, stop: int, stage: int) -> tuple[float, float]:
        """Returns (bytes by which ``stage`` would overflow, its time) if it had the layers ``[first, stop)``."""
        overflow = bytes_before[stage][stop] - bytes_before[stage][first] - free_bytes[stage] if free_bytes else 0
        return max(overflow, 0), (work_before[stop] - work_before[first]) / (speeds[stage] if speeds else 1)

    @cache
    def best_split(first: int, stage: int) -> tuple[float, float, tuple[int, ...]]:
        """Finds the best split of the layers from index ``first`` on, over ``stage`` and the later stages. Returns the
        largest memory overflow in bytes, the work of the busiest stage, and each stage's end index (exclusive)."""
        if stage == num_stages - 1:
            return *stage_cost(first, len(work), stage), (len(work),)
        choices = []
        for stop in range(first + 1, len(work) - num_stages + stage + 2):
            overflow, stage_work = stage_cost(first, stop, stage)
            later_overflow, later_work, stops = best_split(stop, stage + 1)
            choices.append((max(overflow, later_overflow), max(stage_work, later_work), (stop, *stops)))
        return min(choices)

    return [0, *best_split(0, 0)[2]]
