"""Connects one worker to the run through shared memory: shares what the script wraps or loads, and leaves at the end.

All workers run the same script, so they reach ``run.wrap`` calls and ends of epochs in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import optim

from paceline.core.advice.weight_load_check import Loading
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.checkpoint.snapshot import ResumeState
from paceline.core.data.batch_sharder import batch_size_of
from paceline.core.data.fingerprint import fingerprint
from paceline.core.epochs.epoch_hashes import mark_of
from paceline.core.epochs.leases import Leases
from paceline.core.epochs.leases import size_bytes as leases_bytes
from paceline.core.exchange import average_buffers as buffers
from paceline.core.exchange.average_buffers import Buffers
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.process_group_optimizer import ProcessGroupOptimizer, way_for
from paceline.core.exchange.store_optimizer import StoreOptimizer
from paceline.core.memory.reduce_buffer import Numbers
from paceline.core.params.flat_layout import tabulate
from paceline.core.process.context import Context
from paceline.core.steps import determinism_errors, primary_optimizer
from paceline.core.steps.call_site import waits_in
from paceline.core.steps.collectives import Collectives, Fetch
from paceline.core.steps.termination import FinalFile, Leave
from paceline.core.worker.embedding_runtime import RowRuntime
from paceline.core.worker.runtime_steps import RuntimeSteps
from paceline.core.worker.scalar_allreduce import ReduceRequest, Sums
from paceline.errors import warning
from paceline.paces import Async
from paceline.protocol import messages
from paceline.protocol.sync_steps import LEFT
from paceline.protocol.update_log import Entry

_ENDED_EARLY = warning(
    "the script has ended while it repeated finished epochs, so the resumed run has trained nothing",
    why="it gets one batch in each of these epochs, and has perhaps stopped early by that batch's loss",
    fix="loss = run.mean(loss)   # returns the earlier results while epochs are repeated",
)


class LocalRuntime(RuntimeSteps):
    """A worker's connection to the run through shared memory. Not thread-safe.

    It implements the protocol ``WorkerRuntime`` (``runtime.py``), which documents the methods.
    """

    has_ended = False

    def __init__(
        self, context: Context, keeper: ScriptState | None = None, script_waits_in: Callable[[], str] = waits_in
    ) -> None:
        """Both optional arguments are for a proxy, whose script runs in another process.

        ``keeper`` saves and restores the script's state; ``script_waits_in`` returns the line where the script waits.
        """
        collectives = Collectives(context, before_call=self._before_collective, script_waits_in=script_waits_in)
        super().__init__(context, keeper or ScriptState(), collectives)
        self._loading = Loading(context)
        # Callback that saves the trained weights when the last worker ends. It gets {id(parameter): newest value}.
        self.leave: Callable[[dict[int, torch.Tensor]], None] | None = None
        self.closing = ExitStack()  # what to close when this worker has left the run
        self._sums: Sums | None = None
        self.rows = RowRuntime(context, self.dist_optimizers)
        self.saving.followed = self.rows.followed

    @property
    def saved_setup(self) -> Any:
        resumed = self.catching_up.resumed
        own = None if resumed is None else resumed.own(self.rank, ())
        return None if own is None else own[0].get("setup")

    # --- collective calls: all workers make them in the same order ---

    def register_optimizer(
        self,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        with_rows: set[int],
        *,
        share: bool = False,
        replaces: int | None = None,
        mark: int | None = None,
        fetch: Fetch | None = None,
    ) -> DistOptimizer:
        """Wraps an optimizer, and shares its parameters and state with the other workers.

        ``share``: no script uses these parameters, so they may be views of shared memory. If their values are on
        another host, ``mark`` is their hash, and ``fetch`` copies them to this host.
        """
        if self.batch_gradients is not None and self.dist_optimizers and replaces is None:
            raise determinism_errors.second_optimizer()
        way = way_for(optimizer, with_rows, self.context, self._pace, self.collectives.count)
        kind = ProcessGroupOptimizer if way.groups else DistOptimizer
        dist_optimizer = kind(optimizer, names, with_rows, self.context, share=share, pace=self._pace, way=way)
        index = len(self.dist_optimizers) if replaces is None else replaces
        before = None if replaces is None else self.dist_optimizers[replaces]
        if before is not None:
            self.periods.close_period()  # share pending local steps first, or they are lost with the old memory

        def attached() -> None:
            self.dist_optimizers[index : index + 1] = [dist_optimizer]

        if index == 0 and replaces is None and not self.catching_up.joined:
            # A restarted script may have loaded its own checkpoint before ``run.wrap``. If so, the epochs before that
            # checkpoint are skipped.
            self.passes.loads(mark_of(dist_optimizer.parameters) if mark is None else mark, state=bool(optimizer.state))
        if index == 1 and replaces is None:
            self._share_lead()
        self.collectives.open(
            dist_optimizer,
            partial(self._count_entry, dist_optimizer, index),
            attached,
            self._checkpoint,
            index,
            before,
            fetch=fetch,
        )
        if replaces is None:
            self.progress.weights.register_optimizer()
        if self.batch_gradients is not None and replaces is None:
            # Releases any batch that a dead worker with this rank had claimed.
            dist_optimizer.memory.claims.withdraw(self.rank)
        dist_optimizer.register_optimizers(self.dist_optimizers)
        return dist_optimizer

    def _count_entry(self, dist_optimizer: DistOptimizer, index: int, entry: Entry) -> None:
        """Counts the samples and the loss of an asynchronous step, when the step is appended to the log of steps."""
        for member in entry.members:
            self.settling.commit_position(member, dist_optimizer.memory.data_position(member))
        if self.progress.lead.leads(index):
            self.ending.account(entry)

    def _share_lead(self) -> None:
        """Lets all workers agree on which optimizer's steps the run counts. Called when a second one is wrapped."""
        resumed = self._checkpoint()
        memory, _ = self.collectives.ask("leading", b"", primary_optimizer.SIZE_BYTES, "which optimizer leads")
        before = None if resumed is None else resumed.state.get("leading")
        if before is not None:
            index, *numbers = before
            before = index, *(number * self.progress.pushes_a_step for number in numbers)
        self.progress.lead.share(memory, self.collectives.number, before)

    def add_store(
        self, optimizer: optim.Optimizer, names: dict[int, str], fetch: Fetch | None = None
    ) -> StoreOptimizer:
        dist_optimizer = StoreOptimizer(optimizer, names, set(), self.context, share=True, pace=Async())
        self.collectives.open(
            dist_optimizer, lambda entry: None, lambda: self.stores.append(dist_optimizer), fetch=fetch
        )
        return dist_optimizer

    def average_buffers(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> None:
        table = tabulate((name, 0, tensor) for name, tensor in tensors)
        gradients, members = self.batch_gradients, self._run_state.workers
        averaged, places = self._parking.buffers, buffers.by_place(table, members)
        if gradients is not None:
            averaged, members, places = gradients.buffers, gradients.per_step + 1, ()
        size = buffers.size_bytes(table, members)
        memory, _ = self.collectives.ask("buffers", b"", size, f"{len(tensors)} buffers", places)
        averaged.append(Buffers(memory, table, tensors, self.rank, members))

    def broadcast(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> None:
        self.collectives.copy_from_first(tensors)

    def barrier(self) -> None:
        self.collectives.barrier()

    def add_loader(self, loader: Any) -> int:
        return self.register_loader(fingerprint(loader), batch_size_of(loader))

    def register_loader(self, mark: int, size: int) -> int:
        """Registers a loader and returns its number. ``mark``: hash of its data. ``size``: batch size, 0 if unknown.
        With ``--assign lease``, all workers must call this together."""
        index = self.passes.add_loader(size)
        self.data_shard = self.data_shard.cut_by(index, size)
        before = self.data_shard.dealt_anew(index)
        if before is not None:
            self.passes.dealt_anew[index] = before
        self.progress.add_loader(index)
        if self.job.data == "shared":
            self._channel.send(messages.DataFingerprint(index, mark))
        if self.job.assign == "lease":
            self._share_leases(index)
        return index

    def _share_leases(self, loader: int) -> None:
        workers = self._run_state.workers
        memory, _ = self.collectives.ask("ledger", b"", leases_bytes(workers), f"the ledger of loader {loader}")
        tell = partial(self.passes.tell_returned, loader)
        leases = Leases(memory, self.collectives.number, self.context.lock, self.rank, workers, tell)
        self.leases[loader] = leases
        resumed = self._checkpoint() if leases.is_new else None
        if resumed is not None and loader < len(resumed.state["loaders"]):
            lease_table = resumed.state["loaders"][loader]["ledger"]
            if lease_table is not None and loader not in self.passes.dealt_anew:
                leases.refill(*lease_table)

    def _checkpoint(self) -> ResumeState | None:
        """Returns the checkpoint that the run resumes from, or None if no worker needs it any more.

        The first worker that needs the checkpoint reads it. That may be a new worker, if the others have died. Once
        there is a later checkpoint, no worker needs this one.
        """
        resumed, path = self.catching_up.resumed, self.context.resume
        is_early = not self.catching_up.joined or self.saving.keeper.rest is not None
        if resumed is None and path is not None and is_early and not self._run_state.checkpoint:
            return ResumeState(path, self._pace)
        return resumed

    def _before_collective(self) -> None:
        if self.ending.departed:
            raise Leave
        self.passes.finish_broken_loops()
        self.passes.meet_left()
        resumed = self.catching_up.resumed
        has_more_to_wrap = resumed is not None and 0 < len(self.dist_optimizers) < len(resumed.state["exchanges"])
        if self.catching_up.is_through and not has_more_to_wrap:  # the replay is over: joins the run before this call
            self._membership.join(self.passes.count)
            self.catching_up.restore_once()
        if not self.passes.count:
            self.periods.close_period()  # averages local steps now: without loaders, there is no end of an epoch
        self.progress.lead.reset_lead()
        for dist_optimizer in self.dist_optimizers:
            dist_optimizer.mark_idle()

    def all_reduce_sum(self, reduce_request: ReduceRequest) -> Numbers:
        self.progress.summed_at = self.progress.batches
        self._sums = self._sums or Sums(self)
        return self._sums.meet(reduce_request)

    # --- what the script loads ---

    def before_load(self, index: int) -> None:
        """Does nothing: the values before the load need no backup, since shared memory still has them."""

    def after_load(self, index: int) -> None:
        self._load(self.dist_optimizers[index], state=False)

    def loaded_state(self, index: int) -> None:
        self._load(self.dist_optimizers[index], state=True)

    def _load(self, dist_optimizer: DistOptimizer, *, state: bool) -> None:
        if not self.catching_up.joined and not self.passes.has_begun and dist_optimizer.step:
            first = not state and dist_optimizer is self.dist_optimizers[0]
            self.passes.loads(mark_of(dist_optimizer.replica.loaded) if first else 0, state=state)
            dist_optimizer.loads.keep_newest(state=state)
            return
        if self.catching_up.is_repeating_changes:
            dist_optimizer.loads.repeat(state=state)
            return
        if self.catching_up.last is not None and dist_optimizer.loads.may_be_first(state=state):
            self.is_participating()  # called for its effect: joins the run, and waits for workers still in the epoch
        if not state:
            self._loading.loaded(dist_optimizer)
        dist_optimizer.loads.share_loaded(state=state)

    # --- the end ---

    def set_output_file(self, weights: FinalFile) -> None:
        self.leave = weights.save_weights
        self.ending.final_file = weights
        if self.finished:
            weights.keep_buffers()

    def flush_metrics(self) -> None:
        self.progress.close_row()
        self.progress.send_metrics()

    def finish(self) -> None:
        is_resumed = self.catching_up.resumed is not None and not (self.finished or self._run_state.interrupt)
        if is_resumed and self.rank == 0 and self.catching_up.is_behind:
            self._channel.send(messages.UserNotice(_ENDED_EARLY))
        self._tell_left_out(at_end=True)
        for dist_optimizer in self.dist_optimizers:
            dist_optimizer.loads.share_parameters()
        self.saving.at_step_boundary()
        self.periods.close_period()  # averages the local steps taken since the last epoch
        self.flush_metrics()
        if self.recording is not None:
            self.recording.write_trace()
        if self.leave_run() and self.leave is not None and not self._run_state.interrupt:
            for dist_optimizer in self.dist_optimizers:
                with self.context.lock:
                    dist_optimizer.pushing.fetch_values(parameters=True, state=False)
            newest = {
                id(parameter): values
                for dist_optimizer in self.dist_optimizers
                for parameter, (_, values) in zip(
                    dist_optimizer.parameters, dist_optimizer.shared_values(), strict=True
                )
            }
            self.leave(newest)
        self.closing.close()
        self._channel.send(messages.Finished())

    def leave_run(self) -> bool:
        """Tells the other workers that this worker has left the run. Returns True if no worker is left."""
        run_state = self._run_state
        for dist_optimizer in self.dist_optimizers:
            dist_optimizer.prepare_to_leave()
        with self.context.lock:
            self.settling.leave(self.rank)
            is_last = all(
                run_state.gone[worker] == LEFT or run_state.given_up[worker] for worker in range(run_state.width)
            )
        self.context.notify()
        return is_last
