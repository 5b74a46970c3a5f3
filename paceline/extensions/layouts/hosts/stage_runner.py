"""Connects a worker and its *stages*: processes on other hosts that compute some layers of the worker's model.

Every process runs the same script, and builds the whole model: only the first batch shows which layers can be
pipelined. Until then, large parameters are kept in files on disk (``core/memory/disk_tensors.py``). At the first batch,
a stage stops its script, and begins to compute layers. A worker's stages have the ranks directly after the worker's
rank.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

import msgspec
import torch
from torch import nn, optim

from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.memory import disk_tensors
from paceline.core.params.optimizers import stepping
from paceline.core.steps import clipping
from paceline.core.worker.extension import Extension
from paceline.errors import ConfigError, HostError
from paceline.network.advertised_address import own_address
from paceline.network.job_key import JobKey

if TYPE_CHECKING:
    from paceline.extensions.layouts.hosts.remote_stages import RemoteStages
    from paceline.extensions.layouts.layer_tracing import Chain
    from paceline.extensions.layouts.layers import Layer

_PATIENCE = timedelta(seconds=600)  # how long to wait for other processes, which may still be importing modules


@dataclass(frozen=True)
class StagePlace:
    """This process's position in the job: its worker and its pipeline stage. Stage 0 is the worker process itself."""

    worker: int
    workers: int
    stage: int
    stages: int
    parts: int  # number of micro-batches for each batch
    job: str
    key: JobKey | None
    host: str  # the address at which other processes reach this process
    store: Any  # a ``torch.distributed.Store``


def address_here(*, is_one_host: bool) -> str:
    """Returns the address at which a worker and its stages reach this process. Raises HostError."""
    return "127.0.0.1" if is_one_host else own_address(os.environ.get("PACELINE_INTERFACE")).address


def _find(place: StagePlace, worker: int, stages: Sequence[int]) -> list[tuple[str, int]]:
    """Waits until these stages of ``worker`` listen, and returns their addresses. Raises HostError."""
    names = [_name(worker, stage) for stage in stages]
    try:
        place.store.wait(names, _PATIENCE)
    except RuntimeError:  # raised by torch after the timeout, or if the store's process has ended
        what = f"a stage of worker {worker} did not come within {_PATIENCE.seconds} s"
        raise HostError(what, why="see the output of the other processes") from None
    return [msgspec.json.decode(place.store.get(name), type=tuple[str, int]) for name in names]


def _name(worker: int, stage: int) -> str:
    return f"worker/{worker}/stage/{stage}"


class _Wrapped:
    """Records the models and optimizers that a script passes to ``run.wrap`` before its first batch."""

    def __init__(self) -> None:
        self._building = ExitStack()
        self._building.enter_context(disk_tensors.new_parameters())
        self._model: nn.Module | None = None
        self._steppers: list[optim.Optimizer] = []

    def _note(self, objects: Sequence[Any]) -> nn.Module | None:
        """Records the optimizers in ``objects``. Returns the largest model in ``objects``; None if there is none, or if
        an earlier call has already found a model."""
        self._steppers += [one for item in objects if isinstance(item, optim.Optimizer) for one in stepping(item)]
        if self._model is not None:
            return None
        models = [item for item in objects if isinstance(item, nn.Module)]
        self._model = max(models, key=lambda model: sum(p.numel() for p in model.parameters()), default=None)
        return self._model


class Stages(_Wrapped, Extension):
    """Used in a worker: connects to the worker's pipeline stages, and spreads the script's largest model over them."""

    def __init__(self, place: StagePlace) -> None:
        from paceline.extensions.layouts.hosts.stage_ring import reach_stages
        from paceline.network.remote_tensor_channel import Connector

        super().__init__()
        addresses = _find(place, place.worker, range(1, place.stages))
        self._place, self._lines = place, reach_stages(Connector(place.worker, place.job, place.key), addresses)
        for line in self._lines:
            atexit.register(line.close)  # closing the connections also ends the stages
        self._later: list[Callable[[], None]] = []
        self._remote: RemoteStages | None = None

    def attach(self, worker: Averages, notify_user: Callable[[str], None]) -> None:
        self._worker, self._notify_user = worker, notify_user

    def before_wrap(self, objects: Sequence[Any]) -> None:
        """Spreads the largest model in ``objects`` over the stages at its first batch."""
        from paceline.extensions.layouts.pipelined_model import spread

        if (model := self._note(objects)) is not None:
            spread(model, self._place.stages, self._place.parts, self._notify_user, hosts=self)

    def defer_wrap(self, item: nn.Module | optim.Optimizer, wrap: Callable[[], None]) -> bool:
        if is_deferred := self._may_move(item):
            self._later.append(wrap)  # until the stages have received their layers
        return is_deferred

    def _may_move(self, item: Any) -> bool:
        """True if ``item``, a model or optimizer, has parameters that may still move to a pipeline stage. They move
        when the script runs its first batch."""
        if self._model is None or self._remote is not None:
            return False
        if isinstance(item, optim.Optimizer):
            given = {id(parameter) for group in item.param_groups for parameter in group["params"]}
            return any(id(parameter) in given for parameter in self._model.parameters())
        return item is self._model

    def after_applied_step(self, optimizer: optim.Optimizer) -> None:
        """Does an optimizer step in the stages, after ``optimizer`` has changed the worker's own parameters."""
        if self._remote is not None:
            index = next(n for n, stepper in enumerate(self._steppers) if stepper is optimizer)
            self._remote.step_stages(index, optimizer, self._worker.gradient_weights)

    def agree(self, decide: Callable[[], Chain]) -> Chain:
        """Calls ``decide`` in worker 0, and returns its result in all workers. Raises ConfigError if this fails."""
        from paceline.extensions.layouts.layer_tracing import Chain

        store, chain = self._place.store, None
        if self._place.worker == 0:
            try:
                chain = decide()
            finally:
                store.set("layers", msgspec.msgpack.encode(chain))
        store.wait(["layers"], _PATIENCE)
        chain = msgspec.msgpack.decode(store.get("layers"), type=Chain | None)
        if chain is None:
            raise ConfigError("the model cannot be spread over processes", why="see the output of worker 0")
        return chain

    def start(self, model: nn.Module, layers: Sequence[Layer], bounds: Sequence[int]) -> RemoteStages:
        from paceline.extensions.layouts.hosts.remote_stages import RemoteStages

        self._building.close()
        self._remote = RemoteStages(model, layers, bounds, self._lines)
        for action in self._later:
            action()
        if (restore := self._worker.keeper.rest) is not None:
            restore()
        self._remote.share()
        self._clipped = _Clipped(self._remote, self._worker)
        clipping.register(self._clipped)
        return self._remote


class Averages(Protocol):
    """The attributes of a worker that its stages need."""

    keeper: ScriptState

    @property
    def gradient_weights(self) -> dict[int, float]:
        """Maps each worker's rank to the factor of its gradient in the latest weighted average."""


class _Clipped:
    """Includes the stages' gradients in ``clip_grad_norm_``."""

    def __init__(self, stages: RemoteStages, worker: Averages) -> None:
        self._stages, self._worker, self.parameters = stages, worker, stages.parameters
        self.dist_optimizers = [self]

    def norm(self, dist_optimizer: Any, chosen: bytes, order: float) -> float:
        """Returns the norm of the stages' averaged gradients. The caller must first compute the gradient norm of the
        worker's local parameters, because that call decides which workers' gradients are averaged."""
        return self._stages.norm_of_stages(chosen, order, self._worker.gradient_weights)

    def clipped(self, dist_optimizer: Any, factor: torch.Tensor) -> None:
        if factor != 1:
            self._stages.scale(float(factor))


class StageScript(_Wrapped):
    """Used in a stage process: lets the user's script run up to the first call of the model, then computes this stage's
    layers until the worker ends."""

    def __init__(self, place: StagePlace) -> None:
        """Connects to the neighbour stages. Raises HostError."""
        from paceline.extensions.layouts.hosts.stage_ring import StageListener
        from paceline.network.remote_tensor_channel import Connector

        super().__init__()
        self.place = place
        endpoint = StageListener(Connector(place.worker, place.job, place.key), place.stage, place.host, place.workers)
        place.store.set(_name(place.worker, place.stage), msgspec.json.encode((place.host, endpoint.port)))
        (server,) = _find(place, 0, [place.stage]) if place.worker else [None]
        self._lines = endpoint.lines(_find(place, place.worker, range(1, place.stages)), server)

    def wrap(self, objects: Sequence[Any]) -> None:
        """Patches the largest model in ``objects``: its first call never returns to the script, but computes this
        pipeline stage's layers until the worker ends."""
        from paceline.extensions.layouts.pipelined_model import instead

        if (model := self._note(objects)) is not None:
            instead(model, self.run)

    def run(self, model: nn.Module, *_: Any) -> NoReturn:
        from paceline.extensions.layouts.hosts.remote_stage import serve

        self._building.close()
        for number in (signal.SIGINT, signal.SIGTERM):  # the stage ignores these signals; it ends when its worker ends
            signal.signal(number, signal.SIG_IGN)
        serve(self.place.stage, model, self._steppers, self._lines)
        sys.exit(0)
