"""Trains the sub-model of one data table for all workers, in a separate process: the *table's process*.

Messages from one worker arrive in order, but messages from two workers do not. So after optimizer step n each worker
sends a STEP message that names the workers whose gradients were averaged. A new worker also reports the last step, as
the workers that did that step may have died before they reported it. The rules:

1. The table's process does step n when every living worker whose gradient is averaged has reported step n.
2. The table's process does not wait for dead workers. If a dead worker had sent its gradient, the average includes it.
3. A request that a worker sends after step n waits until the table's process has done step n.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor, nn, optim

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES, dtype_name
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.core.process.table_scalings import SavedScaling
from paceline.errors import ConfigError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.columns_module import PSI, Columns
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.owner_secret import RowNumbers
from paceline.extensions.columns.party_state import PartyState
from paceline.extensions.columns.private_set_intersection import PrivateKeys, as_tensor
from paceline.extensions.columns.submodel_files import ModelParts, delete_unused
from paceline.network import tensor_commands
from paceline.network.tensor_channel import TensorHeader
from paceline.network.tensor_commands import mean

PartyAnswer = tuple[Any, list[Tensor]]
T = TypeVar("T")


class Party:
    """Runs and trains the sub-model of one data table for all workers. Lives in the process that holds the table."""

    def __init__(
        self,
        name: str,
        columns: Columns,
        directory: Path,  # where this process saves its state
        *,
        seed: int = 0,  # seeds dropout and other random operations in forward passes
        # Secret key that row IDs and file IDs are derived from; empty if table and workers have one owner.
        secret: bytes = b"",
        start_s: float = 0.0,  # seconds that this process took to read the table and build the sub-model
        # Rebuilds the module with a given column normalization.
        rebuild: Callable[[Sequence[SavedScaling]], Columns] | None = None,
    ) -> None:
        self.name, self._directory = name, directory
        self._seed, self._secret, self.is_private, self.start_s = seed, secret, bool(secret), start_s
        self._rebuild = rebuild
        self._numbers: RowNumbers | None = None
        self._parts = ModelParts(directory / "parts", secret)
        self._optimizer: optim.Optimizer | None = None
        self._told: party_messages.PartyOptimizer | None = None
        self._reported: dict[int, int] = {}  # live worker's rank -> the last optimizer step that it has reported
        self._next = party_messages.PartyStep(-1, {})  # the newest optimizer step that any worker has reported
        self._loaded = b""  # the encoded hyperparameters that the optimizer uses now
        self._settings: dict[int, bytes] = {}  # worker's rank -> the encoded hyperparameters that it sent last
        self._gradients: dict[int, list[Tensor | None]] = {}
        self._computed: dict[tuple[int, int], Tensor] = {}  # (worker's rank, request ID) -> activations, for backward
        self.steps = -1
        self._use(columns)

    def _use(self, columns: Columns) -> None:
        self._columns = columns
        self._parameters = dict(columns.named_parameters())
        self._tensors = self._parameters | dict(columns.named_buffers())
        self._modules = [module for _, module in columns.named_modules()]

    def _scale_by(self, scalings: Sequence[SavedScaling]) -> None:
        """Rebuilds the sub-model and its optimizer if the table's columns are now normalized differently than when the
        saved parameters were trained. ``scalings``: the normalization in that earlier training."""
        if not scalings or scalings == self._columns.scalings or self._rebuild is None:
            return
        self._use(self._rebuild(scalings))
        self._gradients.clear()
        self._computed.clear()
        if self._told is not None:
            self._optimizer = None
            self._make_optimizer(self._told)

    def enter(self, welcome: party_messages.PartyWelcome) -> None:
        """Joins a run. If this process replaces a lost process, continues from the state which that process saved."""
        if welcome.party != self.name:
            raise ConfigError(
                f"the run expects party {welcome.party} at this port, and this is {self.name}",
                fix=f"use the port and the key file that the run has printed for {self.name}",
            )
        self._run, self._launch, self._saved = welcome.run, welcome.launch, PartyState(self._directory, welcome.run)
        if self.is_private:
            delete_unused(self._directory)
            self._numbers = RowNumbers(len(self._columns.keys), self._secret, welcome.run)
        self._reported = dict.fromkeys(range(len(welcome.ports)), -1)
        if (found := self._saved.read()) is not None and found[1]["launch"] == welcome.launch:
            self.steps = found[0]
            self._restore(found[1])
        if self.steps < welcome.steps:
            raise ConfigError(
                f"{self.name} has trained {welcome.steps:,} steps in this run, and what it has learned is not here",
                why=f"{self.name} was started with another --run-dir before, or its files were removed",
                fix=f"start {self.name} in the same folder as before",
            )

    def describe(self) -> party_messages.PartyDescription:
        return party_messages.PartyDescription(
            name=self.name,
            steps=self.steps,
            tensors=[
                party_messages.Described(name, dtype_name(tensor.dtype, name), tuple(tensor.shape), _wants(tensor))
                for name, tensor in self._tensors.items()
            ],
            modules=[name for name, _ in self._columns.named_modules()],
            match=self._columns.match,
            is_private=self.is_private,
            start_s=self.start_s,
            scalings=[] if self.is_private else self._columns.scalings,
        )

    @cached_property
    def _private_keys(self) -> PrivateKeys:
        return PrivateKeys(self._columns.keys)

    def lost(self, worker: int) -> None:
        self._reported.pop(worker, None)
        self._step_if_possible()

    def can(self, note: TensorHeader, first: Mapping[int, TensorHeader]) -> bool:
        """True if the message ``note`` can be handled now. A message waits until the optimizer step that precedes it is
        done. A request for the gradient norm also waits until all live workers of the step have requested the norm.

        ``first``: worker's rank -> its oldest message that is not yet handled.
        """
        if note.after > self.steps:
            return False
        if note.order != party_messages.NORM:
            return True
        asking = {worker for worker, one in first.items() if one.order == party_messages.NORM}
        return asking.issuperset(_read(note, party_messages.Norm).averaged.keys() & self._reported.keys())

    def obey(self, worker: int, note: TensorHeader, tensors: Sequence[Tensor]) -> PartyAnswer:
        match note.order:
            case party_messages.COMPUTE:
                return None, [self._compute(worker, note, tensors[0])]
            case party_messages.GRADIENT:
                self._backward(worker, note, tensors[0])
            case party_messages.STEP:
                self._report(worker, _read(note, party_messages.PartyStep))
            case party_messages.NORM:
                return self._norm(_read(note, party_messages.Norm)), []
            case tensor_commands.SCALE:
                for gradient in self._gradients.get(worker, []):
                    if gradient is not None:
                        gradient.mul_(_read(note, float))
            case party_messages.OPTIMIZER:
                self._make_optimizer(_read(note, party_messages.PartyOptimizer))
            case party_messages.BEGIN:
                self._begin(worker, _read(note, int))
            case party_messages.ROWS:
                if self._columns.match == PSI:  # a plain-text lookup would reveal which of the keys the table has
                    raise ConfigError(f"{self.name} matches keys in private only")
                found = self._columns.find(Keys.from_tensors(_read(note, party_messages.AskedRows).kinds, tensors))
                return party_messages.PartyNotice(found.told), [self._numbered(torch.from_numpy(found.rows))]
            case party_messages.MATCH:
                return None, [as_tensor(self._private_keys.reply(tensors[0].numpy().tobytes()))]
            case party_messages.SPELLED:
                return None, [self._numbered(self._private_keys.rows(Keys.from_tensors(["text"], tensors)))]
            case party_messages.SAVE:
                save = _read(note, party_messages.Save)
                self._saved.keep(save.number, self._state(), save.most)
            case party_messages.LOAD:
                self._load(_read(note, int))
            case party_messages.KEEP if self.is_private:
                mark = self._parts.keep(self._run, self._tensors, self._columns.scalings)
                return None, [as_tensor(mark)]
            case party_messages.TAKE if self.is_private:
                part = self._parts.find(tensors[0].numpy().tobytes())
                self._scale_by(part.scalings)
                part.copy_to(self._tensors)
            case _ if self.is_private:
                raise ConfigError(f"{self.name} does not show its parameters: they belong to another owner")
            case tensor_commands.READ:
                return None, [self._find(worker, _read(note, tensor_commands.TensorRef)).detach().clone()]
            case tensor_commands.WRITE:
                self._find(worker, _read(note, tensor_commands.TensorRef)).detach().copy_(tensors[0])
            case tensor_commands.READ_STATE:
                return self._read_state(_read(note, str))
            case tensor_commands.WRITE_STATE if self._optimizer is not None:
                state = _read(note, tensor_commands.ParameterState)
                values = dict(zip(state.keys, tensors, strict=True))
                self._optimizer.state[self._parameters[state.name]] = unpack(state.document, values)
        return None, []

    def _numbered(self, places: Tensor) -> Tensor:
        """Converts row positions to the row IDs that workers see. The IDs equal the positions, but are shuffled if the
        table and the workers have different owners."""
        return places if self._numbers is None else self._numbers.numbers_of(places)

    # --- forward and backward pass ---

    def _compute(self, worker: int, note: TensorHeader, rows: Tensor) -> Tensor:
        told = _read(note, party_messages.Compute)
        if self._numbers is not None:
            rows = self._numbers.places(rows)
        for module, training in zip(self._modules, told.training, strict=True):
            module.training = bool(training)
        for parameter, wants in zip(self._parameters.values(), told.wants, strict=True):
            parameter.requires_grad_(bool(wants))
        for call in note.dropped:
            self._computed.pop((worker, call), None)
        # Seeds only the CPU's generator if possible: torch.manual_seed also seeds all GPUs, which takes 0.2 ms.
        seed = torch.default_generator.manual_seed if self._columns.unknown.is_cpu else torch.manual_seed
        seed(hash((self._seed, worker, note.after, note.call)))
        cast = torch.autocast("cpu", DTYPES[told.autocast]) if told.autocast else nullcontext()
        with torch.set_grad_enabled(note.trains), cast:
            activations: Tensor = self._columns(rows)
        if note.trains and activations.requires_grad:
            self._computed[worker, note.call] = activations
        return activations.detach()

    def _backward(self, worker: int, note: TensorHeader, gradient: Tensor) -> None:
        told = _read(note, party_messages.PartyGradient)
        self._settings[worker] = told.settings or self._settings.get(worker, b"")
        activations = self._computed.get((worker, told.call))
        if activations is None:
            return  # the crashed process that this one replaces has already applied this gradient
        parameters = list(self._parameters.values())
        before = self._gradients.get(worker) or [None] * len(parameters)
        for parameter, kept, is_fresh in zip(parameters, before, note.fresh, strict=True):
            parameter.grad = None if is_fresh else kept
        activations.backward(gradient)
        self._gradients[worker] = [parameter.grad for parameter in parameters]
        for parameter in parameters:
            parameter.grad = None

    # --- the optimizer step ---

    def _begin(self, worker: int, number: int) -> None:
        if self.steps < 0:
            self.steps = number
            self._save()
        self._reported[worker] = number
        self._step_if_possible()

    def _report(self, worker: int, step: party_messages.PartyStep) -> None:
        gradients = self._gradients.get(worker)
        if gradients is not None and step.chosen:
            pairs = zip(gradients, step.chosen, strict=True)
            self._gradients[worker] = [gradient if has_one else None for gradient, has_one in pairs]
        self._settings[worker] = step.settings or self._settings.get(worker, b"")
        self._reported[worker] = step.number
        if step.number > self._next.number:
            self._next = step
        self._step_if_possible()

    def _average(self, averaged: Mapping[int, float]) -> list[Tensor | None]:
        nothing: list[Tensor | None] = [None] * len(self._parameters)
        return mean({worker: self._gradients.get(worker, nothing) for worker in averaged}, averaged)

    def _step_if_possible(self) -> None:
        step = self._next
        if step.number <= self.steps or any(self._reported.get(w, step.number) < step.number for w in step.averaged):
            return
        if step.averaged and self._optimizer is not None:
            settings = self._settings.get(min(step.averaged), b"")
            if settings not in (b"", self._loaded):
                self._load_settings(self._optimizer, settings)
            for parameter, gradient in zip(self._parameters.values(), self._average(step.averaged), strict=True):
                parameter.grad = gradient
            self._optimizer.step()
            for parameter in self._parameters.values():
                parameter.grad = None
        for key in [key for key in self._computed if key[0] in step.averaged]:
            del self._computed[key]
        self.steps = step.number
        self._save()

    def _norm(self, norm: party_messages.Norm) -> float:
        pairs = zip(self._average(norm.averaged), norm.chosen, strict=True)
        parts = [g.coalesce().values() if g.is_sparse else g for g, chosen in pairs if g is not None and chosen]
        norms = [float(torch.linalg.vector_norm(part, norm.order, dtype=torch.float64)) for part in parts]
        return float(torch.linalg.vector_norm(torch.tensor([0.0, *norms], dtype=torch.float64), norm.order))

    def _make_optimizer(self, told: party_messages.PartyOptimizer) -> None:
        """Creates the optimizer for the sub-model's parameters, with the class and hyperparameters of the optimizer in
        the user's script. Does nothing if another worker has already requested it."""
        if self._optimizer is not None:
            return
        kind = _shipped(told.path) if self.is_private else optimizers.find_class(told.path)
        if not issubclass(kind, optim.Optimizer):
            raise ConfigError(f"{told.path} is no optimizer")
        groups = optimizers.decode(told.settings)
        for number, group in enumerate(groups):
            pairs = zip(self._parameters.values(), told.groups, strict=True)
            group["params"] = [parameter for parameter, its in pairs if its == number]
        self._told, self._optimizer = told, optimizers.clone({}, kind, groups)
        self._choose_fused(self._optimizer)

    def _load_settings(self, optimizer: optim.Optimizer, settings: bytes) -> None:
        optimizers.load_settings(optimizer, optimizers.decode(settings))
        self._choose_fused(optimizer)
        self._loaded = settings

    def _choose_fused(self, optimizer: optim.Optimizer) -> None:
        """Enables the optimizer's fused kernels, which are faster, unless the script has set ``fused``."""
        for group in (group for group in optimizer.param_groups if "fused" in group):
            dtypes, device = [parameter.dtype for parameter in group["params"]], self._columns.unknown.device
            group["fused"] = optimizers.choose_fused(type(optimizer), group, dtypes, device)

    # --- reading, saving and restoring parameters and optimizer state ---

    def _find(self, worker: int, which: tensor_commands.TensorRef) -> Tensor:
        if not which.gradient:
            return self._tensors[which.name]
        gradient = self._gradients[worker][list(self._parameters).index(which.name)]
        return torch.zeros_like(self._tensors[which.name]) if gradient is None else gradient

    def _read_state(self, name: str) -> PartyAnswer:
        tensors: Tensors = {}
        state = {} if self._optimizer is None else self._optimizer.state.get(self._parameters[name], {})
        document = pack(dict(state), tensors, "")
        return tensor_commands.ParameterState(name, document, list(tensors)), [
            tensor.clone() for tensor in tensors.values()
        ]

    def _load(self, number: int) -> None:
        state = self._saved.kept(number)
        if state is None:
            raise ConfigError(
                f"{self.name} has no state for this checkpoint",
                why=f"{self.name} was started with another --run-dir before, or its files were removed",
            )
        self._restore(state)

    def _save(self) -> None:
        # Writes the whole state after each optimizer step, which takes 0.3 ms for a small sub-model.
        self._saved.write(self.steps, self._state())

    def _state(self) -> dict[str, Any]:
        names = {id(parameter): name for name, parameter in self._parameters.items()}
        state = {} if self._optimizer is None else self._optimizer.state
        return {
            "launch": self._launch,
            "tensors": dict(self._tensors),
            "state": {names[id(parameter)]: dict(values) for parameter, values in state.items()},
            "settings": _packed(self._loaded),
            "scalings": _packed(msgspec.json.encode(self._columns.scalings)),
            "optimizer": b"" if self._told is None else msgspec.msgpack.encode(self._told),
        }

    def _restore(self, saved: Any) -> None:
        if "scalings" in saved:
            self._scale_by(msgspec.json.decode(_unpacked(saved["scalings"])))
        with torch.no_grad():
            for name, values in saved["tensors"].items():
                self._tensors[name].copy_(values)
        if saved["optimizer"]:
            self._make_optimizer(msgspec.msgpack.decode(saved["optimizer"], type=party_messages.PartyOptimizer))
            assert self._optimizer is not None
            if settings := _unpacked(saved["settings"]):
                self._load_settings(self._optimizer, settings)
            for name, state in saved["state"].items():
                self._optimizer.state[self._parameters[name]] = state


def _read(note: TensorHeader, kind: type[T]) -> T:
    return msgspec.msgpack.decode(note.told, type=kind)


def _wants(tensor: Tensor) -> bool | None:
    return tensor.requires_grad if isinstance(tensor, nn.Parameter) else None


def _shipped(path: str) -> type:
    """Returns the ``torch.optim`` class that ``path`` ("module:name") names. Raises ConfigError for a class from any
    other module, without importing that module."""
    module, _, name = path.partition(":")
    found = getattr(optim, name, None) if module.startswith("torch.optim.") else None
    if not isinstance(found, type):
        raise ConfigError(
            f"another owner's script uses the optimizer {name}",
            why="a data owner's process accepts only the optimizers of torch.optim",
        )
    return found


def _packed(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(len(data).to_bytes(4, "little") + data), dtype=torch.uint8)


def _unpacked(tensor: Tensor) -> bytes:
    data = tensor.numpy().tobytes()
    return data[4 : 4 + int.from_bytes(data[:4], "little")]  # layout: 4-byte length, the data, optional zero padding
