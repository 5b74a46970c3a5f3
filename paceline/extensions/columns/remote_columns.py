"""A proxy module that stands in for a sub-model in a worker. The sub-model itself runs in the process that holds its
data table. The sub-model's parameters take no memory in the worker."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo  # this import does not load torch's compiler; works in torch 2.6 to 2.14
from torch.autograd.function import once_differentiable

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.errors import ConfigError
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.columns_module import MATCH_PSI
from paceline.extensions.columns.key_join import Keys
from paceline.extensions.columns.party_connection import PartyConnection
from paceline.extensions.columns.private_set_intersection import find_rows_privately
from paceline.extensions.columns.submodel_files import FILE_ID_BYTES
from paceline.network.remote_tensor_accessor import RemoteTensorAccessor
from paceline.network.remote_tensors import (
    RemoteTensor,
    convert_to_remote_tensor,
    make_remote_gradient,
)
from paceline.network.tensor_commands import TensorRef

_FILE_ID_KEY = "part"


class _RemoteSubmoduleProxy(nn.Module):
    """Proxy for a submodule that lives in another process. If ``is_private`` (the submodule belongs to another data
    owner), its parameters are left out of ``state_dict``."""

    def __init__(self, *, is_private: bool) -> None:
        super().__init__()
        self.is_private = is_private

    def __getitem__(self, index: int) -> nn.Module:
        return list(self.children())[index]

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        if not self.is_private:
            super()._save_to_state_dict(destination, prefix, keep_vars)

    def _load_from_state_dict(self, *args: Any) -> None:
        if not self.is_private:
            super()._load_from_state_dict(*args)


class RemoteColumns(_RemoteSubmoduleProxy):
    """Proxy for a ``Columns`` module that lives in another process. Has the same methods, submodules and parameter
    names."""

    def __init__(self, connection: PartyConnection) -> None:
        """Blocks until the party has connected."""
        description = connection.wait_until_connected()
        super().__init__(is_private=description.is_private)
        self._connection_holder: _UncopiedConnectionHolder = _UncopiedConnectionHolder(connection)
        owner_class = _PrivateTensorOwner if description.is_private else RemoteTensorAccessor
        for name in description.module_names:
            self._get_or_create_submodule(name)
        for spec in description.tensor_specs:
            path, _, leaf_name = spec.name.rpartition(".")
            tensor = torch.zeros((), dtype=DTYPES_BY_NAME[spec.dtype]).expand(spec.shape)
            if spec.requires_grad is None:
                self._get_or_create_submodule(path).register_buffer(leaf_name, tensor)
            else:
                self._get_or_create_submodule(path).register_parameter(
                    leaf_name, nn.Parameter(tensor, requires_grad=spec.requires_grad)
                )
            convert_to_remote_tensor(
                getattr(self._get_or_create_submodule(path), leaf_name), owner_class(connection, TensorRef(spec.name))
            )
        self._ordered_modules = [self._get_or_create_submodule(name) for name in description.module_names]
        self._parameter_names = [spec.name for spec in description.tensor_specs if spec.requires_grad is not None]
        self._proxy_parameters = list(self.parameters())
        self._connection_holder.gradient_proxies = [
            make_remote_gradient(parameter, RemoteTensorAccessor(connection, TensorRef(name, is_gradient=True)))
            for name, parameter in zip(self._parameter_names, self._proxy_parameters, strict=True)
        ]
        self._key_match_mode = description.key_match_mode
        self._forward_ids_to_free: list[int] = []  # IDs of forward requests whose activations the party may free
        # Tracks the hyperparameters of this module's optimizer.
        self.hyperparameter_tracker: optimizers.HyperparameterWatcher | None = None
        self._batch_tensors: list[Any] = []
        self._input_index_in_batch: int | None = None  # index of this module's input among the tensors of a batch
        # The last forward pass's train/autocast flags, and whether it needed gradients.
        self._last_forward_flags: tuple[party_messages.PartyForwardRequest, bool] | None = None
        self._prefetched_forward: _PrefetchedForward | None = None

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if self.is_private and self._connection_holder.connection is not None:
            file_id = torch.zeros(FILE_ID_BYTES, dtype=torch.uint8)
            convert_to_remote_tensor(
                file_id, SubmodelFileHandle(self._connection_holder.connection, TensorRef(_FILE_ID_KEY))
            )
            destination[prefix + _FILE_ID_KEY] = file_id if keep_vars else file_id.detach()

    def _load_from_state_dict(self, state_dict: Any, prefix: str, *args: Any) -> None:
        super()._load_from_state_dict(state_dict, prefix, *args)
        if self.is_private and self._connection_holder.connection is not None:
            SubmodelFileHandle(self._connection_holder.connection, TensorRef(_FILE_ID_KEY)).load_file(
                state_dict.get(prefix + _FILE_ID_KEY)
            )

    @property
    def party_connection(self) -> PartyConnection:
        """The connection to the party. Raises ConfigError if this module is a copy."""
        if self._connection_holder.connection is None:
            raise ConfigError(
                "a copy of the model was called, but another process has some of its parameters",
                why="that process has only the parameters of the original model",
                fix="run without --local-parties to use averaged or copied models",
            )
        return self._connection_holder.connection

    def rows(self, *keys: Any) -> Tensor:
        query = Keys.from_columns(list(keys))
        connection = self.party_connection
        if self._key_match_mode == MATCH_PSI:
            row_indices = find_rows_privately(query, connection.request)
            if missing := int((row_indices < 0).sum()):
                connection.notify_user(f"{missing:,} of {len(row_indices):,} rows have no match in {connection.name}")
            return row_indices
        payload, (row_indices,) = connection.request(
            party_messages.LOOKUP_ROWS, party_messages.RowLookupRequest(query.column_kinds), query.to_tensors()
        )
        if text := msgspec.msgpack.decode(payload, type=party_messages.PartyNotice).text:
            connection.notify_user(text)
        return row_indices

    @_disable_dynamo  # torch.compile calls this method without compiling it
    def forward(self, rows: Tensor) -> Tensor:
        needs_grad = torch.is_grad_enabled() and any(self._requires_grad_flags())
        if not needs_grad:
            return self._remote_forward(rows, needs_grad=False)[1].to(rows.device)
        anchor = torch.zeros((), requires_grad=True)  # autograd calls ``backward`` only if an input needs a gradient
        activations: Tensor = _RemoteForwardFunction.apply(
            anchor, rows, self._remote_forward, self._remote_backward, self._forward_ids_to_free
        )
        return activations

    def _remote_forward(self, rows: Tensor, *, needs_grad: bool) -> tuple[int, Tensor]:
        autocast_dtype = str(torch.get_autocast_dtype("cpu")) if torch.is_autocast_enabled("cpu") else ""
        payload = party_messages.PartyForwardRequest(
            training_flags=bytes(module.training for module in self._ordered_modules),
            requires_grad_flags=bytes(self._requires_grad_flags()),
            autocast_dtype=autocast_dtype.removeprefix("torch."),
        )
        prefetched, self._prefetched_forward, self._last_forward_flags = (
            self._prefetched_forward,
            None,
            (payload, needs_grad),
        )
        if (
            prefetched is not None
            and prefetched.row_indices is rows
            and (prefetched.rows_version, prefetched.forward_flags) == (rows._version, self._last_forward_flags)
        ):
            request_id = prefetched.request_id
        else:
            if prefetched is not None:
                self.party_connection.discard_response(prefetched.request_id)
                self._forward_ids_to_free.append(prefetched.request_id)
            request_id = self._send_forward_request(rows, payload, needs_grad=needs_grad)
            self._input_index_in_batch = next(
                (index for index, value in enumerate(self._batch_tensors) if value is rows), None
            )
        _, (activations,) = self.party_connection.wait_for_response(request_id)
        return request_id, activations

    def _send_forward_request(
        self, rows: Tensor, payload: party_messages.PartyForwardRequest, *, needs_grad: bool
    ) -> int:
        dropped = tuple(self._forward_ids_to_free)
        del self._forward_ids_to_free[: len(dropped)]
        row_ids = rows.detach().to("cpu", torch.int64, copy=True)
        return self.party_connection.send_async(
            party_messages.FORWARD, payload, [row_ids], needs_backward=needs_grad, dropped_forward_ids=dropped
        )

    def prefetch_forward(self, batch: list[Any]) -> None:
        """Prefetches: requests the forward pass for ``batch`` before the user's script gets that batch. Assumes that
        this module's input, the row numbers, is at the same index in every batch."""
        self._batch_tensors = batch
        if (
            self._input_index_in_batch is None
            or self._last_forward_flags is None
            or self._input_index_in_batch >= len(batch)
            or self._prefetched_forward is not None
        ):
            return
        rows = batch[self._input_index_in_batch]
        payload, needs_grad = self._last_forward_flags
        if isinstance(rows, Tensor) and not rows.is_floating_point():
            request_id = self._send_forward_request(rows, payload, needs_grad=needs_grad)
            self.party_connection.mark_response_to_keep(request_id)
            self._prefetched_forward = _PrefetchedForward(rows, rows._version, (payload, needs_grad), request_id)

    def _requires_grad_flags(self) -> list[bool]:
        with torch._C.DisableTorchFunctionSubclass():  # keeps torch from fetching the remote parameters' values
            return [parameter.requires_grad for parameter in self._proxy_parameters]

    def _remote_backward(self, request_id: int, gradient: Tensor) -> None:
        with torch._C.DisableTorchFunctionSubclass():
            fresh = bytes(not isinstance(parameter.grad, RemoteTensor) for parameter in self._proxy_parameters)
            payload = party_messages.PartyBackwardRequest(request_id, self.changed_hyperparameters())
            self.party_connection.send_async(
                party_messages.BACKWARD, payload, [gradient.detach().cpu().contiguous()], grad_reset_mask=fresh
            )
            for parameter, gradient_proxy, is_fresh in zip(
                self._proxy_parameters, self._connection_holder.gradient_proxies, fresh, strict=True
            ):
                if is_fresh and parameter.requires_grad:
                    parameter.grad = gradient_proxy

    def changed_hyperparameters(self) -> bytes:
        """Returns the optimizer's encoded hyperparameters if they have changed since the last call, else b""."""
        changed = None if self.hyperparameter_tracker is None else self.hyperparameter_tracker.poll_changes()
        return b"" if changed is None else optimizers.encode_hyperparameters(changed)

    def record_checkpoint_names(self, model: nn.Module) -> None:
        """Records the names that this module's parameters have in ``model``. Checkpoints use these names."""
        tensor_ids = {id(tensor) for tensor in (*self.parameters(), *self.buffers())}
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            if id(tensor) in tensor_ids:
                assert isinstance(tensor, RemoteTensor)
                tensor.home = replace(tensor.home, label=name)

    def _get_or_create_submodule(self, name: str) -> nn.Module:
        module: nn.Module = self
        for part in name.split(".") if name else ():
            if part not in module._modules:
                module.add_module(part, _RemoteSubmoduleProxy(is_private=self.is_private))
            module = module.get_submodule(part)
        return module


class _PrivateTensorOwner(RemoteTensorAccessor):
    """Handle to a tensor that lives in another data owner's process and cannot be read. That process saves the tensor
    itself; the run's checkpoints record only the step at which it was saved."""

    client: PartyConnection

    @property
    def is_private(self) -> bool:
        return True

    def saved(self) -> Tensor:
        return torch.tensor(self.client.save_checkpoint())

    def restore(self, saved: Tensor) -> None:
        self.client.load_checkpoint(int(saved))

    def state(self) -> dict[str, Any]:
        return {}

    def put_state(self, state: dict[str, Any]) -> None:
        """Does nothing: the other owner's process loads its optimizer state itself."""


class SubmodelFileHandle(_PrivateTensorOwner):
    """Stands in for another data owner's parameters in a ``state_dict``: a single tensor holds the ID of the file with
    these parameters. Reading the tensor makes the owner's process save that file; writing the tensor makes that process
    load the file."""

    def fetch(self) -> Tensor:
        return self.client.request(party_messages.SAVE_SUBMODEL_FILE)[1][0]

    def put(self, values: Tensor) -> None:
        self.load_file(values)

    def load_file(self, file_id: Tensor | None) -> None:
        """Makes the other data owner's process load its parameters from the file whose ID is ``file_id``. If
        ``file_id`` is None, only prints a notice. Raises ConfigError if the owner does not have the file."""
        if file_id is not None:
            self.client.request(party_messages.LOAD_SUBMODEL_FILE, None, [file_id.detach().to("cpu", torch.uint8)])
            return
        name = self.client.name
        self.client.notify_user(
            f"the weights do not tell which part of {name} belongs to them, so {name} stays as it is"
        )


class _UncopiedConnectionHolder:
    """Holds the attributes of ``RemoteColumns`` that ``deepcopy`` must not copy: the connection to the party,
    and the proxy tensors for gradients."""

    def __init__(self, connection: PartyConnection | None) -> None:
        self.connection = connection
        self.gradient_proxies: list[Tensor] = []

    def __deepcopy__(self, memo: dict[int, Any]) -> _UncopiedConnectionHolder:
        return _UncopiedConnectionHolder(None)


@dataclass(frozen=True)
class _PrefetchedForward:
    """A prefetched forward pass: it was requested from the party before the script called the module."""

    row_indices: Tensor
    # ``row_indices._version`` at the time of the request, to detect later in-place changes by the script.
    rows_version: int
    # The request's train/autocast flags, and whether it needs gradients.
    forward_flags: tuple[party_messages.PartyForwardRequest, bool]
    request_id: int  # ID of the request message, used to find its answer


class _RemoteForwardFunction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        anchor: Tensor,
        rows: Tensor,
        remote_forward: Callable[..., tuple[int, Tensor]],
        remote_backward: Callable[[int, Tensor], None],
        forward_ids_to_free: list[int],
    ) -> Tensor:
        request_id, activations = remote_forward(rows, needs_grad=True)
        ctx.remote_backward = remote_backward
        ctx.number = request_id
        weakref.finalize(ctx, forward_ids_to_free.append, request_id)  # called when autograd frees the graph
        return activations.to(rows.device)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, ...]:
        ctx.remote_backward(ctx.number, gradient)
        return None, None, None, None, None
