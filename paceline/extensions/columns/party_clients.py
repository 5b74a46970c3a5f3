"""A worker's connections to the processes that hold data tables. Reports each optimizer step to these processes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec import msgpack
from torch import Tensor, nn, optim
from torch.utils import _pytree as pytree

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.memory.run_state import AWAITS_A_PARTY
from paceline.core.params import optimizers
from paceline.core.process import table_scalings
from paceline.core.process.context import Context
from paceline.core.steps import clipping
from paceline.core.worker.extension import Extension
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.errors import UsageError, warning
from paceline.extensions.columns import party_messages
from paceline.extensions.columns.party_channels import way_of
from paceline.extensions.columns.party_connection import PartyConnection
from paceline.extensions.columns.party_endpoints import endpoints_in
from paceline.extensions.columns.remote_columns import RemoteColumns

T = TypeVar("T")


class WorkerParties(Extension):
    def __init__(self, context: Context, runtime: LocalRuntime, tell: Callable[[str], None]) -> None:
        self._context, self._runtime, self._tell = context, runtime, tell
        self._endpoints = {endpoint.name: endpoint for endpoint in endpoints_in(context.roles)}
        self._columns: dict[str, RemoteColumns] = {}
        self._trained: list[_Trained] = []
        self._is_wrapped = False  # True once the script has passed an optimizer to ``run.wrap``
        runtime.closing.callback(self.close)

    def has(self, name: str) -> bool:
        return name in self._endpoints

    def columns(self, name: str) -> RemoteColumns:
        """Returns the proxy module for the sub-model of table ``name``. Blocks until the table's process has
        connected."""
        if name not in self._columns:
            endpoint, context = self._endpoints[name], self._context
            return_s = context.job.return_timeout
            welcome = party_messages.PartyWelcome(
                name, context.directory.name, endpoint.launch, endpoint.ports, return_s=return_s
            )
            if endpoint.key:
                command = f"paceline join {endpoint.host}:{endpoint.ports[0]} --key {shlex.quote(endpoint.key)} SCRIPT"
                self._tell(f"waiting for party {name}, which joins by: {command}")
            address, waiting = (
                (endpoint.host, endpoint.ports[context.rank]),
                partial(context.run_state.waiting, AWAITS_A_PARTY),
            )
            party = PartyConnection(welcome, way_of(endpoint, context.rank), address, self._tell, waiting)
            self._columns[name] = RemoteColumns(party)
            table_scalings.made[name] = party.wait().scalings
        return self._columns[name]

    def prepare_optimizer(
        self, optimizer: optim.Optimizer, index: int, models: Sequence[nn.Module]
    ) -> Callable[[], None]:
        """Makes each table's process create an optimizer like ``optimizer`` for its own parameters. Raises ConfigError.

        Returns a function that starts reporting this optimizer's steps to these processes. Call the function once the
        worker has wrapped the optimizer, that is, once ``worker.dist_optimizers[index]`` exists.
        """
        missing = next((name for name in self._endpoints if name not in self._columns), None)
        if missing is not None:
            raise UsageError(
                f"the script called run.wrap, and never run.columns({missing!r}, ...)",
                why=f"{missing} is a party of this run (--local-parties or --party)",
                fix=f"{missing} = run.columns({missing!r}, ...) before run.wrap",
            )
        self._is_wrapped = True
        given = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        found = []
        for columns in self._columns.values():
            if not given.isdisjoint(map(id, columns.parameters())):
                found.append(_Trained(columns, optimizer, index, self._runtime))
            for model in models:
                columns.label(model)
        self._trained += found

        def begin() -> None:
            for trained in found:
                trained.begin_table_step()

        return begin

    def after_wrap_loader(self, loader: BatchSharder) -> None:
        loader.seen = self.see

    def see(self, batch: T) -> T:
        values = pytree.tree_leaves(batch)
        for columns in self._columns.values():
            columns.see(values)
        return batch

    def close(self) -> None:
        if not self._is_wrapped and any(columns.has_trained for columns in self._columns.values()):
            self._tell(
                warning(
                    "the script trained without run.wrap, so the nets in other tables' processes were not trained",
                    fix="model, optimizer, loader = run.wrap(model, optimizer, loader)",
                )
            )
        for columns in self._columns.values():
            columns.party.close()

    def parameters(self, index: int) -> list[nn.Parameter]:
        return [one for trained in self._trained if trained.index == index for one in trained.parameters]

    def follow_step(self, index: int, averaged: dict[int, float]) -> None:
        for trained in self._trained:
            if trained.index == index:
                trained.step_table(averaged)


class _Trained:
    """The parameters of one table's sub-model, which one of the script's optimizers trains. Forwards that optimizer's
    steps and gradient clipping to the table's process."""

    def __init__(self, columns: RemoteColumns, optimizer: optim.Optimizer, index: int, runtime: LocalRuntime) -> None:
        self.index, self._columns, self._party, self._runtime = index, columns, columns.party, runtime
        self.parameters = list(columns.parameters())
        self.dist_optimizers = [self]  # ``clip_grad_norm_`` reads this list to find the gradients to clip
        columns.settings = optimizers.Settings(optimizer)
        places = {id(p): number for number, group in enumerate(optimizer.param_groups) for p in group["params"]}
        groups = [places.get(id(parameter), -1) for parameter in self.parameters]
        settings = optimizers.encode(optimizers.settings(optimizer))
        told = party_messages.PartyOptimizer(optimizers.class_path(type(optimizer)), settings, groups)
        self._party.ask(party_messages.OPTIMIZER, told)

    def begin_table_step(self) -> None:
        rounds = self._runtime.dist_optimizers[self.index].step_synchronizer
        assert rounds is not None
        number = rounds.number
        self._party.send_async(party_messages.BEGIN, number)
        # Also reports the last finished optimizer step: the workers that did it may have died before reporting it.
        self._tell_step(party_messages.PartyStep(number, rounds.last_weights()))
        self._party.rounds = rounds
        clipping.register(self)

    def step_table(self, averaged: dict[int, float]) -> None:
        chosen = bytes(parameter.grad is not None for parameter in self.parameters)
        self._tell_step(party_messages.PartyStep(self._party.steps, averaged, chosen, self._columns.new_settings()))

    def _tell_step(self, step: party_messages.PartyStep) -> None:
        self._party.send_async(party_messages.STEP, step, after=step.number - 1)

    # --- for clip_grad_norm_ ---

    def norm(self, dist_optimizer: Any, chosen: bytes, order: float) -> float:
        """Returns the norm of the sub-model's gradient, averaged over the workers. The caller must first compute the
        gradient norm of the worker's local parameters, because that call decides which workers' gradients are
        averaged."""
        told, _ = self._party.ask(
            party_messages.NORM, party_messages.Norm(order, chosen, self._runtime.gradient_weights)
        )
        return float(msgpack.decode(told))

    def clipped(self, dist_optimizer: Any, factor: Tensor) -> None:
        if factor != 1:
            self._party.send_async(party_messages.SCALE, float(factor))
