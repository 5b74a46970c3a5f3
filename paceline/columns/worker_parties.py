"""A worker's connections to the processes that hold data tables. Reports each optimizer step to these processes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec import msgpack
from torch import Tensor, nn, optim
from torch.utils import _pytree as pytree

from paceline.columns import party_orders
from paceline.columns.party_columns import RemoteColumns
from paceline.columns.party_connection import PartyConnection
from paceline.columns.party_lines import way_of
from paceline.columns.party_ports import doors_in
from paceline.engine.process import table_scalings
from paceline.engine.process.context import Context
from paceline.engine.steps import clipping
from paceline.engine.worker.local_seat import LocalSeat
from paceline.engine.worker.seat import Follower
from paceline.engine.worker.worker import Worker
from paceline.errors import UsageError, warning
from paceline.memory.board import AWAITS_A_PARTY
from paceline.params import optimizers

T = TypeVar("T")


class WorkerParties(Follower):
    def __init__(self, context: Context, seat: LocalSeat, worker: Worker, tell: Callable[[str], None]) -> None:
        self._context, self._seat, self._tell = context, seat, tell
        self._doors = {door.name: door for door in doors_in(context.roles)}
        self._columns: dict[str, RemoteColumns] = {}
        self._trained: list[_Trained] = []
        self._is_wrapped = False  # True once the script has passed an optimizer to ``run.wrap``
        worker.follower = self
        seat.closing.callback(self.close)

    def has(self, name: str) -> bool:
        return name in self._doors

    def columns(self, name: str) -> RemoteColumns:
        """Returns the proxy module for the sub-model of table ``name``. Blocks until the table's process has
        connected."""
        if name not in self._columns:
            door, context = self._doors[name], self._context
            return_s = context.job.return_timeout
            welcome = party_orders.PartyWelcome(
                name, context.directory.name, door.launch, door.ports, return_s=return_s
            )
            if door.key:
                command = f"paceline join {door.host}:{door.ports[0]} --key {shlex.quote(door.key)} SCRIPT"
                self._tell(f"waiting for party {name}, which joins by: {command}")
            address, waiting = (door.host, door.ports[context.rank]), partial(context.board.waiting, AWAITS_A_PARTY)
            party = PartyConnection(welcome, way_of(door, context.rank), address, self._tell, waiting)
            self._columns[name] = RemoteColumns(party)
            table_scalings.made[name] = party.wait().scalings
        return self._columns[name]

    def wrap(self, optimizer: optim.Optimizer, index: int, models: Sequence[nn.Module]) -> Callable[[], None]:
        """Makes each table's process create an optimizer like ``optimizer`` for its own parameters. Raises ConfigError.

        Returns a function that starts reporting this optimizer's steps to these processes. Call the function once the
        worker has wrapped the optimizer, that is, once ``worker.exchanges[index]`` exists.
        """
        missing = next((name for name in self._doors if name not in self._columns), None)
        if missing is not None:
            raise UsageError(
                f"the script called run.wrap, and never run.columns({missing!r}, ...)",
                why=f"{missing} is a party of this run (--apart or --party)",
                fix=f"{missing} = run.columns({missing!r}, ...) before run.wrap",
            )
        self._is_wrapped = True
        given = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        found = []
        for columns in self._columns.values():
            if not given.isdisjoint(map(id, columns.parameters())):
                found.append(_Trained(columns, optimizer, index, self._seat))
            for model in models:
                columns.label(model)
        self._trained += found

        def begin() -> None:
            for trained in found:
                trained.begin_table_step()

        return begin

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

    def __init__(self, columns: RemoteColumns, optimizer: optim.Optimizer, index: int, seat: LocalSeat) -> None:
        self.index, self._columns, self._party, self._seat = index, columns, columns.party, seat
        self.parameters = list(columns.parameters())
        self.exchanges = [self]  # ``clip_grad_norm_`` reads this list to find the gradients to clip
        columns.settings = optimizers.Settings(optimizer)
        places = {id(p): number for number, group in enumerate(optimizer.param_groups) for p in group["params"]}
        groups = [places.get(id(parameter), -1) for parameter in self.parameters]
        settings = optimizers.encode(optimizers.settings(optimizer))
        told = party_orders.PartyOptimizer(optimizers.class_path(type(optimizer)), settings, groups)
        self._party.ask(party_orders.OPTIMIZER, told)

    def begin_table_step(self) -> None:
        rounds = self._seat.exchanges[self.index].in_rounds
        assert rounds is not None
        number = rounds.number
        self._party.tell(party_orders.BEGIN, number)
        # Also reports the last finished optimizer step: the workers that did it may have died before reporting it.
        self._tell_step(party_orders.PartyStep(number, rounds.last_weights()))
        self._party.rounds = rounds
        clipping.register(self)

    def step_table(self, averaged: dict[int, float]) -> None:
        chosen = bytes(parameter.grad is not None for parameter in self.parameters)
        self._tell_step(party_orders.PartyStep(self._party.steps, averaged, chosen, self._columns.new_settings()))

    def _tell_step(self, step: party_orders.PartyStep) -> None:
        self._party.tell(party_orders.STEP, step, after=step.number - 1)

    # --- for clip_grad_norm_ ---

    def norm(self, exchange: Any, chosen: bytes, order: float) -> float:
        """Returns the norm of the sub-model's gradient, averaged over the workers. The caller must first compute the
        gradient norm of the worker's local parameters, because that call decides which workers' gradients are
        averaged."""
        told, _ = self._party.ask(party_orders.NORM, party_orders.Norm(order, chosen, self._seat.averaged))
        return float(msgpack.decode(told))

    def clipped(self, exchange: Any, factor: Tensor) -> None:
        if factor != 1:
            self._party.tell(party_orders.SCALE, float(factor))
