"""Spreads the layers of a worker's model over a pipeline: the worker and further processes, its stages.

The model's own ``forward`` runs in the worker, on the whole batch. When it calls the pipelined layers, the batch passes
through all processes in micro-batches (GPipe, Huang et al. 2019). So the script can use any loss and any output, and
finds gradients in ``parameter.grad``.
"""

from __future__ import annotations

import random
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial, wraps
from itertools import pairwise
from typing import Any, Protocol

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from paceline.core.memory.run_state import ReportWaiting
from paceline.core.process.run_in_fork import CopyFailed
from paceline.errors import ConfigError, warning
from paceline.extensions.layouts.deferred_layers import LayerCannotMove, patch_autograd_function, run_without
from paceline.extensions.layouts.equivalence_check import SeenBatch, observe
from paceline.extensions.layouts.layer_partitioning import choose, cut, refusal
from paceline.extensions.layouts.layer_tracing import Chain, propose
from paceline.extensions.layouts.layers import (
    Layer,
    LayerCall,
    allow_reentrant_checkpoints,
    compute_again,
    is_compiled,
    layers_of,
    parameters_of,
)
from paceline.extensions.layouts.pipeline_schedule import StagePasses

MICRO_BATCHES = 4
# Minimum FLOPs per parameter in a micro-batch: as in a linear layer with 128 input rows. With smaller micro-batches,
# rereading the parameters from memory costs more time than pipelining saves.
_LEAST_OPERATIONS = 2 * 128
# The batch numbers at which the pipeline is checked again against a single process. A check takes as long as 5 to 10
# batches.
_COMPARED_AGAIN = {16**power for power in range(2, 16)}
# If one process does more than this fraction of the FLOPs, the user is warned that pipelining is useless.
_MAX_WORK = 0.9

# A function that runs in place of ``model(*args, **kwargs)``. Its arguments: the model, args, kwargs, and a function
# that makes the original call.
RunModel = Callable[[nn.Module, tuple[Any, ...], dict[str, Any], Callable[[], Any]], Any]
_OTHER_WAY = "the model uses its layers in another way than with its first batch, or they have new hooks"
_runs: weakref.WeakKeyDictionary[nn.Module, RunModel] = weakref.WeakKeyDictionary()


def spread(
    model: nn.Module,
    stages: int,
    parts: int,  # number of micro-batches for each batch; 0: up to MICRO_BATCHES, depending on the layers' work
    tell: Callable[[str], None],
    waiting: ReportWaiting = nullcontext,  # a context manager that reports this process as waiting, not as stuck
    hosts: StageHosts | None = None,
) -> PipelinedModel:
    """Spreads the layers of ``model`` over ``stages`` processes, from its first training batch on. Raises
    ConfigError."""
    if any(parameter.device.type != "cpu" for parameter in model.parameters()):
        raise refusal(model, "it is on a GPU, and only paceline run spreads layers over GPUs, those of one machine")
    check_not_compiled(model)
    allow_reentrant_checkpoints()
    patch_autograd_function()
    its = PipelinedModel(stages, parts, tell, waiting, hosts)
    instead(model, its.run)
    return its


def check_not_compiled(model: nn.Module) -> None:
    """Raises ConfigError if the model is compiled as a whole."""
    if is_compiled(model):
        raise refusal(model, "it is compiled as a whole, so its layers cannot be computed in several places")


def instead(model: nn.Module, run: RunModel) -> None:
    """Makes ``model(...)`` call ``run`` instead. Patches the model's class and adds no attribute to ``model``, so
    copies of the model are not affected."""
    kind: Any = type(model)
    if not hasattr(kind.__call__, "spreads"):
        kind.__call__ = _call_of(kind.__call__)
    _runs[model] = run


def forget(model: nn.Module) -> None:
    for module in model.modules():
        _runs.pop(module, None)


def _call_of(usual: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(usual)
    def call(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        run = None if torch.compiler.is_compiling() else _runs.get(model)
        if run is None:
            return usual(model, *args, **kwargs)
        return run(model, args, kwargs, lambda: usual(model, *args, **kwargs))

    call.spreads = True  # type: ignore[attr-defined]
    return call


class StageHosts(Protocol):
    """Connects a worker with its pipeline stages on other hosts."""

    def agree(self, decide: Callable[[], Chain]) -> Chain:
        """Calls ``decide`` in worker 0, and returns the result in all workers. Raises ConfigError if this fails."""

    def start(self, model: nn.Module, layers: Sequence[Layer], bounds: Sequence[int]) -> Any:
        """Starts the pipeline stages on the other hosts. Returns a handle to them, with the methods of
        ``ForkedStages``."""


class PipelinedModel:
    """Runs one model as a pipeline over several processes. For batches without gradients, as in an evaluation, the
    worker computes all layers itself, unless the stages are on other ``hosts``."""

    def __init__(
        self, stages: int, parts: int, tell: Callable[[str], None], waiting: ReportWaiting, hosts: StageHosts | None
    ) -> None:
        self._stages, self._parts, self._tell, self._waiting, self._hosts = stages, parts, tell, waiting, hosts
        self.names = ["worker", *(f"stage {stage}" for stage in range(1, stages))]  # process names shown to the user
        self.was_tried = False  # True once the first batch has shown which layers can be spread
        self._chain: Chain | None = None
        self._layers: Sequence[Layer] = ()
        self._passes: StagePasses | None = None
        self._is_told = False
        self._batches = 0
        self._evaluates = hosts is not None  # True if evaluation batches also go through the pipeline

    def peaks(self) -> list[int]:
        """Returns the peak memory of the worker and of each stage in bytes. Empty if there are no stages."""
        return self._passes.peaks() if self._passes is not None else []

    def close(self) -> None:
        """Ends the stage processes. The next training batch starts new ones."""
        if self._passes is not None:
            self._passes.close()

    def run(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], usual: Callable[[], Any]) -> Any:
        if not self._evaluates and not (model.training and torch.is_grad_enabled()):
            return usual()
        if not self.was_tried:
            self._plan(model, args, kwargs, usual)
            self.was_tried = True
        self._batches += 1
        if self._batches in _COMPARED_AGAIN and self._chain is not None and not self._evaluates:
            self._compare_again(model, args, kwargs)
        if self._chain is None:
            return usual()
        if self._hosts is not None:
            try:
                return run_without(self._layers, usual, self.compute)
            except LayerCannotMove:
                why = "other hosts compute them, so each batch must use them alike, with their own parameters"
                raise ConfigError(_OTHER_WAY, why=why, fix="run without --layout") from None
        self.passed = False
        output = run_without(self._layers, usual, self.compute, self.again)
        if not self.passed and not self._is_told and torch.is_grad_enabled():
            self._is_told = True
            why = "these batches are not computed in parallel: the result is correct, but slower"
            self._tell(warning(_OTHER_WAY, why=why))
        return output

    # --- which layers are spread ---

    def _plan(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], usual: Callable[[], Any]) -> None:
        """Decides which process gets which layers. If the layers of the script's largest model cannot be spread, raises
        ConfigError. A smaller model that cannot be spread stays in the worker."""
        choice = partial(self.choose, model, args, kwargs)
        try:
            with self._waiting():
                chain = choice() if self._hosts is None else self._hosts.agree(choice)
        except CopyFailed as error:
            usual()  # calls the model in this process: if the script itself fails, raises the script's own error
            raise refusal(model, f"its first batch could not be tried: {error}") from None
        except ConfigError as error:
            if _size(model) == max(map(_size, _runs)):
                raise
            self._tell(f"{error.what}; each worker computes it alone")
            return
        self.use(model, chain)
        self._tell_shares(chain)
        if self._hosts is not None:
            self._start_passes(self._hosts.start(model, self._layers, self._bounds))

    def _compare_again(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Checks again that the pipeline computes the same as a single process. A layer may begin to mix the samples of
        a batch only later in training, which micro-batches would break."""
        try:
            with self._waiting():
                chain = self.choose(model, args, kwargs)
        except CopyFailed as error:
            self._tell(warning(f"batch {self._batches} could not be compared with one process", why=str(error)))
            return
        except ConfigError as error:
            what = "from now on, each worker computes its model alone"
            self._tell(warning(what, why=error.why, fix="run without --layout"))
            self._chain = self._passes = None  # the stage processes exit once no pending backward pass needs them
            return
        if chain != self._chain:
            self.use(model, chain)
            self._tell_shares(chain)

    def _tell_shares(self, chain: Chain) -> None:
        shares = self.shares()
        told = [
            f"{name}: {layers} ({work:.0%} of the work)"
            for name, (_, layers, work) in zip(self.names, shares, strict=True)
        ]
        is_whole = chain.by_sample is None or self._parts == 1
        in_parts = "the batch in one piece" if is_whole else f"{self._parts} micro-batches"
        self._tell(" · ".join([f"layout pipeline:{self._stages}", *told, in_parts]))
        most, busiest = max((work, name) for name, (_, _, work) in zip(self.names, shares, strict=True))
        if most > _MAX_WORK:
            what = f"{busiest} has {most:.0%} of the work, so a batch takes about as long as without a layout"
            self._tell(warning(what, why="its layers cannot be spread", fix="run without --layout"))

    def choose(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Chain:
        numbers = random.getstate(), np.random.get_state()  # each forked copy then draws the same random numbers

        def seen(chain: Chain | None, exact: bool) -> SeenBatch:
            """Runs the trial batch with ``chain`` pipelined, or unpipelined if None. Is called only in forked copies of
            this process, so it may change ``self``."""
            random.setstate(numbers[0])
            np.random.set_state(numbers[1])
            self.was_tried, self._hosts, self._waiting, self._tell = True, None, nullcontext, refuse
            self._chain = chain
            if chain is not None:
                self.use(model, replace(chain, is_random=False))  # keeps the pipeline from drawing a seed from the RNG
            return observe(model, args, kwargs, exact=exact)

        proposed = partial(propose, model, args, kwargs, stages=self._stages, apart=self._hosts is not None)
        return choose(model, proposed, seen, self._tell, before=self._chain)

    def use(self, model: nn.Module, chain: Chain) -> None:
        self._chain, self._layers = chain, layers_of(model, chain.layers)
        weights = sum(parameter.numel() for parameter in parameters_of(self._layers))
        self._parts = self._parts or min(
            max(sum(chain.work) // (_LEAST_OPERATIONS * max(weights, 1)), 1), MICRO_BATCHES
        )
        self._bounds = cut(chain.work, self._stages)
        self._start_passes()

    def _start_passes(self, remote: Any = None) -> None:
        assert self._chain is not None
        self._passes = StagePasses(
            self._chain, self._layers, self._bounds, self._parts, self._tell, self._waiting, remote=remote
        )

    def shares(self) -> list[tuple[Sequence[Layer], str, float]]:
        """Returns for each process, the worker first: its layers, their names, and its share of the work. Empty before
        the first batch, or if the worker computes the model alone."""
        if (chain := self._chain) is None:
            return []
        found = []
        for stage, (start, stop) in enumerate(pairwise(self._bounds)):
            first, last = chain.layers[start].name, chain.layers[stop - 1].name
            work = sum(chain.work[start:stop]) + (chain.all_work - sum(chain.work) if stage == 0 else 0)
            named = (first if first == last else f"{first} to {last}") + " and all other layers" * (stage == 0)
            found.append((self._layers[start:stop], named, work / chain.all_work))
        return found

    def compute(self, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        """Computes the layers in ``calls`` through the pipeline. ``given``: the first layer's input, then all other
        tensors that the model passed to these layers."""
        assert self._passes is not None
        self.passed = True
        return self._passes.forward(calls, given)

    def again(self, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        """Recomputes, in the worker, an intermediate layer output that the pipeline did not keep. Does not update the
        layers' buffers a second time."""
        return compute_again([self._layers[number] for number in calls], given[0], given[1:])


def refuse(text: str) -> None:
    raise RuntimeError(text)


def _size(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
