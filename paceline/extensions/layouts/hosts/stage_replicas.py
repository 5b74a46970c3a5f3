"""Keeps parameters in sync between the stages that compute the same layers for different workers.

Worker 0's stage is the parameter server for these layers. The stages of the other workers, its *siblings*, send it
their gradients. The server does the optimizer step, and sends the new parameters to all siblings. The workers decide
whose gradients are averaged, and how each gradient is weighted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from msgspec import msgpack
from torch import Tensor

from paceline.extensions.layouts.hosts.stage_commands import COMPUTE_GRAD_NORM, OPTIMIZER_STEP, StageStep
from paceline.network.remote_tensor_accessor import tensor_crc
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import GradientNormRequest, encode_argument, weighted_mean_gradients

# Message types: the CRCs of the initial parameters, new parameters, and the answer to either.
_CRCS_MESSAGE = "crcs"
_PARAMETERS_MESSAGE = "values"
_ACK_MESSAGE = "taken"
_REQUEST_TYPES: dict[str, Any] = {COMPUTE_GRAD_NORM: GradientNormRequest, OPTIMIZER_STEP: StageStep}
type StageRequest = GradientNormRequest | StageStep
type GradientList = list[Tensor | None]  # a gradient for each parameter; None if the worker has none


class PrimaryStageReplica:
    """Worker 0's stage, the parameter server for the stages that compute the same layers for other workers."""

    def __init__(
        self,
        channels: Mapping[int, Any],  # worker's rank -> connection to its stage with the same layers
        parameters: Sequence[Tensor],
        param_range: slice,  # the index range of ``parameters`` among the parameters of all stages
        # Callback that does an optimizer step with the averaged gradients, or returns their norm.
        step_or_compute_norm: Callable[[StageRequest, GradientList], float],
    ) -> None:
        self._channel_by_rank = channels
        self._parameters = parameters
        self._param_range = param_range
        self._step_or_compute_norm = step_or_compute_norm
        self._received_gradients_by_rank: dict[int, GradientList] = {}

    @property
    def channels(self) -> list[Any]:
        return list(self._channel_by_rank.values())

    def sync_initial_parameters(self) -> None:
        """Sends the stages of all other workers those initial parameters that differ there."""
        crcs = [*map(tensor_crc, self._parameters)] if self._channel_by_rank else []
        for worker, channel in self._channel_by_rank.items():
            channel.send(_make_header(_CRCS_MESSAGE, crcs))
            self._send_parameters([worker], msgpack.decode(channel.receive()[0].argument, type=list[int]))

    def receive(self, channel: Any) -> None:
        """Receives a request with gradients from another worker's stage. If worker 0 is not among the averaged workers,
        handles the request at once, because worker 0 will send no request of its own."""
        request = self._receive_gradients_and_request(
            next(worker for worker, candidate in self._channel_by_rank.items() if candidate is channel)
        )
        if 0 not in request.gradient_weights:
            self.average_then_step_or_norm(request, None)

    def average_then_step_or_norm(self, request: StageRequest, local_gradients: GradientList | None) -> float:
        """Averages the gradients of the workers in ``request.averaged``, waiting for those that have not arrived;
        ``local_gradients`` is worker 0's. Then does an optimizer step or computes this stage's part of the norm, and
        answers the other stages."""
        siblings = [worker for worker in request.gradient_weights if worker]
        for worker in siblings:
            if worker not in self._received_gradients_by_rank:
                self._receive_gradients_and_request(worker)
        gradients = {worker: self._received_gradients_by_rank.pop(worker) for worker in siblings}
        if local_gradients is not None:
            gradients[0] = local_gradients
        means = weighted_mean_gradients(gradients, request.gradient_weights)
        partial_norm = self._step_or_compute_norm(request, means)
        trained = []
        if isinstance(request, StageStep):
            trained = [i for i, each in enumerate(self._parameters) if each.requires_grad or means[i] is not None]
            # Send the new parameters first to the stages that contributed no gradient. They must have them before the
            # replies below unblock the other workers.
            self._send_parameters([worker for worker in self._channel_by_rank if worker not in siblings], trained)
        for worker in siblings:
            self._channel_by_rank[worker].send(
                _make_header(_PARAMETERS_MESSAGE, (trained, partial_norm)), self._clone_parameters(trained)
            )
        return partial_norm

    def _receive_gradients_and_request(self, worker: int) -> StageRequest:
        header, tensors = self._channel_by_rank[worker].receive()
        request: StageRequest = msgpack.decode(header.argument, type=_REQUEST_TYPES[header.command])
        remaining = iter(tensors)
        self._received_gradients_by_rank[worker] = [
            next(remaining) if has_gradient else None for has_gradient in request.param_mask[self._param_range]
        ]
        return request

    def _send_parameters(self, workers: Iterable[int], indices: Sequence[int]) -> None:
        """Sends the newest parameters to the stages of these workers. Blocks until all parameters have arrived."""
        for worker in workers:
            self._channel_by_rank[worker].send(
                _make_header(_PARAMETERS_MESSAGE, (indices, 0.0)), self._clone_parameters(indices)
            )
        for worker in workers:
            self._channel_by_rank[worker].receive()

    def _clone_parameters(self, indices: Sequence[int]) -> list[Tensor]:
        return [self._parameters[index].detach().clone() for index in indices]


class SecondaryStageReplica:
    """A stage of a worker other than worker 0. ``channel``: the connection to worker 0's stage, the parameter
    server."""

    def __init__(self, channel: Any, parameters: Sequence[Tensor]) -> None:
        # Polled only once the worker has sent its own initial values, which would overwrite those of worker 0.
        self.channels = list[Any]()
        self._primary_channel = channel
        self._parameters = parameters

    def sync_initial_parameters(self) -> None:
        """Waits for the initial parameters from worker 0's stage."""
        self.receive(self._primary_channel)
        self.channels = [self._primary_channel]

    def receive(self, channel: Any) -> None:
        header, values = channel.receive()
        if header.command == _CRCS_MESSAGE:
            pairs = enumerate(zip(self._parameters, msgpack.decode(header.argument, type=list[int]), strict=True))
            channel.send(_make_header(_ACK_MESSAGE, [index for index, (own, crc) in pairs if tensor_crc(own) != crc]))
            header, values = channel.receive()
        self._load_parameters(header, values)
        channel.send(_make_header(_ACK_MESSAGE))

    def average_then_step_or_norm(self, request: StageRequest, local_gradients: GradientList | None) -> float:
        """Sends gradients to worker 0's stage. Receives new parameters, or this stage's part of the norm."""
        assert local_gradients is not None
        is_step = isinstance(request, StageStep)
        self._primary_channel.send(
            _make_header(OPTIMIZER_STEP if is_step else COMPUTE_GRAD_NORM, request),
            [gradient for gradient in local_gradients if gradient is not None],
        )
        return self._load_parameters(*self._primary_channel.receive())

    def _load_parameters(self, header: TensorHeader, values: Sequence[Tensor]) -> float:
        """Returns the norm in the message."""
        indices, partial_norm = msgpack.decode(header.argument, type=tuple[list[int], float])
        with torch.no_grad():
            for index, value in zip(indices, values, strict=True):
                self._parameters[index].copy_(value)
        return partial_norm


def _make_header(command: str, payload: Any = None) -> TensorHeader:
    return TensorHeader(0, 0, 1, command=command, argument=encode_argument(payload))
