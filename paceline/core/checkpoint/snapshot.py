"""Copies a worker's tensors for a checkpoint, and loads them from one.

    model.safetensors       every parameter and buffer, by its name in the model
    optimizer.safetensors   the optimizers' state, as PARAMETER/KEY
    state.json              numbers of steps, position in the data, stop rules
    worker-N.safetensors, worker-N.json   worker N's own state (script_state.py)

Each parameter is saved as a whole, with the script's names, whatever the number of workers.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import msgspec
import torch
from torch import nn, optim

from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.checkpoint.sync_mode_conversion import counted_for
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.channel import Channel
from paceline.core.params.flat_layout import DTYPES, dtype_name, is_remote, is_window
from paceline.core.params.packing import Tensors
from paceline.core.params.packing import pack as pack_state
from paceline.core.params.packing import unpack as unpack_state
from paceline.errors import ConfigError, HostError
from paceline.paces import Pace, parse_pace
from paceline.protocol import messages
from paceline.system import segment
from paceline.system.machine_limits import available_bytes

# A worker's saved state: (JSON document, tensors, True if it was saved by a worker of the same rank).
Own: TypeAlias = "tuple[dict[str, Any], Tensors, bool]"
TensorGroups = Mapping[str, Mapping[str, torch.Tensor]]


class SavedTensors(Protocol):
    """The parameters and state of one wrapped optimizer: in the run's shared memory, or in another host's copy of
    it.
    """

    optimizer: optim.Optimizer
    parameters: list[nn.Parameter]

    def shared_values(self) -> Iterator[tuple[str, torch.Tensor]]: ...

    def shared_state(self) -> Iterator[tuple[str, dict[str, Any]]]: ...


def send(channel: Channel, number: int, step: int, groups: TensorGroups, documents: Mapping[str, Any]) -> None:
    """Sends documents and copies of the tensors to the launcher, in new shared memory. Raises HostError."""
    layout, fd = pack(groups, documents)
    try:
        channel.send(messages.CheckpointPart(number, step, layout), (fd,))
    finally:
        os.close(fd)


def check_memory(groups: TensorGroups) -> None:
    """Raises HostError if copies of the tensors would take more than half of the machine's free memory."""
    size_bytes = sum(tensor.numel() * tensor.element_size() for group in groups.values() for tensor in group.values())
    free_bytes = available_bytes()
    if 2 * size_bytes > free_bytes:
        raise HostError(
            f"a copy in memory needs {size_bytes / 1e6:,.0f} MB, and {free_bytes / 1e6:,.0f} MB are free",
            why="automatic checkpoints leave half of the free memory to the training",
            fix="end other programs; or save checkpoints all the same: --checkpoint-every 30m",
        )


def pack(groups: TensorGroups, documents: Mapping[str, Any]) -> tuple[bytes, int]:
    """Copies tensors to new shared memory. Returns (layout and documents, file descriptor). Raises HostError."""
    layout: dict[str, dict[str, tuple[str, tuple[int, ...], int]]] = {stem: {} for stem in groups}
    place = 0
    for stem, group in groups.items():
        for name, tensor in group.items():
            layout[stem][name] = dtype_name(tensor.dtype, name), tuple(tensor.shape), place
            place += -(-tensor.numel() * tensor.element_size() // 64) * 64
    fd = segment.create("a checkpoint", place)
    try:
        memory = segment.attach(fd)
        with torch.no_grad():
            for stem, group in groups.items():
                for name, tensor in group.items():
                    if tensor.numel():
                        start = layout[stem][name][2]
                        home = torch.frombuffer(memory, dtype=tensor.dtype, offset=start, count=tensor.numel())
                        home.view(tensor.shape).copy_(tensor)
    except BaseException:  # also for KeyboardInterrupt
        os.close(fd)
        raise
    encoded = {stem: msgspec.json.encode(document) for stem, document in documents.items()}
    return msgspec.msgpack.encode((layout, encoded)), fd


def unpack(layout: bytes, fd: int) -> tuple[dict[str, Tensors], dict[str, Any]]:
    """Returns the tensor groups and documents that ``pack`` has stored. The tensors are views of the shared memory."""
    known, encoded = msgspec.msgpack.decode(layout)
    memory = segment.attach(fd)
    groups: dict[str, Tensors] = {}
    for stem, group in known.items():
        groups[stem] = {}
        for name, (dtype, shape, place) in group.items():
            size = math.prod(shape)
            flat = torch.frombuffer(memory, dtype=DTYPES[dtype], offset=place, count=size) if size else None
            groups[stem][name] = torch.zeros(shape, dtype=DTYPES[dtype]) if flat is None else flat.view(shape)
    return groups, {stem: msgspec.json.decode(document) for stem, document in encoded.items()}


def shared_groups(dist_optimizers: Sequence[SavedTensors], models: Sequence[nn.Module]) -> dict[str, Tensors]:
    """Returns the tensors for the files "model" and "optimizer". They are aliases: copy them before the next step."""
    model: Tensors = {}
    for index, dist_optimizer in enumerate(dist_optimizers):
        for name, values in dist_optimizer.shared_values():
            model[_prefix(index) + name] = values
    remote = [
        (f"{_prefix(index)}{name}", parameter)
        for index, dist_optimizer in enumerate(dist_optimizers)
        for name, parameter in _remote(dist_optimizer)
    ]
    model |= {name: parameter.home.saved() for name, parameter in remote}
    ours = {id(parameter) for dist_optimizer in dist_optimizers for parameter in dist_optimizer.parameters}
    ours |= {id(parameter) for _, parameter in remote}
    for module in models:  # add frozen parameters and buffers, for programs that load the file without paceline
        for name, tensor in (*module.named_parameters(), *module.named_buffers()):
            if id(tensor) not in ours and not is_window(tensor) and str(tensor.dtype).removeprefix("torch.") in DTYPES:
                model.setdefault(name, _saved(tensor))
    shared = [
        (f"{_prefix(index)}{name}", values)
        for index, dist_optimizer in enumerate(dist_optimizers)
        for name, values in dist_optimizer.shared_state()
    ]
    state = {
        f"{name}/{key}": value if isinstance(value, torch.Tensor) else torch.tensor(value)
        for name, values in [*shared, *((name, parameter.home.state()) for name, parameter in remote)]
        for key, value in values.items()
        if value is not None
    }
    return {"model": model, "optimizer": state}


def _saved(tensor: Any) -> torch.Tensor:
    """Returns the values of a parameter or buffer, from another process if the values are there."""
    saved: torch.Tensor = tensor.home.saved() if is_remote(tensor) else tensor.detach()
    return saved


def _remote(dist_optimizer: SavedTensors) -> list[tuple[str, Any]]:
    """Returns (name, parameter) for those of the optimizer's parameters whose values are in another process."""
    given = [parameter for group in dist_optimizer.optimizer.param_groups for parameter in group["params"]]
    return [(parameter.home.name, parameter) for parameter in given if is_remote(parameter)]


class ResumeState:
    """The checkpoint from which this run continues at ``pace``. Raises ConfigError if it is damaged."""

    def __init__(self, path: Path, pace: Pace) -> None:
        self._loaded = Checkpoints(path.parent.parent).load(path, with_rows=False)
        self.state: dict[str, Any] = counted_for(pace, self._loaded.documents["state"])
        self._before, self._now = parse_pace(self.state["pace"]), pace

    def own(self, rank: int, dist_optimizers: Sequence[DistOptimizer]) -> Own | None:
        """Returns the state that worker ``rank`` has saved, and True. If the checkpoint has no state of this rank,
        returns another worker's state, and False. Returns None if no worker has saved any."""
        there = sorted(
            int(name.removeprefix("worker-")) for name in self._loaded.documents if name.startswith("worker-")
        )
        if not there:
            return None
        # With ``--batches-per-step``, a worker that had just joined may have saved the state of an earlier step.
        there = [one for one in there if not self._loaded.documents[f"worker-{one}"].get("is_behind")] or there
        whose = rank if rank in there else there[rank % len(there)]
        document, tensors = self._loaded.documents[f"worker-{whose}"], dict(self._tensors(f"worker-{whose}"))
        if self._before.sends_gradients and not self._now.sends_gradients:
            # The run resumes with local SGD: each worker's own optimizer starts from the saved shared optimizer state.
            own = [self._by_place(self._shared_states(), index, one) for index, one in enumerate(dist_optimizers)]
            packed = [pack_state(states, tensors, f"own.{index}") for index, states in enumerate(own)]
            document = document | {"own": packed + document["own"][len(packed) :]}
        return document, tensors, whose == rank

    def _shared_states(self) -> dict[str, Tensors]:
        """Returns the saved state of the optimizers that update the shared parameters, by the parameters' names."""
        states: dict[str, Tensors] = {}
        for name, tensor in self._tensors("optimizer"):
            parameter, _, key = name.rpartition("/")
            states.setdefault(parameter, {})[key] = tensor
        return states

    def _by_place(self, states: dict[str, Tensors], index: int, dist_optimizer: DistOptimizer) -> dict[int, Tensors]:
        names = [_prefix(index) + entry.name for entry in dist_optimizer.spec.table.entries]
        return {place: states[name] for place, name in enumerate(names) if name in states}

    def _states_for(self, index: int, dist_optimizer: DistOptimizer) -> dict[int, Tensors]:
        """Returns the state with which an optimizer continues to update the shared parameters. At ``local:H`` this is
        an outer SGD, at other paces the script's optimizer."""
        if self._before.averages_parameters == self._now.averages_parameters:
            return self._by_place(self._shared_states(), index, dist_optimizer)
        own = self.own(0, ()) if self._before.averages_parameters else None
        states: dict[int, Tensors] = {} if own is None else unpack_state(own[0]["own"][index], own[1])
        return states

    def fill(self, index: int, dist_optimizer: DistOptimizer) -> None:
        """Loads an optimizer's parameters and state before they are shared. Worker 0 calls it. Raises ConfigError."""
        if index >= len(self.state["exchanges"]):
            raise ConfigError(
                f"the checkpoint does not fit the script: it has {len(self.state['exchanges'])} optimizers, the script "
                f"wraps {index + 1} or more",
                fix="resume with the unchanged script, or start a new run: paceline run",
            )
        prefix = _prefix(index)
        values = dict(self._tensors("model"))
        remote = [(prefix + name, parameter) for name, parameter in _remote(dist_optimizer)]
        shapes = [(prefix + entry.name, entry.shape) for entry in dist_optimizer.spec.table.entries]
        there = [(name, () if one.home.is_private else tuple(one.shape)) for name, one in remote]
        for name, shape in [*shapes, *there]:
            found = tuple(values[name].shape) if name in values else None
            if found != shape:
                has = "missing" if found is None else f"{list(found)}"
                raise ConfigError(
                    f"the checkpoint does not fit the model: parameter {name} is {list(shape)} in the script and {has} "
                    "in the checkpoint",
                    fix="resume with the unchanged script and model, or start a new run: paceline run",
                )
        states = self._states_for(index, dist_optimizer)
        dist_optimizer.fill(
            [values[name] for name, _ in shapes], [states.get(place, {}) for place in range(len(shapes))]
        )
        of_remote = self._shared_states() if remote else {}
        for name, parameter in remote:
            parameter.home.restore(values[name])
            parameter.home.put_state(of_remote.get(name, {}))

    def _tensors(self, stem: str) -> Iterator[tuple[str, torch.Tensor]]:
        for name, (dtype, shape, data) in self._loaded.tensors.get(stem, {}).items():
            kind = DTYPES[dtype]
            flat = torch.frombuffer(bytearray(data), dtype=kind) if len(data) else torch.zeros(0, dtype=kind)  # type: ignore[arg-type]
            yield name, flat.view(shape)


def _prefix(index: int) -> str:
    """Returns what precedes the names of an optimizer's parameters in a checkpoint: nothing for the first optimizer."""
    return f"optimizer{index}." if index else ""
