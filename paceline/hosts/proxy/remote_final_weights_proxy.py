"""Writes the trained weights to the file that ``--save-weights`` names, for a remote worker that ends last."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import torch

from paceline.core.checkpoint import safetensors
from paceline.core.checkpoint.final_weights import write_weights
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.errors import ConfigError
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.network.tensor_bytes import as_bytes, for_file
from paceline.protocol.hosts.remote_messages import Final, FinalTensor, FinalWeights


def write_final_weights(
    path: Path, dist_optimizers: Sequence[DistOptimizer], line: ProxyConnection, newest: Mapping[int, torch.Tensor]
) -> None:
    """Writes the trained weights to ``path``. Asks the worker for their names, and for tensors that only it has.

    ``newest``: ``id()`` of a trained parameter -> its newest value. Raises ConfigError, HostError, WorkersLost.
    """
    told = line.ask_worker(Final()).kept
    if told is None:  # the script has wrapped no model
        return
    group = dict[str, safetensors.Tensor]()
    try:
        weights = msgspec.convert(told, FinalWeights)
        for place, one in enumerate(weights.tensors):
            if one.shared is None:
                group[one.name] = _sent(one, line.inbox.take(f"final/{place}", torch.uint8))
            else:
                dist_optimizer, parameter = one.shared
                group[one.name] = for_file(newest[id(dist_optimizers[dist_optimizer].parameters[parameter])])
    except (msgspec.ValidationError, IndexError) as error:
        raise ConfigError(f"worker {line.rank} sent invalid names of the trained weights: {error}") from None
    write_weights(path, group, weights.notes)


def _sent(told: FinalTensor, data: torch.Tensor) -> safetensors.Tensor:
    _, item_bytes = safetensors.DTYPES.get(told.dtype, ("", 0))
    if math.prod(told.shape) * item_bytes != len(data):
        raise ConfigError(f"received {len(data)} bytes for {told.name}, a {told.dtype} of shape {list(told.shape)}")
    return safetensors.Tensor(told.dtype, told.shape, as_bytes(data))
