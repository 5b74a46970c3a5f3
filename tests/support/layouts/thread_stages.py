"""Runs the stages of a pipeline across hosts as threads, with real links."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from paceline.extensions.layouts.host_partitioning import StageResources
from paceline.extensions.layouts.hosts.remote_model import RemotePipelinedModel
from paceline.extensions.layouts.hosts.remote_stage import serve_remote_stage
from paceline.extensions.layouts.hosts.remote_stages_client import RemoteStagesClient
from paceline.extensions.layouts.hosts.stage_ring import StageListener, connect_to_stages
from paceline.extensions.layouts.resource_measurement import measure_host
from paceline.network.remote_tensor_channel import ChannelConnector


class ThreadStages:
    """``moved``: the name of each tensor whose values were read from a stage, or written to one."""

    def __init__(self, models: Sequence[tuple[nn.Module, torch.optim.Optimizer]]) -> None:
        connector = ChannelConnector(0, "job", None)
        listeners = [StageListener(connector, number, "127.0.0.1") for number in range(1, len(models) + 1)]
        addresses = [listener.address for listener in listeners]

        def serve(index: int) -> None:
            model, optimizer = models[index]
            serve_remote_stage(index + 1, model, [optimizer], listeners[index].connect_channels(addresses))

        self.threads = [threading.Thread(target=serve, args=(index,), daemon=True) for index in range(len(models))]
        for thread in self.threads:
            thread.start()
        self.remote = RemoteStagesClient(connect_to_stages(connector, addresses))
        self.notices = list[str]()
        self.moved = list[str]()
        request = self.remote.request

        def observe(command: str, argument: Any, tensors: Sequence[torch.Tensor] = ()) -> Any:
            answer = request(command, argument, tensors)
            if tensors or answer[1]:
                self.moved.append(getattr(argument, "name", argument))
            return answer

        self.remote.request = observe

    def spread(self, model: nn.Module, num_micro_batches: int) -> None:
        RemotePipelinedModel(model, len(self.threads) + 1, num_micro_batches, self.notices.append, self)

    def measure_stages(self, model: nn.Module) -> list[StageResources]:
        return [measure_host(model, [], 0), *self.remote.measure_hosts()]

    def agree_on_layers(self, decide: Callable[[], Any]) -> Any:
        return decide()

    def start_stages(self, model: nn.Module, layers: Any, bounds: Any) -> RemoteStagesClient:
        self.remote.assign_layers(model, layers, bounds)
        return self.remote

    def step(self, optimizer: torch.optim.Optimizer) -> None:
        """Steps the stages' optimizers, then ``optimizer`` on the worker's own parameters."""
        self.remote.step_stage_optimizers(0, optimizer, {0: 1.0})
        (group,) = optimizer.param_groups
        parameters, remote = group["params"], {*map(id, self.remote.parameters)}
        group["params"] = [parameter for parameter in parameters if id(parameter) not in remote]
        optimizer.step()
        group["params"] = parameters

    def close(self) -> None:
        self.remote.close()
        for thread in self.threads:
            thread.join(10)
            assert not thread.is_alive()
