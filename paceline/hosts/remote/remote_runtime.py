"""The client side of a remote worker, which torchrun, Ray or SSH has started. A proxy process on the coordinator's host
answers its calls.

    Worker --> RemoteSeat --Ask--> link --> proxy: a LocalSeat in the coordinator's memory --Answer--> Worker

The model, its gradients and the data are in this process. Reports that need no answer (``notes``) are sent with the
next call, so an optimizer step is one round trip.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.config import Job
from paceline.core.advice.unwrapped_check import UnwrappedCheck
from paceline.core.data.batch_sharder import batch_size_of
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.fingerprint import fingerprint
from paceline.core.epochs.epoch_hashes import mark_of
from paceline.core.exchange.spec import describe
from paceline.core.exchange.synchronizer import GO_ON, PushMetadata
from paceline.core.memory.reduce_buffer import Numbers
from paceline.core.params import unsharded_step
from paceline.core.params.flat_layout import checksum, tabulate, trained_by
from paceline.core.params.optimizers import parameters_in
from paceline.core.process import table_scalings
from paceline.core.process.process_config import decode_job
from paceline.core.steps import determinism_errors
from paceline.core.steps.termination import FinalFile
from paceline.core.worker.scalar_allreduce import ReduceRequest
from paceline.errors import ConfigError
from paceline.hosts.allreduce.mirror import arithmetic
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.describe_optimizer import check_rebuildable, describe_optimizer, state_by_number
from paceline.hosts.links.worker_link import STOPPED, ProxyChannel
from paceline.hosts.remote.remote_calls import RpcClient
from paceline.hosts.remote.remote_epochs import LastDecided, RemoteSizes
from paceline.hosts.remote.remote_parameters import RemoteOptimizer
from paceline.hosts.remote.remote_store import RemoteStore
from paceline.hosts.remote.remote_variables import RemoteVariableCalls
from paceline.hosts.servers.server_links import ServerLinks, ShardedPushPull
from paceline.paces import Async
from paceline.protocol import messages
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.hosts import mirror_messages
from paceline.protocol.hosts.rpc_methods import Calls, Pushed, calling


class RemoteRuntime(RpcClient):
    """Gives a remote worker access to the run by calling its proxy process. Not thread-safe.

    The methods are documented in ``WorkerRuntime`` (``core/worker/runtime.py``).
    """

    def __init__(self, line: ProxyChannel, rank: int, around: Topology) -> None:
        """Registers with the proxy. Raises NotLetIn if the coordinator believes this rank's old process is alive."""
        super().__init__(line, rank, around)
        self.left_out: UnwrappedCheck | None = UnwrappedCheck(asked_rank=True)
        self.decided, self.loop_calls = LastDecided(self), calling(self._tell_of_loop)
        # Indices of data loaders. A loader is included once the script steps an optimizer during its current epoch.
        self._trained_on: set[int] = set()
        self._computed_s = 0.0  # how long the script has computed before the current step
        notes = self.notes
        self.show_notice, self.on_zero_grad, self.report_gradient_fingerprint = (
            notes.show_notice,
            notes.dropped,
            notes.report_gradient_fingerprint,
        )
        self.orders_rows = notes.orders_rows
        self.report_batch_norm, self.barrier = notes.report_batch_norm, self.proxy.barrier
        self.scale_step, self.release_claim, self.claim_batch = (
            notes.scale_step,
            notes.release_claim,
            self.proxy.claim_batch,
        )
        told = self.proxy.get_run_config(around.host(rank), os.getpid())
        line.is_in = True
        self.job: Job = decode_job(told["job"])
        self._is_joiner = not self.status.joined and not told["resumes"]
        self.is_from_afar = around.are_apart or self.job.servers_apart
        if self.job.batches_per_step and told["arithmetic"] != arithmetic():
            if self.job.audit:
                raise determinism_errors.cannot_audit(rank, arithmetic(), told["arithmetic"])
            self.show_notice(determinism_errors.other_processor(rank, arithmetic(), told["arithmetic"]))
        self._host.choose_averaging(self.job, told, is_joiner=self._is_joiner)
        servers: dict[int, tuple[str, int]] = {int(server): tuple(place) for server, place in told["servers"].items()}
        self._servers = ServerLinks(line.link, servers) if servers else None
        self.variable_calls = RemoteVariableCalls(self, told["restart"])
        self.directory = Path(told["directory"])
        self.saved_setup = told["setup"]
        table_scalings.take_up(told["scalings"])
        trained = msgspec.convert(told["trained"], tuple[tuple[TrainedBatches, ...], ...])
        sizes = RemoteSizes(self.proxy) if self.job.balance and self.job.workers > 1 else None
        self.data_shard = replace(DataShard.of_worker(self.job, rank, trained), sizes=sizes)

    @property
    def num_workers(self) -> int:
        return self.status.workers

    @property
    def is_main(self) -> bool:
        return self.status.first

    @property
    def is_replaying(self) -> bool:
        return self.status.behind

    @property
    def finished(self) -> bool:
        return self.status.over

    @property
    def schedulers_frozen(self) -> bool:
        return self.status.holds

    @property
    def gradient_weights(self) -> dict[int, float]:
        """Each rank's coefficient in the last gradient average. Empty without ``--layout`` or embedding servers."""
        return self.status.averaged

    @property
    def step_number(self) -> int:
        return self.status.step + self._local_steps

    # --- collectives ---

    def register_optimizer(
        self, optimizer: optim.Optimizer, names: dict[int, str], with_rows: set[int], *, replaces: int | None = None
    ) -> RemoteOptimizer:
        index = len(self.dist_optimizers) if replaces is None else replaces
        dist_optimizer = RemoteOptimizer(self, optimizer, names, with_rows, index)
        if self._servers is not None:
            if replaces is not None:
                raise ConfigError(
                    "parameters were unfrozen, or added to the optimizer, after run.wrap",
                    why="servers on several machines divide the parameters at run.wrap, and cannot do so later",
                    fix="wrap a new optimizer: optimizer = run.wrap(torch.optim.AdamW(model.parameters()))",
                )
            dist_optimizer.spread = ShardedPushPull(dist_optimizer.index, dist_optimizer.spec, self._servers)
        if replaces is None:
            kind = self._host.allocate(dist_optimizer)
        else:  # the optimizer is wrapped anew: from now on, this worker sends its own gradients, without an all-reduce
            if self.job.pace.averages_gradients:
                self._host.leave(self.dist_optimizers[index])
            else:
                self.proxy.flush({})  # sends the result of unsynchronized steps before the old wrapper is replaced
            kind = mirror_messages.OWN
            dist_optimizer.allocate(kind)
        members, server_group = self._host.members(dist_optimizer, kind)
        described = describe_optimizer(optimizer, dist_optimizer.spec, with_rows)
        mark = 0 if self.status.joined else mark_of(dist_optimizer.parameters)
        described = msgspec.structs.replace(
            described,
            memory=kind,
            members=members,
            server_group=server_group,
            replaces=replaces,
            mark=mark,
            is_standby=self.last_step is not None,
        )
        self.dist_optimizers[index : index + 1] = [dist_optimizer]
        self._fill = lambda: self._send_first(dist_optimizer.parameters, optimizer)
        place = self.proxy.wrap_optimizer(described)
        if place is not None:
            dist_optimizer.attach(place)
        dist_optimizer.adopt(lambda: self._show_state(dist_optimizer))
        if self.status.joined:
            self._send_early([dist_optimizer])
        return dist_optimizer

    def add_store(self, optimizer: optim.Optimizer, names: dict[int, str]) -> RemoteStore:
        check_rebuildable(optimizer)
        spec, _ = describe(optimizer, names, set(), self.job, Async())
        self._fill = lambda: self._send_first([parameter for _, parameter in trained_by(optimizer)], optimizer)
        number = self.proxy.wrap_store(describe_optimizer(optimizer, spec, set()))
        return RemoteStore(optimizer, number, self.line, self.proxy)

    def average_buffers(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> None:
        table = tabulate((name, 0, tensor) for name, tensor in tensors)
        self._buffers.append(tensors)
        self._put_buffers(len(self._buffers) - 1)
        self.proxy.wrap_buffers(msgspec.msgpack.encode(table))

    def add_loader(self, loader: Any) -> int:
        size = batch_size_of(loader)
        index = self.proxy.wrap_loader(fingerprint(loader), size)
        self.data_shard = self.data_shard.cut_by(index, size)
        self.decided.add_loader(index, loader)
        return index

    def broadcast(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> None:
        table = tabulate((name, 0, tensor) for name, tensor in tensors)
        values = [tensor for _, tensor in tensors]
        self._fill = lambda: self._send_first(values)
        copied = set(self.proxy.copy_first(msgspec.msgpack.encode(table), [checksum(value) for value in values]))
        self._take([value for place, value in enumerate(values) if place in copied], "copied")

    def _send_first(self, values: Sequence[torch.Tensor], optimizer: optim.Optimizer | None = None) -> Any:
        """Sends ``values`` and the optimizer's state to the proxy, as initial values for all workers. Returns the state
        without its tensors."""
        for place, value in enumerate(values):
            self.line.put(f"value/{place}", value)
        return None if optimizer is None else self.line.put_document("state", state_by_number(optimizer))

    def all_reduce_sum(self, reduce_request: ReduceRequest) -> Numbers:
        own = reduce_request.own
        integers, others = own.integers.tobytes(), own.others.tobytes()
        told = self.proxy.add_up(reduce_request.place, reduce_request.text, reduce_request.trains, integers, others)
        return Numbers.of(b"".join(told), len(own.integers), len(own.others))

    # --- the training loop ---

    def is_participating(self) -> bool:
        return self.status.joined or self.proxy.is_participating()

    def may_step(self, index: int) -> bool:
        one, self._computed_s = self.dist_optimizers[index], self.line.computed_s()
        if self.finished:  # training has ended: only tells the proxy at which step
            if one.early is not None:
                one.early.remove_hooks()  # a script that goes on would send gradients that nobody needs
            self.proxy.step_optimizer(index, True, Pushed(), b"", b"")
            one.prepare_next_gradient()
            return False
        if not self.is_participating():
            return False
        if self.last_step is not None:
            self.last_step.note_call(index)
        self._trained_on.update(range(len(self.status.epochs)))
        one.replica.check_unchanged()
        self._share_loaded(self.dist_optimizers)
        return True

    def step_optimizer(self, index: int, *, void: bool) -> bool:
        one = self.dist_optimizers[index]
        if one.inner is not None:
            self._local_step(one, void=void)
            return not void
        settings = one.changed_settings()
        # With ``--batches-per-step``, no gradient is sent here: it was sent after each batch.
        pushed, edits = one.push(void=void or one.spec.batches > 0), self._put_edits(one)
        pushed = msgspec.structs.replace(pushed, computed_s=self._computed_s)
        is_applied = self.proxy.step_optimizer(index, void, pushed, settings, edits)
        self._host.check(one, is_over=self.finished)
        if numbers := self.status.numbers:
            firsts = [one.parameters[place] for place in unsharded_step.kept_with(one.spec.state)]
            unsharded_step.show_numbers(one.optimizer.param_groups, dict(zip(firsts, numbers, strict=False)))
        one.prepare_next_gradient(void=void)
        self.line.start_clock()
        return is_applied

    def store_batch(self, *, void: bool) -> BatchClaim | None:
        one = self.dist_optimizers[0]
        pushed = msgspec.structs.replace(one.push(void=void), computed_s=self.line.computed_s())
        turn = self.proxy.store_batch(void, pushed, one.changed_settings())
        one.prepare_next_gradient(void=void)
        self.line.start_clock()
        return turn

    def _put_edits(self, one: RemoteOptimizer) -> bytes:
        """Sends the parameters that the script itself has changed since the last step. Returns a mask of them."""
        edits = one.replica.find_edits()
        for place, is_edited in enumerate(edits):
            if is_edited:
                self.line.put(f"value/{place}", one.parameters[place])
        return edits

    def _tell_of_loop(self, call: Any) -> Any:
        """Sends the proxy a call about the loop over a data loader. A call that needs no answer is usually queued."""
        if self.last_step is not None and call.is_to(Calls.on_step_boundary, Calls.begin_loop, Calls.end_loop):
            self.last_step.note_step_boundary()
        is_due = call.is_to(Calls.on_step_boundary) and (self.status.saves or self.has_many_notes)
        if call.is_note and not is_due:
            return self._notes.append(call)
        if call.is_to(Calls.begin_loop):
            self._trained_on.discard(call.loader)
            if call.is_training:
                self._share_loaded(self.dist_optimizers)
        elif call.is_to(Calls.wait_for_more_batches, Calls.end_loop) and call.loader in self._trained_on:
            self._share_loaded(self.dist_optimizers)
            if call.is_to(Calls.end_loop):
                self._end_pass()
        return self._ask(call)

    def _end_pass(self) -> None:
        """Sends the parameters that the script itself has changed since the last step. Called at an epoch's end."""
        for one in self.dist_optimizers if self.job.pace.averages_gradients and self.status.joined else ():
            if edits := self._put_edits(one):
                self.proxy.edit(one.index, edits)

    def _local_step(self, one: RemoteOptimizer, *, void: bool) -> None:
        assert one.inner is not None
        bad = None if void else one.first_bad()
        ends = one.inner.step_locally(PushMetadata(-1.0 if void or bad is not None else 1.0, (0.0, 0.0), GO_ON))
        self.notes.local_step(one.index, void, bad)
        self._local_steps += one.index == 0
        steps = self.job.steps
        if ends or self.has_many_notes or (steps is not None and self.step_number >= steps):
            self.proxy.flush({e.index: e.changed_settings() for e in self.dist_optimizers})

    def norm(self, index: int, chosen: bytes, order: float) -> float:
        one = self.dist_optimizers[index]
        return self.proxy.norm(index, Pushed() if one.spec.batches else one.measure(), chosen, order)

    # --- parameters and optimizer state that the script loads ---

    def before_load(self, index: int) -> None:
        self.dist_optimizers[index].begin_load()

    def after_load(self, index: int) -> None:
        """Records that the script has loaded parameters.

        Sending them to the other workers is deferred until the next step, since a script may load EMA weights for an
        evaluation and then restore its own.
        """
        self.dist_optimizers[index].loads += 1
        if not self.status.joined:
            # this worker has not joined yet, so the run's parameters overwrite the loaded ones
            self._share_loaded([self.dist_optimizers[index]])

    def _share_loaded(self, dist_optimizers: Sequence[RemoteOptimizer]) -> None:
        """Sends all workers the parameters that the script has loaded, unless it has restored the old values since."""
        for dist_optimizer in dist_optimizers:
            if dist_optimizer.end_load(joined=self.status.joined):
                for place, parameter in enumerate(dist_optimizer.parameters):
                    self.line.put(f"value/{place}", parameter)
                undone, dist_optimizer.loads = dist_optimizer.loads - 1, 0
                self.proxy.load_checkpoint(dist_optimizer.index, True, None, undone)

    def loaded_state(self, index: int) -> None:
        self._share_loaded(self.dist_optimizers)
        one = self.dist_optimizers[index]
        if not one.shares_state:
            if not self.status.joined:
                # reports the load without the state: the script may be resuming from its own checkpoint
                self.proxy.load_checkpoint(index, False, None)
            return
        self.proxy.load_checkpoint(index, False, self.line.put_document("state", state_by_number(one.optimizer)))
        if one.inner is None:
            one.optimizer.state.clear()

    def _show_state(self, one: RemoteOptimizer) -> None:
        told, trained = self.proxy.show_state(one.index), parameters_in(one.optimizer)
        for parameter, values in self._inbox.take_states("shown", told, one.parameters):
            if parameter in trained:  # skips parameters that the script has removed from the optimizer
                one.optimizer.state[parameter] = values

    # --- reports ---

    def log(self, loss: float | None, values: dict[str, float]) -> None:
        self.notes.log(loss, values)
        if self.has_many_notes:
            self.proxy.flush({})

    def check_left_out(self) -> None:
        """Does nothing: the proxy warns the user when the script has ended."""

    # --- the end ---

    def set_output_file(self, weights: FinalFile) -> None:
        self._final_file = weights
        if self.finished:
            weights.keep_buffers()

    @property
    def has_ended(self) -> bool:
        return self.line.is_over or self.line.is_ending

    def flush_metrics(self) -> None:
        """Does nothing: the proxy sends the metrics."""

    def finish(self) -> None:
        """Reports the script's end. Raises SystemExit if the run was stopped or the coordinator or a server is lost."""
        if self.line.is_ending:
            raise SystemExit(STOPPED)
        if not self.line.is_over:
            self._share_loaded(self.dist_optimizers)
            self.line.is_leaving = True
            left_out = self.left_out
            assert left_out is not None
            self.proxy.finish(left_out.asked_rank, left_out.has_store, left_out.of_models(self.dist_optimizers))
            self._leave()

    def _leave(self) -> None:
        self.abandon()
        self.line.link.close()

    def broke(self, failure: messages.Failed) -> None:
        """Reports that the script has ended with this exception."""
        self._notes = []
        self.line.is_leaving = True
        self.proxy.report_exception(failure)
        self._leave()

    def abandon(self) -> None:
        """Ends the worker without waiting for the coordinator's answer."""
        self.line.is_over = True
        self._host.stop()
        if self._servers is not None:
            self._servers.close_links()
