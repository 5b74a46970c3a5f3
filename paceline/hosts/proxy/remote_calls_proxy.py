"""Answers the calls of a remote worker: ``Proxy`` has the methods in ``protocol/hosts/rpc_methods.py``."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch

from paceline.core.advice.unwrapped_check import UnwrappedCheck
from paceline.core.checkpoint.checkpoints import ROWS
from paceline.core.checkpoint.embedding_manifest import SavedRows
from paceline.core.checkpoint.script_state import VARIABLES
from paceline.core.memory.reduce_buffer import MAX_BYTES, Numbers
from paceline.core.memory.run_state import Aborted
from paceline.core.params.flat_layout import decode
from paceline.core.params.packing import tensor_of
from paceline.core.process import table_scalings
from paceline.core.process.context import Context
from paceline.core.process.process_config import encode_job
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.scalar_allreduce import ReduceRequest
from paceline.core.worker.script_errors import explained
from paceline.errors import ConfigError, PacelineError
from paceline.hosts.allreduce.mirror import arithmetic
from paceline.hosts.links.rebuild_optimizer import make_all
from paceline.hosts.links.worker_link_proxy import ProxyConnection
from paceline.hosts.proxy.remote_epochs_proxy import ProxyBuffers, ProxyPasses
from paceline.hosts.proxy.remote_final_weights_proxy import write_final_weights
from paceline.hosts.proxy.remote_parameters_proxy import ProxyOptimizer, fetch_initial_values, wrap
from paceline.hosts.proxy.remote_store_proxy import ProxyStore
from paceline.hosts.servers.remote_server_proxy import addresses
from paceline.network.link import LinkEnded
from paceline.network.tensor_inbox import send
from paceline.protocol import messages
from paceline.protocol.applied_steps import RecentSteps
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.hosts import mirror_messages, remote_messages
from paceline.protocol.hosts.rpc_methods import (
    Call,
    Calls,
    ProxyCalls,
    Pushed,
    RemoteProcessId,
    RuntimeCalls,
    SharedOptimizer,
)
from paceline.protocol.loop_calls import LoopCalls
from paceline.system.map_via_proc import this_host
from paceline.system.system_calls import memfd_create

_LOOK_S = 0.02


class Proxy(ProxyPasses, ProxyCalls):
    def __init__(self, context: Context, runtime: LocalRuntime, line: ProxyConnection, buffers: ProxyBuffers) -> None:
        super().__init__(runtime, buffers)
        self._context, self._line = context, line
        self._dist_optimizers: dict[int, ProxyOptimizer] = {}
        self._stores: list[ProxyStore] = []
        self._finished = False
        self._had_joined = runtime.has_joined
        self._counted_bytes = 0  # number of sent and received bytes that were reported to the launcher
        line.inbox.on_took = self._take
        if context.job.leave is not None:
            runtime.leave = partial(write_final_weights, Path(context.job.leave), runtime.dist_optimizers, line)

    def _take(self, told: mirror_messages.StepApplied) -> None:
        if told.dist_optimizer in self._dist_optimizers:
            self._dist_optimizers[told.dist_optimizer].took(told.number)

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
            for dist_optimizer in self._dist_optimizers.values():
                dist_optimizer.stop()

    def _answer(self, ask: remote_messages.RpcRequest) -> remote_messages.RpcResponse:
        """Runs the worker's queued reports and then its call.

        Sends the tensors of the answer, and returns the answer.
        """
        value, failure = None, None
        try:
            for call in [*ask.notes, ask.call]:
                if call.is_in(LoopCalls):
                    value = self.answer_of_loop(call)
                else:
                    value = call.answered_by(self._runtime if call.is_in(RuntimeCalls) else self)
        except PacelineError as error:
            if ask.call.is_to(Calls.finish):
                raise  # the script has ended, so this process reports the error
            failure = messages.Failed.of(error)
        except KeyboardInterrupt:
            failure = messages.Failed("Interrupted", "the run was asked to stop")
        except SystemExit:
            if ask.call.is_to(Calls.report_exception):
                raise
            failure = messages.Failed("SystemExit", "training is over")
        return remote_messages.RpcResponse(self._status(ask.call), value, failure)

    # --- calls of the worker; ``ProxyPasses`` answers those about data loaders ---

    def register(self, process: RemoteProcessId) -> bool:
        return False  # too late to switch to shared memory: the worker is using this proxy already

    def local_step(
        self, dist_optimizer: int, void: bool, bad: int | None = None, brings: bool = False, mask: bytes = b""
    ) -> None:
        self._exchange(dist_optimizer).step_locally(bad, mask, brings=brings)
        self._step(dist_optimizer, void=void)

    def dropped(self, index: int, current_batch: bool) -> None:
        self._runtime.on_zero_grad(self._exchange(index).index, current_batch)

    def has_sent(self, dist_optimizer: int, size_bytes: int) -> None:
        self._exchange(dist_optimizer).has_sent(size_bytes)

    def wrap_optimizer(self, asked: SharedOptimizer) -> tuple[int, int] | None:
        dist_optimizer, place = wrap(self._runtime, asked, self._line)
        self._dist_optimizers[dist_optimizer.index] = dist_optimizer
        return place

    def step_optimizer(self, dist_optimizer: int, void: bool, pushed: Pushed, settings: bytes, edits: bytes) -> bool:
        one = self._exchange(dist_optimizer)
        one.receive_gradients(pushed)
        one.take_edits(edits)
        one.set(settings)
        self._runtime.progress.computed_there_s = pushed.computed_s
        return self._step(dist_optimizer, void=void)

    def _step(self, dist_optimizer: int, *, void: bool) -> bool:
        return self._runtime.may_step(dist_optimizer) and self._runtime.step_optimizer(dist_optimizer, void=void)

    def claim_batch(self, count: int, reads_ahead: bool) -> BatchClaim:
        self.buffers.receive_buffers()
        return self._runtime.claim_batch(count, reads_ahead)

    def store_batch(self, void: bool, pushed: Pushed, settings: bytes) -> BatchClaim | None:
        one = self._exchange(0)
        one.receive_gradients(pushed)
        one.set(settings)
        self.buffers.receive_buffers()
        self._runtime.progress.computed_there_s = pushed.computed_s
        return self._runtime.store_batch(void=void)

    def edit(self, dist_optimizer: int, edits: bytes) -> None:
        self._exchange(dist_optimizer).take_edits(edits, at_end=True)

    def flush(self, settings: dict[int, bytes]) -> None:
        for index, changed in settings.items():
            self._exchange(index).set(changed)

    def norm(self, dist_optimizer: int, pushed: Pushed, chosen: bytes, order: float) -> float:
        one = self._exchange(dist_optimizer)
        one.receive_gradients(pushed, encoded=False)
        if len(chosen) != len(one.local.parameters):
            raise ConfigError(f"received a request for the norm of {len(chosen)} parameters")
        return self._runtime.norm(dist_optimizer, chosen, order)

    def load_checkpoint(self, dist_optimizer: int, parameters: bool, state: Any, undone: int = 0) -> None:
        one = self._exchange(dist_optimizer)
        if parameters:
            one.local.loads.count += undone
            with one.loading():
                self._runtime.after_load(dist_optimizer)
                one.local.loads.share_parameters()  # at once, since the reply must contain the loaded parameters
        else:
            one.take_state(state)
            self._runtime.loaded_state(dist_optimizer)

    def show_state(self, dist_optimizer: int) -> Any:
        return self._exchange(dist_optimizer).show_state()

    def leave(self, dist_optimizer: int) -> None:
        self._exchange(dist_optimizer).leave()

    def is_host_healthy(self, dist_optimizer: int) -> bool:
        return self._exchange(dist_optimizer).is_whole is True

    def wrap_buffers(self, table: bytes) -> None:
        self.buffers.wrap(self._runtime, decode(table))

    def wrap_store(self, asked: SharedOptimizer) -> int:
        self._stores.append(ProxyStore(self._runtime, asked, self._line))
        return len(self._stores) - 1

    def push_store(self, store: int, pushed: dict[int, int], settings: bytes) -> None:
        self._store(store).push(pushed, settings)

    def pull_store(self, store: int, tensor: int) -> None:
        self._store(store).pull(tensor)

    def await_store(self, store: int) -> None:
        self._store(store).await_applied()

    def agree(self, name: str, value: bytes) -> bytes:
        return self._runtime.rows.agree(name, value)

    def follow_steps(self, index: int) -> int:
        self._runtime.keeper.rows = self._keep_rows
        return self._runtime.rows.follow_steps(index)

    def serve_rows(self, told: bytes) -> None:
        self._runtime.rows.serve_rows(told)

    def _keep_rows(self, checkpoint: int, recent: dict[int, RecentSteps]) -> SavedRows:
        return SavedRows.of({ROWS: self._line.ask_worker(remote_messages.KeepServedRows(checkpoint, recent)).kept})

    def save_variables(self, loader: int) -> None:
        snapshot = self._line.inbox.take(VARIABLES, torch.uint8)
        self._runtime.stored_variables.save_variables(self._with_pass(loader, self._read), snapshot.numpy().data)

    def load_variables(self, rank: int) -> None:
        send(self._line.link, VARIABLES, tensor_of(self._runtime.stored_variables.load_variables(rank)))

    def finish(self, asked_rank: bool, has_store: bool, left_out: list[str]) -> None:
        self._runtime.left_out = UnwrappedCheck(
            self._context, asked_rank=asked_rank, has_store=has_store, told=left_out
        )
        self._runtime.finish()
        self._finished = True

    def get_run_config(self, host: str, pid: int) -> dict[str, Any]:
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
            "resumes": self._runtime.catching_up.resumed is not None,
            "restart": self._runtime.stored_variables.restart,
            "setup": self._runtime.saved_setup,
            "scalings": table_scalings.saved,
            # The worker tries to open this file descriptor, to find out whether it can map the coordinator's memory.
            "try": (os.getpid(), memfd_create("paceline-door")) if is_here else None,
        }

    def _await_servers(self) -> dict[int, tuple[str, int]]:
        job, run_state = self._context.job, self._context.run_state
        while (found := addresses(self._context.directory, job.servers_elsewhere)) is None:
            if run_state.abort:
                raise Aborted("the run is being stopped")
            time.sleep(_LOOK_S)
        return found

    def _exchange(self, index: int) -> ProxyOptimizer:
        if index not in self._dist_optimizers:
            raise ConfigError(f"worker {self._context.rank} named exchange {index}, which does not exist")
        return self._dist_optimizers[index]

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
        copied = self._runtime.collectives.copy_from_first(named, checksums, fetch)
        for number, place in enumerate(copied):
            send(self._line.link, f"copied/{number}", tensors[place])
        return copied

    def add_up(self, place: int, text: str, trains: bool, integers: bytes, others: bytes) -> tuple[bytes, bytes]:
        data = integers + others
        if len(integers) % 8 or len(data) % 8 or len(data) > MAX_BYTES:
            raise ConfigError(f"received {len(data)} bytes for run.sum, which are no numbers")
        own = Numbers.of(data, len(integers) // 8, len(others) // 8)
        total = self._runtime.all_reduce_sum(ReduceRequest(place, text, own, trains))
        return total.integers.tobytes(), total.others.tobytes()

    def report_exception(self, failure: messages.Failed) -> NoReturn:
        with suppress(Aborted):
            self._runtime.flush_metrics()
        self._context.channel.send(explained(failure, self._runtime))
        with suppress(LinkEnded):
            self._line.link.send(remote_messages.RpcResponse(remote_messages.Status()))
        raise SystemExit(1)

    # --- the status in each answer ---

    def _status(self, call: Call) -> remote_messages.Status:
        """Sends the parameters and buffers that the worker needs after this call. Returns the status for the answer."""
        runtime, passes = self._runtime, self._runtime.passes
        if self._finished:
            return remote_messages.Status(
                over=runtime.finished, step=runtime.step_number, workers=runtime.num_workers, first=runtime.is_main
            )
        has_just_joined = runtime.has_joined and not self._had_joined
        self._had_joined = runtime.has_joined
        fresh, follow, brought, apart, awaits = {}, {}, {}, [], {}
        for index, dist_optimizer in self._dist_optimizers.items():
            if dist_optimizer.local.in_period or not (
                has_just_joined or dist_optimizer.is_due(call, has_waited=passes.has_waited)
            ):
                continue
            dist_optimizer.part_if_edited()
            if dist_optimizer.is_whole is False:
                # the worker must leave the all-reduce, and then requests its own copy of the parameters
                apart.append(index)
            elif (told := dist_optimizer.follow()) is not None:
                follow[index] = told
            elif (values := dist_optimizer.fill_mirror()) is not None:
                brought[index] = values
            else:
                if dist_optimizer.is_spread:
                    awaits[index] = dist_optimizer.what_servers_have(call)
                fresh[index] = dist_optimizer.send_newest(call)
        sent = sum(e.sent_bytes for e in self._dist_optimizers.values()) + sum(
            store.sent_bytes for store in self._stores
        )
        total = self._line.inbox.received_bytes + sent
        runtime.progress.row.bytes_sent += total - self._counted_bytes
        self._counted_bytes = total
        # Buffers are averaged once more at the end of training. The epoch count does not show that.
        is_averaged_again = runtime.finished and call.is_to(Calls.end_loop)
        is_of_step = runtime.batch_gradients is not None and call.is_to(
            Calls.claim_batch, Calls.store_batch, Calls.end_loop
        )
        buffers = self.buffers.send_if_due(
            self._runtime.progress.passes, anyway=has_just_joined or is_averaged_again or is_of_step
        )
        verdicts = {loader: passes.verdict(loader) for loader in range(passes.count)}
        stepped = (
            self._dist_optimizers.get(getattr(call, "dist_optimizer", -1)) if call.is_to(Calls.step_optimizer) else None
        )
        return remote_messages.Status(
            over=runtime.finished,
            holds=runtime.schedulers_frozen,
            step=runtime.step_number,
            epochs=[passes.epoch(loader) for loader in range(passes.count)],
            verdicts={loader: told for loader, told in verdicts.items() if told is not None},
            periods=[0 if e.inner is None else e.inner.steps for e in runtime.dist_optimizers],
            fresh=fresh,
            buffers=buffers,
            follow=follow,
            brought=brought,
            apart=apart,
            shardings=[passes.deal(loader) for loader in range(passes.count)],
            workers=runtime.num_workers,
            first=runtime.is_main,
            joined=runtime.has_joined,
            behind=runtime.is_replaying,
            takes=runtime.catching_up.is_to_restore,
            discards=runtime.catching_up.discards,
            saves=runtime.saving.is_due,
            awaits=awaits,
            coded=[index for index in fresh if self._dist_optimizers[index].is_coded],
            averaged=runtime.gradient_weights if self._context.job.layout != "none" or runtime.rows.followed else {},
            numbers=[] if stepped is None else stepped.numbers,
            recent={index: runtime.rows.new_steps(index) for index in runtime.rows.followed},
        )
