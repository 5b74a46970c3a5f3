"""Keeps the parameters equal in the stages that compute the same layers for different workers.

Worker 0's stage is the parameter server for these layers. The stages of the other workers, its *siblings*, send it
their gradients. The server does the optimizer step, and sends the new parameters to all siblings. The workers decide
whose gradients are averaged, and how each gradient is weighted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from msgspec import msgpack
from torch import Tensor

from paceline.extensions.layouts.hosts.stage_commands import NORM, STEP, StageStep
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import Norm, encode, mean

_VALUES, _TAKEN = "values", "taken"  # message types: new parameters, and the acknowledgement that they have arrived
_TYPES: dict[str, Any] = {NORM: Norm, STEP: StageStep}
StageRequest: TypeAlias = "Norm | StageStep"
Gradients: TypeAlias = "list[Tensor | None]"  # a gradient for each parameter; None if the worker has none


class StageServer:
    """Worker 0's stage, the parameter server for the stages that compute the same layers for other workers."""

    def __init__(
        self,
        lines: Mapping[int, Any],  # worker's rank -> connection to its stage with the same layers
        parameters: Sequence[Tensor],
        place: slice,  # the index range of ``parameters`` among the parameters of all stages
        # Callback that does an optimizer step with the averaged gradients, or returns their norm.
        answer: Callable[[StageRequest, Gradients], float],
    ) -> None:
        self._by_worker, self._parameters, self._place, self._answer = lines, parameters, place, answer
        self._arrived: dict[int, Gradients] = {}

    @property
    def lines(self) -> list[Any]:
        return list(self._by_worker.values())

    def share(self) -> None:
        """Sends the initial parameters to the stages of all other workers."""
        self._send_values(self._by_worker)

    def receive(self, line: Any) -> None:
        """Receives a request with gradients from another worker's stage. If worker 0 is not among the averaged workers,
        handles the request at once, because worker 0 will send no request of its own."""
        asked = self._receive(next(worker for worker, one in self._by_worker.items() if one is line))
        if 0 not in asked.averaged:
            self.ask(asked, None)

    def ask(self, asked: StageRequest, own: Gradients | None) -> float:
        """Averages the gradients of the workers in ``asked.averaged``, waiting for those that have not arrived; ``own``
        is worker 0's. Then does an optimizer step or computes this stage's part of the norm, and answers the other
        stages."""
        siblings = [worker for worker in asked.averaged if worker]
        for worker in siblings:
            if worker not in self._arrived:
                self._receive(worker)
        gradients = {worker: self._arrived.pop(worker) for worker in siblings}
        if own is not None:
            gradients[0] = own
        part = self._answer(asked, mean(gradients, asked.averaged))
        steps = isinstance(asked, StageStep)
        if steps:
            # First sends the new parameters to the stages that contributed no gradient. The answers below unblock the
            # other workers, and by then all stages must have the new parameters.
            self._send_values([worker for worker in self._by_worker if worker not in siblings])
        for worker in siblings:
            self._by_worker[worker].send(_note(_VALUES, part), self._values() if steps else [])
        return part

    def _receive(self, worker: int) -> StageRequest:
        note, tensors = self._by_worker[worker].receive()
        asked: StageRequest = msgpack.decode(note.told, type=_TYPES[note.order])
        left = iter(tensors)
        self._arrived[worker] = [next(left) if has_one else None for has_one in asked.chosen[self._place]]
        return asked

    def _send_values(self, workers: Iterable[int]) -> None:
        """Sends the newest parameters to the stages of these workers. Blocks until all parameters have arrived."""
        for worker in workers:
            self._by_worker[worker].send(_note(_VALUES), self._values())
        for worker in workers:
            self._by_worker[worker].receive()

    def _values(self) -> list[Tensor]:
        return [parameter.detach().clone() for parameter in self._parameters]


class StageSibling:
    """A stage of a worker other than worker 0. ``line``: the connection to worker 0's stage, the parameter server."""

    def __init__(self, line: Any, parameters: Sequence[Tensor]) -> None:
        self.lines, self._line, self._parameters = [line], line, parameters
        self._has_begun = False

    def share(self) -> None:
        """Waits for the initial parameters from worker 0's stage."""
        if not self._has_begun:
            self.receive(self._line)

    def receive(self, line: Any) -> None:
        _, values = line.receive()
        self._take(values)
        line.send(_note(_TAKEN))

    def ask(self, asked: StageRequest, own: Gradients | None) -> float:
        """Sends gradients to worker 0's stage. Receives new parameters, or this stage's part of the norm."""
        assert own is not None
        steps = isinstance(asked, StageStep)
        self._line.send(_note(STEP if steps else NORM, asked), [gradient for gradient in own if gradient is not None])
        note, values = self._line.receive()
        if steps:
            self._take(values)
        return float(msgpack.decode(note.told))

    def _take(self, values: Sequence[Tensor]) -> None:
        self._has_begun = True
        with torch.no_grad():
            for parameter, value in zip(self._parameters, values, strict=True):
                parameter.copy_(value)


def _note(order: str, told: Any = None) -> TensorHeader:
    return TensorHeader(0, 0, 1, order=order, told=encode(told))
