"""Moves a worker's embeddings to the row servers when the script wraps their optimizer, and sends their gradients."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor, nn, optim

from paceline.config import Job
from paceline.core.checkpoint.embedding_manifest import SavedRows
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.memory.run_state import Aborted
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES, names_of
from paceline.core.process.entrypoint import ROWS_SAVED
from paceline.core.steps import clipping
from paceline.core.worker.extension import Extension
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, HostError
from paceline.extensions.embeddings.active_rows import ActiveRows, save_rows_with, trainable_windows
from paceline.extensions.embeddings.id_prefetch import BatchIds
from paceline.extensions.embeddings.local_rows import LocalRows
from paceline.extensions.embeddings.row_store import RowGradient, check_optimizer
from paceline.extensions.embeddings.servers import embedding_messages as said
from paceline.extensions.embeddings.servers import server_start
from paceline.extensions.embeddings.servers.embedding_client import RowClient
from paceline.extensions.embeddings.servers.remote_rows import RowReader, ServedRows, places_by_server
from paceline.extensions.embeddings.servers.tensor_encoding import bytes_of
from paceline.protocol.applied_steps import RecentSteps

T = TypeVar("T")


@dataclass
class _WrappedTable:
    number: int
    name: str
    window: ActiveRows
    rows: ServedRows


@dataclass
class _OptimizerTables(clipping.SentForNorm):
    """The embedding tables that one optimizer trains. ``index``: the optimizer's number among those wrapped."""

    index: int
    optimizer: optim.Optimizer
    tables: list[_WrappedTable] = field(default_factory=list)
    norms: int = 0  # how many times the tables' gradients were sent for a norm in this step
    is_wanted: bool = False  # True from the script's request for a gradient norm until the gradients are sent
    # Each worker's averaging weight for the current gradient norm; None if no gradients were sent for it.
    weights: dict[int, float] | None = None
    has_other_state: bool = False  # True if the script has loaded or cleared the optimizer's state after ``run.wrap``

    def begin_norm(self) -> None:
        self.is_wanted, self.weights = True, None

    @property
    def parameters(self) -> list[Any]:
        return [table.window.weight for table in self.tables]


class WorkerTables(Extension):
    """Connects a worker's embeddings to the row servers. ``address``: this host's IP address; empty if the run has only
    one host. Raises ConfigError if the run's options do not work with embeddings.
    """

    def __init__(self, worker: Worker, address: str) -> None:
        check_job(worker.job)
        self._worker, self._runtime, self._address, self._pid = worker, worker.runtime, address, os.getpid()
        self._optimizers = dict[int, _OptimizerTables]()
        self._tables = list[_WrappedTable]()
        self._ids, self._deaths = BatchIds(), 0
        self._reader: RowReader | None = None
        worker.runtime.keeper.rows = self._keep_snapshots
        server_start.name_host(self._runtime.rows, worker.rank)

    # --- run.wrap ---

    def after_wrap_loader(self, loader: BatchSharder) -> None:
        loader.seen, loader.coming = self.see, self.read_ahead

    def prepare_optimizer(
        self, optimizer: optim.Optimizer, index: int, models: Sequence[nn.Module]
    ) -> Callable[[], None] | None:
        """Prepares the optimizer's embeddings; must be called before wrapping clears the optimizer's state. Returns a
        function to call after wrapping, which moves the rows to the servers. Raises ConfigError.
        """
        if not trainable_windows(optimizer):
            return None
        check_optimizer(type(optimizer))
        for window in trainable_windows(optimizer):
            if any(window is table.window for table in self._tables):
                raise ConfigError(
                    "two wrapped optimizers have the same Embedding; its rows can hold the state of only one",
                    fix="give the Embedding's parameters to one optimizer, and change its param_groups when needed",
                )
            if isinstance(window.rows, LocalRows):
                window.rows.adopt_state(optimizer, window.weight)
        save_rows_with(optimizer)
        return partial(self._serve, optimizer, index, models)

    def _serve(self, optimizer: optim.Optimizer, index: int, models: Sequence[nn.Module]) -> None:
        """Moves the embeddings of wrapped optimizer ``index`` to the servers. Blocks until the servers have all rows,
        from the checkpoint or else from the first worker. Raises ConfigError, HostError.
        """
        reader, own = self._connect(), _OptimizerTables(index, optimizer)
        self._deaths = self._runtime.rows.follow_steps(index)
        names = names_of(optimizers.parameters_in(optimizer), models)
        for number, window in enumerate(trainable_windows(optimizer), len(self._tables)):
            reader.specs.append(window.rows.spec)
            name = names.get(id(window.weight), f"table {number}")
            if any(name == table.name for table in self._tables):
                name = f"optimizer{index}.{name}"  # the prefix of this optimizer's dense parameters in a checkpoint
            own.tables.append(_WrappedTable(number, name, window, ServedRows(reader, number)))
        self._optimizers[index], self._tables = own, self._tables + own.tables
        self._update()
        steps = reader.client.recent[index].number
        for table in own.tables:
            order = said.OpenTable(table.number, table.name, table.rows.spec, index, steps)
            reader.client.ask_all(order, said.TableStatus)
        self._tell_launcher()
        for table in own.tables:
            self._fill(table, reader.client)
            table.window.rows, table.window.on_lookup = table.rows, partial(self._ids.note_lookup, table.number)
            table.window.on_save = self._note_saved
        if self._worker.rank == 0 and not self._deaths:
            listed = ", ".join(table.name.removesuffix(".weight") for table in own.tables)
            self._runtime.show_notice(
                f"{listed}: on {len(reader.client)} row server{'s' * (len(reader.client) > 1)}", "rows"
            )
        if self._worker.job.pace.averages_gradients:
            clipping.register(self)

    def _note_saved(self) -> None:
        """Records that the script saves the rows itself. Otherwise the run keeps its last checkpoint, and warns."""
        if self._pid == os.getpid() and not self._runtime.has_ended:
            with suppress(Aborted, HostError):  # neither a failing run nor its full disk may stop the script's saving
                self._runtime.rows.agree(ROWS_SAVED, b"1")

    def _tell_launcher(self) -> None:
        tables = [(table.name, own.index) for own in self._optimizers.values() for table in own.tables]
        self._runtime.rows.serve_rows(msgspec.msgpack.encode(said.ServedTables(self._key, self._keepers, tables)))

    def _connect(self) -> RowReader:
        if self._reader is None:
            runtime = self._runtime
            self._key, self._keepers = server_start.find_servers(
                runtime.rows, runtime.job, runtime.directory.name, self._address
            )
            addresses = said.server_addresses(self._keepers)
            self._reader = RowReader(RowClient(addresses, self._key), RowClient(addresses, self._key), self._update)
            self._tell_launcher()  # no server starts until the launcher has connected to its host
        return self._reader

    def _fill(self, table: _WrappedTable, client: RowClient) -> None:
        while True:
            state = min(one.state for one in client.ask_all(said.TableStatus(table.number), said.TableStatus))
            if state == said.FILLED:
                return
            # The result is unused: the call updates whether this is the first worker, and notices if the run has ended.
            self._runtime.rows.agree("plan", b"")
            if state == said.EMPTY and self._runtime.is_main:
                for head, records in table.window.rows.parts():
                    client.restore(table.number, head, records)
                client.ask_all(said.TableStatus(table.number, said.FILLED), said.TableStatus)
            else:
                time.sleep(server_start.LOOK_S)

    def sharing_again(self, index: int, optimizer: optim.Optimizer) -> None:
        before = self._optimizers[index].parameters if index in self._optimizers else []
        is_same = {id(window.weight) for window in trainable_windows(optimizer)} == set(map(id, before))
        if not is_same or (before and not self._worker.job.pace.averages_gradients):
            raise ConfigError(
                "the parameters of an optimizer with an Embedding have changed after run.wrap",
                fix="give the Embeddings an optimizer of their own",
            )

    def loaded_state(self, index: int) -> None:
        if index in self._optimizers:
            self._optimizers[index].has_other_state = True

    # --- batches ---

    def read_ahead(self, batch: Any) -> None:
        if self._reader is not None:
            self._reader.read_ahead(batch, self._ids.guess(batch))

    def see(self, batch: T) -> T:
        if self._reader is not None:
            self._ids.note_batch(batch)
            self._reader.begin_batch(batch)
        return batch

    # --- steps ---

    @property
    def _client(self) -> RowClient:
        assert self._reader is not None
        return self._reader.client

    def _update(self) -> None:
        """Collects the optimizer steps taken since the last call, so that the next requests report them to the
        servers.
        """
        if self._pid == os.getpid():  # a process forked by the script takes no steps
            self._note({index: self._runtime.rows.new_steps(index) for index in self._optimizers})

    def _note(self, newer: dict[int, RecentSteps]) -> None:
        job, known = self._worker.job, self._client.recent
        most = 1 if job.pace.meets_in_rounds else job.places
        self._client.recent = {i: known.get(i, RecentSteps()).followed_by(new, most) for i, new in newer.items()}

    def parameters(self, index: int) -> list[nn.Parameter]:
        return self._optimizers[index].parameters if index in self._optimizers else []

    def send_gradients(self, index: int, *, void: bool) -> None:
        if (own := self._optimizers.get(index)) is not None:
            own.norms = 0
            self._send(own, said.FOR_STEP, void=void)

    def follow_step(self, index: int, averaged: dict[int, float]) -> None:
        if (own := self._optimizers.get(index)) is not None:
            for table in own.tables:
                table.window.stepped()
                if self._runtime.is_main:
                    for text in table.rows.new_warnings(table.name.removesuffix(".weight")):
                        self._runtime.show_notice(text)
            self._worker.dist_optimizers[index].replica.not_finite_tables = []
            self._update()
            self._client.announce_steps()

    def _send(self, own: _OptimizerTables, slot: int, *, void: bool = False) -> None:
        """Blocks until all servers have stored the gradients. Raises ConfigError, HostError."""
        _check_nothing_loaded(own)
        self._update()
        parts = [list[said.TableGradient]() for _ in range(len(self._client))]
        groups, not_finite = optimizers.settings(own.optimizer), []
        places = {id(p): place for place, group in enumerate(own.optimizer.param_groups) for p in group["params"]}
        for table in own.tables:
            if not void and (gradient := table.window.gradient()) is not None:
                if not gradient.values.sum(dtype=torch.float64).isfinite():
                    not_finite.append(table.name)
                settings = optimizers.encode([groups[places[id(table.window.weight)]]])
                for its, part in zip(parts, _divided(table, gradient, len(parts)), strict=True):
                    its.append(said.TableGradient(table.number, *part, type(own.optimizer).__name__, settings))
        orders = [said.StoreGradients(own.index, self._worker.rank, self._deaths, slot, its) for its in parts]
        self._client.ask_each(dict(enumerate(orders)), said.Acknowledged)
        self._worker.dist_optimizers[own.index].replica.not_finite_tables = not_finite
        if not_finite:
            self._spoil_dense(own.index)

    def _spoil_dense(self, index: int) -> None:
        """Fills one dense gradient with NaN, so that the run drops this worker's whole gradient. This works even if the
        gradient has been checked already, or is on a GPU.
        """
        gradients = (parameter.grad for parameter in self._worker.dist_optimizers[index].parameters)
        dense = next((one for one in gradients if one is not None and not one.is_sparse and one.numel()), None)
        if dense is not None:
            dense.fill_(torch.nan)

    def _keep_snapshots(self, checkpoint: int, recent: dict[int, RecentSteps]) -> SavedRows:
        self._update()
        self._note({index: recent.get(index, RecentSteps()) for index in self._optimizers})
        order = said.KeepSnapshots(checkpoint, [table.number for table in self._tables])
        size_bytes = sum(one.size_bytes for one in self._client.ask_all(order, said.SnapshotSize))
        return SavedRows([table.name for table in self._tables], len(self._client), size_bytes)

    # --- for clip_grad_norm_ at sync: see ``clipping.Measuring`` ---

    @property
    def dist_optimizers(self) -> list[_OptimizerTables]:
        return [*self._optimizers.values()]

    def measuring(self, index: int) -> None:
        """Sends the tables' gradients to the servers before the norm of the dense gradients is computed. Computing that
        norm is a barrier, so the servers need to keep only each worker's last two such gradients.
        """
        if (own := self._optimizers.get(index)) is not None and own.is_wanted and self._runtime.is_participating():
            own.norms, own.weights = own.norms + 1, {}
            self._send(own, 1 + own.norms % 2)

    def measured(self, index: int) -> None:
        if (own := self._optimizers.get(index)) is not None and own.is_wanted:
            own.is_wanted, own.weights = False, None if own.weights is None else dict(self._runtime.gradient_weights)

    def norm(self, dist_optimizer: _OptimizerTables, chosen: bytes, order: float) -> float:
        own, dense = dist_optimizer, self._worker.dist_optimizers[dist_optimizer.index]
        if own.is_wanted:  # not sent yet, because the script clips no dense parameter of this optimizer
            self._worker.norm(dense, bytes(len(dense.parameters)), order)
        if own.weights is None:  # nothing was sent: the script is skipping finished epochs, or was forked
            return 0.0
        tables = [table.number for table, is_chosen in zip(own.tables, chosen, strict=True) if is_chosen]
        asked = said.RowNorm(own.index, 1 + own.norms % 2, own.weights, tables, order)
        parts = [one.norm for one in self._client.ask_all(asked, said.NormPart) if one.norm is not None]
        return float(torch.linalg.vector_norm(torch.tensor(parts or [0.0], dtype=torch.float64), order))

    def clipped(self, dist_optimizer: _OptimizerTables, factor: Tensor) -> None:
        """Does nothing: the clipped gradients are sent to the row servers at ``optimizer.step()``."""


def check_job(job: Job) -> None:
    """Raises ConfigError if embeddings cannot be trained with these options."""
    refused = {
        f"--pace {job.pace}": not job.pace.sends_gradients,
        "--batches-per-step": job.batches_per_step,
        "--layout": job.stages > 1,
        "--local-parties and --party": job.parties,
        "--staleness-damping": job.staleness_damping,
        "--compensate": job.compensate,
    }
    if option := next((option for option, is_set in refused.items() if is_set), ""):
        raise ConfigError(
            f"paceline.Embedding does not work with {option}",
            why="row servers apply each gradient as it is, at --pace sync, quorum:K, bounded:S or async",
            fix="leave that option out; or use nn.Embedding(..., sparse=True) if the number of ids is known",
        )


def _check_nothing_loaded(own: _OptimizerTables) -> None:
    for table in own.tables:
        if table.window.rows is not table.rows:
            raise ConfigError(
                f"the script trains {table.name} after it has loaded rows into it",
                why="after run.wrap, loaded rows stay on this worker, for an evaluation",
                fix="call model.load_state_dict(...) before run.wrap",
            )
    if own.has_other_state:
        raise ConfigError(
            f"the script trains {own.tables[0].name} after it has loaded or cleared its optimizer's state",
            why="after run.wrap, the state of the rows is on the row servers, and only steps change it",
            fix="call optimizer.load_state_dict(...) before run.wrap",
        )


def _divided(table: _WrappedTable, gradient: RowGradient, servers: int) -> list[tuple[Any, Any, Any, Any]]:
    """Splits a gradient by server. Returns for each server the bytes of the ids, their gradient, all looked-up ids
    (None if they are the same ids), and their occurrence counts.
    """
    values, places = gradient.values.to(DTYPES[table.rows.spec.dtype]), places_by_server(gradient.ids, servers)
    are_same = torch.equal(gradient.ids, gradient.used)
    used = places if are_same else places_by_server(gradient.used, servers)
    return [
        (
            bytes_of(gradient.ids[own]),
            bytes_of(values if isinstance(own, slice) else values.index_select(0, own)),
            None if are_same else bytes_of(gradient.used[its]),
            bytes_of(gradient.counts[its]),
        )
        for own, its in zip(places, used, strict=True)
    ]
