"""Sends the proxy the tensors that it needs to save the trained model (``--save-weights``), if this worker ends
last."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import torch

from paceline.core.checkpoint.saved_scalings import as_notes
from paceline.core.process import table_scalings
from paceline.hosts.links.worker_link import ProxyChannel
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.protocol.hosts.remote_messages import FinalTensor, FinalWeights

Place: TypeAlias = tuple[int, int]  # (index of an optimizer, index of a parameter in that optimizer)
Named: TypeAlias = Callable[[Mapping[int, Place]], Mapping[str, torch.Tensor | Place]]


def show_weights(named: Named, dist_optimizers: Sequence[RemoteOptimizer], line: ProxyChannel) -> FinalWeights:
    """Sends the tensors that the coordinator lacks, such as buffers and frozen parameters. Describes all weights.

    ``named`` returns the weights by name. It gets a map from ``id(parameter)`` to (optimizer index, parameter index),
    and returns this pair instead of the tensor for parameters in the map.
    """
    shared = {id(p): (one.index, place) for one in dist_optimizers for place, p in enumerate(one.parameters)}
    told = list[FinalTensor]()
    for name, value in named(shared).items():
        if isinstance(value, tuple):
            told.append(FinalTensor(name, value))
        else:
            line.put(f"final/{len(told)}", value.detach())
            told.append(FinalTensor(name, None, str(value.dtype).removeprefix("torch."), tuple(value.shape)))
    return FinalWeights(told, as_notes(table_scalings.made))
