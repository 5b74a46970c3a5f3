"""A proxy module in a worker's model for a sub-model that runs in another process, the one that holds the data table.
The sub-model's parameters take no memory in the worker."""

from __future__ import annotations

import weakref
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo  # this import does not load torch's compiler; works in torch 2.6 to 2.14
from torch.autograd.function import once_differentiable

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES
from paceline.errors import ConfigError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.columns_module import PSI
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.party_connection import PartyConnection
from paceline.extensions.columns.private_set_intersection import find_rows
from paceline.extensions.columns.submodel_files import MARK_BYTES
from paceline.network.remote_tensors import RemoteTensor, TensorOwner, gradient_of, make_remote
from paceline.network.tensor_commands import TensorRef

_MARK = "part"


class _RemoteModule(nn.Module):
    """Proxy for a submodule that lives in another process. If ``is_private`` (the submodule belongs to another data
    owner), its parameters are left out of ``state_dict``."""

    def __init__(self, *, is_private: bool) -> None:
        super().__init__()
        self.is_private = is_private

    def __getitem__(self, place: int) -> nn.Module:
        return list(self.children())[place]

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        if not self.is_private:
            super()._save_to_state_dict(destination, prefix, keep_vars)

    def _load_from_state_dict(self, *args: Any) -> None:
        if not self.is_private:
            super()._load_from_state_dict(*args)


class RemoteColumns(_RemoteModule):
    """Proxy for a ``Columns`` module that lives in another process. Has the same methods, submodules and parameter
    names."""

    def __init__(self, party: PartyConnection) -> None:
        """Blocks until the table's process has connected."""
        here = party.wait()
        super().__init__(is_private=here.is_private)
        self._party: _NotCopied = _NotCopied(party)
        kind = _PrivateHome if here.is_private else TensorOwner
        for name in here.modules:
            self._module(name)
        for told in here.tensors:
            path, _, last = told.name.rpartition(".")
            tensor = torch.zeros((), dtype=DTYPES[told.dtype]).expand(told.shape)
            if told.wants is None:
                self._module(path).register_buffer(last, tensor)
            else:
                self._module(path).register_parameter(last, nn.Parameter(tensor, requires_grad=told.wants))
            make_remote(getattr(self._module(path), last), kind(party, TensorRef(told.name)))
        self._order = [self._module(name) for name in here.modules]
        self._names = [told.name for told in here.tensors if told.wants is not None]
        self._trained = list(self.parameters())
        self._party.gradients = [
            gradient_of(parameter, TensorOwner(party, TensorRef(name, gradient=True)))
            for name, parameter in zip(self._names, self._trained, strict=True)
        ]
        self._match = here.match
        self._dropped: list[int] = []  # IDs of forward requests whose activations the table's process may free
        self.has_trained = False  # True once a backward pass has gone through this module
        self.settings: optimizers.Settings | None = None  # tracks the hyperparameters of this module's optimizer
        self._batch: list[Any] = []
        self._place: int | None = None  # index of this module's input among the tensors of a batch
        # The last forward pass's train/autocast flags, and whether it needed gradients.
        self._last: tuple[party_messages.Compute, bool] | None = None
        self._early: _Early | None = None

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if self.is_private and self._party.party is not None:
            mark = torch.zeros(MARK_BYTES, dtype=torch.uint8)
            make_remote(mark, PartHome(self._party.party, TensorRef(_MARK)))
            destination[prefix + _MARK] = mark if keep_vars else mark.detach()

    def _load_from_state_dict(self, state_dict: Any, prefix: str, *args: Any) -> None:
        super()._load_from_state_dict(state_dict, prefix, *args)
        if self.is_private and self._party.party is not None:
            PartHome(self._party.party, TensorRef(_MARK)).load_file(state_dict.get(prefix + _MARK))

    @property
    def party(self) -> PartyConnection:
        """The connection to the table's process. Raises ConfigError in a copy of this module."""
        if self._party.party is None:
            raise ConfigError(
                "a copy of the model was called, but another process has some of its parameters",
                why="that process has only the parameters of the original model",
                fix="run without --local-parties to use averaged or copied models",
            )
        return self._party.party

    def rows(self, *keys: Any) -> Tensor:
        its, party = Keys.of(list(keys)), self.party
        if self._match == PSI:
            found = find_rows(its, party.ask)
            if missing := int((found < 0).sum()):
                party.say(f"{missing:,} of {len(found):,} rows have no match in {party.name}")
            return found
        told, (found,) = party.ask(party_messages.ROWS, party_messages.AskedRows(its.described), its.tensors())
        if text := msgspec.msgpack.decode(told, type=party_messages.PartyNotice).text:
            party.say(text)
        return found

    @_disable_dynamo  # torch.compile calls this method without compiling it
    def forward(self, rows: Tensor) -> Tensor:
        trains = torch.is_grad_enabled() and any(self._wants())
        if not trains:
            return self._compute(rows, trains=False)[1].to(rows.device)
        anchor = torch.zeros((), requires_grad=True)  # autograd calls ``backward`` only if an input needs a gradient
        activations: Tensor = _Compute.apply(anchor, self, rows)  # type: ignore[no-untyped-call]
        return activations

    def _compute(self, rows: Tensor, *, trains: bool) -> tuple[int, Tensor]:
        cast = str(torch.get_autocast_dtype("cpu")) if torch.is_autocast_enabled("cpu") else ""
        told = party_messages.Compute(
            training=bytes(module.training for module in self._order),
            wants=bytes(self._wants()),
            autocast=cast.removeprefix("torch."),
        )
        early, self._early, self._last = self._early, None, (told, trains)
        if early is not None and early.rows is rows and (early.version, early.how) == (rows._version, self._last):
            call = early.call
        else:
            if early is not None:
                self.party.forget(early.call)
                self._dropped.append(early.call)
            call = self._ask(rows, told, trains=trains)
            self._place = next((place for place, value in enumerate(self._batch) if value is rows), None)
        _, (activations,) = self.party.answer(call)
        return call, activations

    def _ask(self, rows: Tensor, told: party_messages.Compute, *, trains: bool) -> int:
        dropped = tuple(self._dropped)
        del self._dropped[: len(dropped)]
        numbers = rows.detach().to("cpu", torch.int64, copy=True)
        return self.party.send_async(party_messages.COMPUTE, told, [numbers], trains=trains, dropped=dropped)

    def see(self, batch: list[Any]) -> None:
        """Prefetches: requests the forward pass for ``batch`` before the user's script gets that batch. Assumes that
        this module's input, the row numbers, is at the same index in every batch."""
        self._batch = batch
        if self._place is None or self._last is None or self._place >= len(batch) or self._early is not None:
            return
        rows, (told, trains) = batch[self._place], self._last
        if isinstance(rows, Tensor) and not rows.is_floating_point():
            call = self._ask(rows, told, trains=trains)
            self.party.later(call)
            self._early = _Early(rows, rows._version, (told, trains), call)

    def _wants(self) -> list[bool]:
        with torch._C.DisableTorchFunctionSubclass():  # keeps torch from fetching the remote parameters' values
            return [parameter.requires_grad for parameter in self._trained]

    def _backward(self, call: int, gradient: Tensor) -> None:
        self.has_trained = True
        with torch._C.DisableTorchFunctionSubclass():
            fresh = bytes(not isinstance(parameter.grad, RemoteTensor) for parameter in self._trained)
            told = party_messages.PartyGradient(call, self.new_settings())
            self.party.send_async(party_messages.GRADIENT, told, [gradient.detach().cpu().contiguous()], fresh=fresh)
            for parameter, stand_in, is_fresh in zip(self._trained, self._party.gradients, fresh, strict=True):
                if is_fresh and parameter.requires_grad:
                    parameter.grad = stand_in

    def new_settings(self) -> bytes:
        """Returns the optimizer's encoded hyperparameters if they have changed since the last call, else b""."""
        changed = None if self.settings is None else self.settings.changed()
        return b"" if changed is None else optimizers.encode(changed)

    def label(self, model: nn.Module) -> None:
        """Records the names that this module's parameters have in ``model``. Checkpoints use these names."""
        own = {id(tensor) for tensor in (*self.parameters(), *self.buffers())}
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            if id(tensor) in own:
                assert isinstance(tensor, RemoteTensor)
                tensor.home = replace(tensor.home, label=name)

    def _module(self, name: str) -> nn.Module:
        module: nn.Module = self
        for part in name.split(".") if name else ():
            if part not in module._modules:
                module.add_module(part, _RemoteModule(is_private=self.is_private))
            module = module.get_submodule(part)
        return module


class _PrivateHome(TensorOwner):
    """Handle to a tensor that lives in another data owner's process and cannot be read. That process saves the tensor
    itself; the run's checkpoints record only the step at which it was saved."""

    stages: PartyConnection

    @property
    def is_private(self) -> bool:
        return True

    def saved(self) -> Tensor:
        return torch.tensor(self.stages.keep())

    def restore(self, saved: Tensor) -> None:
        self.stages.restore(int(saved))

    def state(self) -> dict[str, Any]:
        return {}

    def put_state(self, state: dict[str, Any]) -> None:
        """Does nothing: the other owner's process loads its optimizer state itself."""


class PartHome(_PrivateHome):
    """Stands in for another data owner's parameters in a ``state_dict``: a single tensor holds the ID of the file with
    these parameters. Reading the tensor makes the owner's process save that file; writing the tensor makes it load the
    file."""

    def fetch(self) -> Tensor:
        return self.stages.ask(party_messages.KEEP)[1][0]

    def put(self, values: Tensor) -> None:
        self.load_file(values)

    def load_file(self, mark: Tensor | None) -> None:
        """Makes the other data owner's process load its parameters from the file whose ID is ``mark``. If ``mark`` is
        None, only prints a notice. Raises ConfigError if the owner does not have the file."""
        if mark is not None:
            self.stages.ask(party_messages.TAKE, None, [mark.detach().to("cpu", torch.uint8)])
            return
        name = self.stages.name
        self.stages.say(f"the weights do not tell which part of {name} belongs to them, so {name} stays as it is")


class _NotCopied:
    """Holds the attributes of ``RemoteColumns`` that ``deepcopy`` must not copy: the connection to the table's process,
    and the proxy tensors for gradients."""

    def __init__(self, party: PartyConnection | None) -> None:
        self.party = party
        self.gradients: list[Tensor] = []

    def __deepcopy__(self, memo: dict[int, Any]) -> _NotCopied:
        return _NotCopied(None)


@dataclass(frozen=True)
class _Early:
    """A prefetched forward pass: it was requested from the table's process before the script called the module."""

    rows: Tensor
    version: int  # ``rows._version`` at the request; a new version shows that the script has changed ``rows``
    how: tuple[party_messages.Compute, bool]  # the request's train/autocast flags, and whether it needs gradients
    call: int  # ID of the request message, used to find its answer


class _Compute(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, anchor: Tensor, columns: RemoteColumns, rows: Tensor) -> Tensor:
        number, activations = columns._compute(rows, trains=True)
        ctx.columns, ctx.number = columns, number
        weakref.finalize(ctx, columns._dropped.append, number)  # called when autograd frees the graph
        return activations.to(rows.device)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, None, None]:
        ctx.columns._backward(ctx.number, gradient)
        return None, None, None
