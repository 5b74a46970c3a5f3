"""Answers the calls of a remote worker: ``Proxy`` has the methods in ``protocol/hosts/calls.py``."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch

from paceline.engine.advice.left_out import LeftOut
from paceline.engine.checkpoint.checkpoints import ROWS
from paceline.engine.checkpoint.keeping import VARIABLES
from paceline.engine.checkpoint.saved_rows import SavedRows
from paceline.engine.process import table_scalings
from paceline.engine.process.context import Context
from paceline.engine.process.setup import encode_job
from paceline.engine.worker.local_seat import LocalSeat
from paceline.engine.worker.script_errors import explained
from paceline.engine.worker.worker_sums import Summand
from paceline.errors import ConfigError, PacelineError
from paceline.hosts.allreduce.mirror import arithmetic
from paceline.hosts.links.rebuild_optimizer import make_all
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.hosts.remote_final_weights_proxy import write_final_weights
from paceline.hosts.remote_passes_proxy import ProxyBuffers, ProxyPasses
from paceline.hosts.remote_store_proxy import ProxyStore
from paceline.hosts.remote_values_proxy import ProxyExchange, fetch_initial_values, wrap
from paceline.hosts.servers.remote_server_proxy import addresses
from paceline.memory.board import Aborted
from paceline.memory.borrow import this_host
from paceline.memory.sum_area import MOST_BYTES, Numbers
from paceline.memory.system_calls import memfd_create
from paceline.network.link_ends import LinkEnded
from paceline.network.mail import send
from paceline.params.packing import tensor_of
from paceline.params.table import decode
from paceline.protocol import messages
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.batch_claims import Turn
from paceline.protocol.hosts import mirrors, remote_messages
from paceline.protocol.hosts.calls import Call, Calls, ProxyCalls, Pushed, RemoteProcessId, SeatCalls, SharedOptimizer
from paceline.protocol.loop_calls import LoopCalls

_LOOK_S = 0.02


class Proxy(ProxyPasses, ProxyCalls):
    def __init__(self, context: Context, seat: LocalSeat, line: ProxyConnection, buffers: ProxyBuffers) -> None:
        super().__init__(seat, buffers)
        self._context, self._line = context, line
        self._exchanges: dict[int, ProxyExchange] = {}
        self._stores: list[ProxyStore] = []
        self._finished = False
        self._had_joined = seat.has_joined
        self._counted_bytes = 0  # number of sent and received bytes that were reported to the launcher
        line.mail.on_took = self._take
        if context.job.leave is not None:
            seat.leave = partial(write_final_weights, Path(context.job.leave), seat.exchanges, line)

    def _take(self, told: mirrors.Took) -> None:
        if told.exchange in self._exchanges:
            self._exchanges[told.exchange].took(told.number)

    def serve(self) -> None:
        """Answers the worker's calls until its script has ended."""
        try:
            while not self._finished:
                ask = self._line.next_ask()
                with self._line.kept():
                    answer = self._answer(ask)
                with suppress(LinkEnded) if self._finished else self._line.kept():
                    self._line.link.send(answer)
        finally:
            for exchange in self._exchanges.values():
                exchange.stop()

    def _answer(self, ask: remote_messages.Ask) -> remote_messages.Answer:
        """Runs the worker's queued reports and then its call.

        Sends the tensors of the answer, and returns the answer.
        """
        value, failure = None, None
        try:
            for call in [*ask.notes, ask.call]:
                if call.is_in(LoopCalls):
                    value = self.answer_of_loop(call)
                else:
                    value = call.answered_by(self._seat if call.is_in(SeatCalls) else self)
        except PacelineError as error:
            if ask.call.is_to(Calls.finish):
                raise  # the script has ended, so this process reports the error
            failure = messages.Failed.of(error)
        except KeyboardInterrupt:
            failure = messages.Failed("Interrupted", "the run was asked to stop")
        except SystemExit:
            if ask.call.is_to(Calls.broke):
                raise
            failure = messages.Failed("SystemExit", "training is over")
        return remote_messages.Answer(self._status(ask.call), value, failure)

    # --- calls of the worker; ``ProxyPasses`` answers those about data loaders ---

    def settle(self, process: RemoteProcessId) -> bool:
        return False  # too late to switch to shared memory: the worker is using this proxy already

    def local_step(
        self, exchange: int, void: bool, bad: int | None = None, brings: bool = False, mask: bytes = b""
    ) -> None:
        self._exchange(exchange).step_locally(bad, mask, brings=brings)
        self._step(exchange, void=void)

    def dropped(self, index: int, in_hand: bool) -> None:
        self._seat.dropped(self._exchange(index).index, in_hand)

    def has_sent(self, exchange: int, size_bytes: int) -> None:
        self._exchange(exchange).has_sent(size_bytes)

    def wrap_optimizer(self, asked: SharedOptimizer) -> tuple[int, int] | None:
        exchange, place = wrap(self._seat, asked, self._line)
        self._exchanges[exchange.index] = exchange
        return place

    def step_optimizer(self, exchange: int, void: bool, pushed: Pushed, settings: bytes, edits: bytes) -> bool:
        one = self._exchange(exchange)
        one.receive_gradients(pushed)
        one.take_edits(edits)
        one.set(settings)
        self._seat.progress.computed_there_s = pushed.computed_s
        return self._step(exchange, void=void)

    def _step(self, exchange: int, *, void: bool) -> bool:
        return self._seat.may_step(exchange) and self._seat.step_optimizer(exchange, void=void)

    def claim_batch(self, count: int, reads_ahead: bool) -> Turn:
        self.buffers.receive_buffers()
        return self._seat.claim_batch(count, reads_ahead)

    def store_batch(self, void: bool, pushed: Pushed, settings: bytes) -> Turn | None:
        one = self._exchange(0)
        one.receive_gradients(pushed)
        one.set(settings)
        self.buffers.receive_buffers()
        self._seat.progress.computed_there_s = pushed.computed_s
        return self._seat.store_batch(void=void)

    def edit(self, exchange: int, edits: bytes) -> None:
        self._exchange(exchange).take_edits(edits, at_end=True)

    def meet(self, settings: dict[int, bytes]) -> None:
        for index, changed in settings.items():
            self._exchange(index).set(changed)

    def norm(self, exchange: int, pushed: Pushed, chosen: bytes, order: float) -> float:
        one = self._exchange(exchange)
        one.receive_gradients(pushed, encoded=False)
        if len(chosen) != len(one.local.parameters):
            raise ConfigError(f"received a request for the norm of {len(chosen)} parameters")
        return self._seat.norm(exchange, chosen, order)

    def load_checkpoint(self, exchange: int, parameters: bool, state: Any, undone: int = 0) -> None:
        one = self._exchange(exchange)
        if parameters:
            one.local.loads.count += undone
            with one.loading():
                self._seat.loaded(exchange)
                one.local.loads.share_parameters()  # at once, since the reply must contain the loaded parameters
        else:
            one.take_state(state)
            self._seat.loaded_state(exchange)

    def show_state(self, exchange: int) -> Any:
        return self._exchange(exchange).show_state()

    def leave(self, exchange: int) -> None:
        self._exchange(exchange).leave()

    def is_whole(self, exchange: int) -> bool:
        return self._exchange(exchange).is_whole is True

    def wrap_buffers(self, table: bytes) -> None:
        self.buffers.wrap(self._seat, decode(table))

    def wrap_store(self, asked: SharedOptimizer) -> int:
        self._stores.append(ProxyStore(self._seat, asked, self._line))
        return len(self._stores) - 1

    def push_store(self, store: int, pushed: dict[int, int], settings: bytes) -> None:
        self._store(store).push(pushed, settings)

    def pull_store(self, store: int, tensor: int) -> None:
        self._store(store).pull(tensor)

    def await_store(self, store: int) -> None:
        self._store(store).await_applied()

    def agree(self, name: str, value: bytes) -> bytes:
        return self._seat.rows.agree(name, value)

    def follow_steps(self, index: int) -> int:
        self._seat.keeper.rows = self._keep_rows
        return self._seat.rows.follow_steps(index)

    def serve_rows(self, told: bytes) -> None:
        self._seat.rows.serve_rows(told)

    def _keep_rows(self, checkpoint: int, recent: dict[int, RecentSteps]) -> SavedRows:
        return SavedRows.of({ROWS: self._line.ask_worker(remote_messages.KeepServedRows(checkpoint, recent)).kept})

    def save_variables(self, loader: int) -> None:
        snapshot = self._line.mail.take(VARIABLES, torch.uint8)
        self._seat.stored_variables.save_variables(self._with_pass(loader, self._read), snapshot.numpy().data)

    def load_variables(self, rank: int) -> None:
        send(self._line.link, VARIABLES, tensor_of(self._seat.stored_variables.load_variables(rank)))

    def finish(self, asked_rank: bool, has_store: bool, left_out: list[str]) -> None:
        self._seat.left_out = LeftOut(self._context, asked_rank=asked_rank, has_store=has_store, told=left_out)
        self._seat.finish()
        self._finished = True

    def introduce(self, host: str, pid: int) -> dict[str, Any]:
        is_here = host == this_host()
        if is_here and pid != os.getpid():
            self._line.knows_process(pid)
        return {
            "job": encode_job(self._context.job),
            "directory": str(self._context.directory),
            "arithmetic": arithmetic(),
            "host": this_host(),
            "trained": self._context.trained,
            "servers": self._await_servers(),
            "resumes": self._seat.catching_up.resumed is not None,
            "restart": self._seat.stored_variables.restart,
            "setup": self._seat.saved_setup,
            "scalings": table_scalings.saved,
            # The worker tries to open this file descriptor, to find out whether it can map the coordinator's memory.
            "try": (os.getpid(), memfd_create("paceline-door")) if is_here else None,
        }

    def _await_servers(self) -> dict[int, tuple[str, int]]:
        job, board = self._context.job, self._context.board
        while (found := addresses(self._context.directory, job.servers_elsewhere)) is None:
            if board.abort:
                raise Aborted("the run is being stopped")
            time.sleep(_LOOK_S)
        return found

    def _exchange(self, index: int) -> ProxyExchange:
        if index not in self._exchanges:
            raise ConfigError(f"worker {self._context.rank} named exchange {index}, which does not exist")
        return self._exchanges[index]

    def _store(self, index: int) -> ProxyStore:
        if not 0 <= index < len(self._stores):
            raise ConfigError(f"worker {self._context.rank} named store {index}; it has {len(self._stores)}")
        return self._stores[index]

    def copy_first(self, table: bytes, checksums: list[int]) -> list[int]:
        entries = decode(table).entries
        if len(checksums) != len(entries):
            raise ConfigError(f"received {len(checksums)} checksums for {len(entries)} tensors")
        tensors = make_all(entries)
        named = [(entry.name, tensor) for entry, tensor in zip(entries, tensors, strict=True)]
        fetch = partial(fetch_initial_values, self._line, tensors)
        copied = self._seat.collectives.copy_from_first(named, checksums, fetch)
        for number, place in enumerate(copied):
            send(self._line.link, f"copied/{number}", tensors[place])
        return copied

    def add_up(self, place: int, text: str, trains: bool, integers: bytes, others: bytes) -> tuple[bytes, bytes]:
        data = integers + others
        if len(integers) % 8 or len(data) % 8 or len(data) > MOST_BYTES:
            raise ConfigError(f"received {len(data)} bytes for run.sum, which are no numbers")
        own = Numbers.of(data, len(integers) // 8, len(others) // 8)
        total = self._seat.add_up(Summand(place, text, own, trains))
        return total.integers.tobytes(), total.others.tobytes()

    def broke(self, failure: messages.Failed) -> NoReturn:
        with suppress(Aborted):
            self._seat.flush_metrics()
        self._context.channel.send(explained(failure, self._seat))
        with suppress(LinkEnded):
            self._line.link.send(remote_messages.Answer(remote_messages.Status()))
        raise SystemExit(1)

    # --- the status in each answer ---

    def _status(self, call: Call) -> remote_messages.Status:
        """Sends the parameters and buffers that the worker needs after this call. Returns the status for the answer."""
        seat, passes = self._seat, self._seat.passes
        if self._finished:
            return remote_messages.Status(
                over=seat.over, step=seat.step_number, workers=seat.num_workers, first=seat.is_first
            )
        has_just_joined = seat.has_joined and not self._had_joined
        self._had_joined = seat.has_joined
        fresh, follow, brought, apart, awaits = {}, {}, {}, [], {}
        for index, exchange in self._exchanges.items():
            if exchange.local.in_period or not (has_just_joined or exchange.is_due(call, has_waited=passes.has_waited)):
                continue
            exchange.part_if_edited()
            if exchange.is_whole is False:
                # the worker must leave the all-reduce, and then requests its own copy of the parameters
                apart.append(index)
            elif (told := exchange.follow()) is not None:
                follow[index] = told
            elif (values := exchange.fill_mirror()) is not None:
                brought[index] = values
            else:
                if exchange.is_spread:
                    awaits[index] = exchange.what_servers_have(call)
                fresh[index] = exchange.send_newest(call)
        sent = sum(e.sent_bytes for e in self._exchanges.values()) + sum(store.sent_bytes for store in self._stores)
        total = self._line.mail.received_bytes + sent
        seat.progress.row.bytes_sent += total - self._counted_bytes
        self._counted_bytes = total
        # Buffers are averaged once more at the end of training. The epoch count does not show that.
        is_averaged_again = seat.over and call.is_to(Calls.end_loop)
        is_of_step = seat.batch_gradients is not None and call.is_to(
            Calls.claim_batch, Calls.store_batch, Calls.end_loop
        )
        buffers = self.buffers.send_if_due(
            self._seat.progress.passes, anyway=has_just_joined or is_averaged_again or is_of_step
        )
        verdicts = {loader: passes.verdict(loader) for loader in range(passes.count)}
        stepped = self._exchanges.get(getattr(call, "exchange", -1)) if call.is_to(Calls.step_optimizer) else None
        return remote_messages.Status(
            over=seat.over,
            holds=seat.holds,
            step=seat.step_number,
            epochs=[passes.epoch(loader) for loader in range(passes.count)],
            verdicts={loader: told for loader, told in verdicts.items() if told is not None},
            periods=[0 if e.inner is None else e.inner.steps for e in seat.exchanges],
            fresh=fresh,
            buffers=buffers,
            follow=follow,
            brought=brought,
            apart=apart,
            deals=[passes.deal(loader) for loader in range(passes.count)],
            workers=seat.num_workers,
            first=seat.is_first,
            joined=seat.has_joined,
            behind=seat.is_behind,
            takes=seat.catching_up.is_to_restore,
            discards=seat.catching_up.discards,
            saves=seat.saving.is_due,
            awaits=awaits,
            coded=[index for index in fresh if self._exchanges[index].is_coded],
            averaged=seat.averaged if self._context.job.layout != "none" or seat.rows.followed else {},
            numbers=[] if stepped is None else stepped.numbers,
            recent={index: seat.rows.new_steps(index) for index in seat.rows.followed},
        )
