"""Does a worker's part of ``optimizer.step()``: sends its gradient and copies the newest parameters.

The worker writes its gradient, or the result of H local steps (``local_sgd.py``), into its slot in shared memory.
With ``--pace sync`` and ``local``, all workers then update the parameters in a synchronous step
(``step_synchronizer.py``). With ``quorum``, ``bounded`` and ``async``, a log orders the updates
(``async_synchronizer.py``). The user's optimizer updates the shared parameters; at ``local``, an outer SGD does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import optim

from paceline.core.exchange.async_synchronizer import AsyncSynchronizer, Close
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.exchange.gradient_push import GradientPusher
from paceline.core.exchange.load_broadcast import LoadBroadcaster
from paceline.core.exchange.local_sgd import make_inner
from paceline.core.exchange.mapped_parameters import can_map
from paceline.core.exchange.process_group_synchronizer import ProcessGroupSynchronizer
from paceline.core.exchange.process_groups import ReduceBackend
from paceline.core.exchange.replica import Replica
from paceline.core.exchange.shard_updater import LogApplier, ShardUpdater
from paceline.core.exchange.shards import VOID, Shards
from paceline.core.exchange.step_synchronizer import StepSynchronizer
from paceline.core.exchange.synchronizer import PushMetadata, StepResult
from paceline.core.memory.optimizer_memory import OptimizerMemory, span_of_parameters
from paceline.core.params import optimizers
from paceline.core.process.context import Context
from paceline.errors import warning
from paceline.paces import Pace
from paceline.protocol import messages
from paceline.protocol.update_log import Entry
from paceline.system.copy_on_write import PrivatePages


class DistOptimizer(DistOptimizerBase):
    """A wrapped optimizer, and the memory in which workers share its parameters. ``attach`` sets that memory before the
    first step."""

    def __init__(
        self,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        with_rows: set[int],
        context: Context,
        *,
        share: bool,
        pace: Pace,
        way: ReduceBackend = ReduceBackend(),  # noqa: B008  a constant
    ) -> None:
        optimizers.check(optimizer, servers=context.job.servers)
        super().__init__(optimizer, names, with_rows, context.job, pace, backend=way.groups)
        self._context, self._pace, self._share, self.lock = context, pace, share, context.lock
        self.way = way
        self.was_finite = True  # False if the last gradient had NaN or infinite values
        # Version of the shared parameters when this worker last copied them: (steps taken, checkpoints loaded).
        self._pulled: tuple[int, int] | None = None
        self._stepped_to = 0  # version of the shared parameters after this worker's last step
        # True if ``refresh`` has copied parameters that another worker's script modified between steps.
        self.has_taken_edits = False
        self._has_warned = False

    @property
    def step(self) -> int:
        """The number of optimizer steps in the run so far."""
        return self.synchronizer.number

    @property
    def step_synchronizer(self) -> StepSynchronizer | None:
        """The object that takes synchronous steps; None with ``--pace quorum``, ``bounded`` and ``async``."""
        return self.synchronizer if isinstance(self.synchronizer, StepSynchronizer) else None

    @property
    def in_period(self) -> bool:
        """True if this worker has taken local steps and not sent their result yet."""
        return self.inner is not None and self.inner.steps > 0

    def attach(self, memory: OptimizerMemory, segment: int, close: Close) -> None:
        """Connects this optimizer to its shared memory.

        Afterwards worker 0 must write the initial parameters (``publish``) before any worker reads them
        (``pull_initial_parameters``).
        """
        context, spec, pace = self._context, self.spec, self._pace
        self.memory, self._slot = memory, memory.slots[context.rank]
        assert context.lock.journal is not None
        memory.keep_journal(context.lock.journal, segment)
        pushing = context.pushing or GradientPusher
        views = self._share and not pace.averages_parameters
        # With --batches-per-step, local and remote workers must encode a gradient in the same form.
        travels = pushing.travels and not spec.batches
        self.replica = Replica(
            self.optimizer, self.parameters, spec, memory, context.rank, views=views, travels=travels
        )
        if pushing is GradientPusher and pace.sends_gradients and not spec.groups:
            self.replica.skip_zeros(self._slot)
        self.pushing: GradientPusher = pushing(self.replica, memory, spec, context.run_state, context.rank)
        shards = Shards(spec, memory, type(self.stepped_by), vars(self.stepped_by))
        self._stepper = ShardUpdater(shards, memory, sources=pushing.sources)
        if spec.parts:
            self._arrivals = AsyncSynchronizer(spec, memory, pace, context.run_state, context.lock, context.rank, close)
            if not spec.servers:
                self._arrivals.applier = LogApplier(spec, shards, memory)
            self.synchronizer: StepSynchronizer | AsyncSynchronizer = self._arrivals
        else:
            kind = ProcessGroupSynchronizer if spec.groups else StepSynchronizer
            self.synchronizer = kind(
                spec, memory, self._stepper, self.pushing, context.run_state, context.lock, context.rank
            )
        deaths = context.run_state.deaths
        if any(deaths):
            with context.lock:
                for worker, count in enumerate(deaths):
                    self.synchronizer.bury(worker, count)
                if deaths[context.rank]:
                    self.synchronizer.attach_again(deaths[context.rank])
        self.inner = make_inner(self.replica, pace)
        if self.inner is not None:
            self.inner.doublings = context.run_state.doublings
        is_one_host = not self._share and context.pushing is None
        self.loads = LoadBroadcaster(
            self, with_step=is_one_host and pace.averages_gradients and not self.replica.has_aliases
        )

    def serve(self) -> None:
        """Copies this worker's parameters to shared memory if another worker waits for them (NCCL or gloo only)."""

    def mark_idle(self) -> None:
        """Keeps other workers from blocking on this one while it is idle (NCCL or gloo only).

        Joins any all-reduce that they may have started for the next step, and closes process groups with dead workers.
        Call it before a wait during which other workers may take steps, and again if one of them dies meanwhile.
        """

    def prepare_to_leave(self) -> None:
        """Prepares this worker to leave the run.

        Makes its memory-mapped parameters private copies. With NCCL or gloo, copies them to shared memory if another
        worker lacks them.
        """
        if self.replica.mapped is not None:
            self.replica.mapped.detach()

    def register_optimizers(self, dist_optimizers: Sequence[DistOptimizer]) -> None:
        """Registers all wrapped optimizers of this worker, to detect deadlocks between their synchronous steps."""
        rounds = self.step_synchronizer
        if rounds is not None:
            rounds.dist_optimizers = dist_optimizers

    # --- checkpoints ---

    def shared_values(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields each parameter's name and newest values (not a copy), including changes by the script."""
        is_own = self.step_synchronizer is not None and self.inner is None and self._pulled == self._newest
        values = [p.detach() for p in self.parameters] if is_own else self.replica.shared
        yield from zip((entry.name for entry in self.spec.table.entries), values, strict=True)

    def shared_state(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yields each parameter's name and its optimizer state, as views of shared memory."""
        for index, entry in enumerate(self.spec.table.entries):
            yield entry.name, self.memory.state.view(index)

    def newest(self) -> dict[str, torch.Tensor]:
        """Returns this worker's newest parameters as flat vectors, which are views of shared memory."""
        return self.memory.params | self.memory.slots[self._context.rank].copy

    def fill(self, values: Sequence[torch.Tensor], states: Sequence[dict[str, torch.Tensor]]) -> None:
        """Sets the script's parameters and optimizer state. Worker 0 calls it before it shares them with the others."""
        with torch.no_grad():
            for parameter, value, state in zip(self.parameters, values, states, strict=True):
                parameter.copy_(value)
                if state:
                    self.stepped_by.state[parameter] = dict(state)

    def counters(self) -> dict[str, int]:
        """Returns the counts of steps and of checkpoint loads, in a form that suits any number of workers on resume."""
        return {
            "number": self.step // self._steps_per_round,
            "loads": self.memory.loads[0],
            "steps": max(self.memory.clocks, default=0),
            "whole": self.step_synchronizer is None or self.step_synchronizer.is_whole,
        }

    @property
    def _steps_per_round(self) -> int:
        """Number of optimizer steps when each worker sends one gradient: 1 if averaged, else the worker count."""
        return self._context.job.workers if self._pace.applies_on_arrival else 1

    def load_counters(self, numbers: dict[str, int]) -> None:
        """Restores the counts of steps and of checkpoint loads on resume. Worker 0 calls it before the first step."""
        with self._context.lock:
            self.memory.loads[0] = numbers["loads"]
            for worker in range(len(self.memory.clocks)):
                self.memory.clocks[worker] = numbers["steps"]
            self.synchronizer.go_on_from(numbers["number"] * self._steps_per_round)
            if self.step_synchronizer is not None and numbers.get("whole", True):
                self.step_synchronizer.were_whole()

    def save(self, entry: Entry | None, copy: Callable[[], None]) -> None:
        """Calls ``copy``, which copies the parameters for a checkpoint, while no process updates them.

        ``entry`` is the checkpoint's entry in the log of asynchronous updates. It is None with synchronous steps, where
        no update can happen until this worker sends its gradient.
        """

        def of_all() -> None:
            with self._context.lock:
                self.pushing.fetch_values(parameters=True, state=True)
            copy()

        self.replica.wait_for_device()
        if entry is None:
            of_all()
        else:
            self._arrivals.in_turn(entry, of_all)

    def append_save(self) -> Entry | None:
        """Appends a request for a checkpoint to the log. Returns None if ``--pace`` uses no log."""
        return self._arrivals.append_save() if self.spec.parts else None

    def publish(self) -> None:
        """Copies this worker's parameters and optimizer state to the shared memory. Only worker 0 calls it."""
        self.replica.publish_parameters()
        self.replica.publish_state(self.stepped_by)

    def pull_initial_parameters(self, fd: int | None = None) -> None:
        """Copies the shared parameters to the script's. Every worker calls it after worker 0 has called ``publish``.

        From then on the optimizer's state is in shared memory, unless workers take local steps. ``fd`` is the file
        descriptor of the shared memory; with it, parameters are memory-mapped instead of copied where possible.
        """
        self.synchronizer.refresh()
        self.replica.adopt(None if fd is None else self._map_privately(fd))
        self._pulled = self._newest
        self._share_state(self.replica.show_state)

    def _map_privately(self, fd: int) -> PrivatePages | None:
        """Returns a copy-on-write mapping of the shared parameters, or None if that is impossible or unsafe.

        It is unsafe if other processes may write to the shared parameters while the script reads them.
        """
        job, span = self._context.job, span_of_parameters(self.spec)
        is_on_cpu = not self.spec.groups and all(parameter.is_cpu for parameter in self.parameters)
        if self.loads.with_step and is_on_cpu and job.stages == 1 and span[1] > span[0] and can_map():
            with suppress(OSError):  # mmap may hit an address-space limit; parameters are then copied
                return PrivatePages(fd, span)
        return None

    def push_and_pull(self, push: PushMetadata) -> StepResult | None:
        """Sends this worker's gradient, waits as ``--pace`` requires, and copies the newest parameters to the script's.

        Returns None after a local step whose result is not sent yet. A gradient with NaN or infinite values is not
        applied; ``was_finite`` is then False.
        """
        self.loads.share_parameters()
        self.replica.check_unchanged()
        if not self.spec.batches:  # with --batches-per-step, the gradients are in shared memory already
            self.was_finite, factor = self.pushing.write_gradient(
                is_void=push.weight < 0, is_local=self.inner is not None
            )
            if not self.was_finite:
                push = replace(push, weight=VOID)
            if factor is not None:
                push = replace(push, factor=factor)
        if self.inner is None:
            number = self.synchronizer.next_push
            self._write_edits(number)
            round_ = self._meet(push)
            self.pushing.forget_sent()
            self._stepped_to = self.synchronizer.version
            if round_.staleness and self._slot.has_edits(number):
                self._warn("the change is lost if another worker's gradient is applied first")
            return round_
        self._pulled = None  # local steps change the script's parameters, so the next copy must not be skipped
        is_over = self.inner.step_locally(push)
        if self.inner.has_lost_edits:
            self._warn("the change is lost when the workers next exchange their results")
        return self._meet(self.inner.write_period()) if is_over else None

    def _write_edits(self, number: int) -> None:
        """Stores the parameters that the script has modified, to be applied together with gradient ``number``."""
        if self.step_synchronizer is None or self._pulled is None:
            self.replica.write_edits(self._slot.edits, number)
            return
        # Fetch the newest parameters first. Otherwise a checkpoint that another worker has loaded would look like
        # changes by this script.
        self._pull()
        if self.replica.write_edits(self._slot.edits, number):
            with self.lock:
                is_newest = self._newest == self._pulled
            # If another worker has just loaded a checkpoint, the script may have changed nothing: discard the changes.
            if not is_newest:
                self._slot.edits.publish(0)

    def push_period(self) -> StepResult | None:
        """Sends the result of local steps early, at the end of the data. Returns None if there were no local steps."""
        if self.inner is None or not self.in_period:
            return None
        self.loads.share_parameters()
        return self._meet(self.inner.write_period())

    def _meet(self, push: PushMetadata) -> StepResult:
        self.replica.write_settings(self.stepped_by)
        round_ = self.synchronizer.meet(push)
        if self.inner is not None and self.step_synchronizer is not None:
            self.inner.doublings = self.step_synchronizer.doublings(round_)
        self._pull(has_stepped=True)
        return round_

    @property
    def _newest(self) -> tuple[int, int]:
        """The version of the newest parameters: (optimizer steps taken, checkpoints loaded)."""
        return self.synchronizer.version, 0 if self.loads.with_step else self.memory.loads[0]

    def _pull(self, *, has_stepped: bool = False) -> None:
        """Copies the newest parameters to the script's. Skips a version that was copied before: the script may have
        changed the parameters since."""
        if self._newest != self._pulled:
            self._pulled = self._newest
            self.replica.pull(has_stepped=has_stepped)
            if self.inner is not None:
                self.inner.note_parameters()

    def pull_again(self) -> None:
        """Copies the newest parameters to the script's, and overwrites the script's own changes."""
        self._pulled = None
        self._pull()

    def discard_changes(self) -> None:
        """Overwrites what a restarted script has loaded or changed with the run's values."""
        self.loads.forget()
        self.pull_again()

    def show_shared_state(self) -> None:
        """Clears the state in the user's optimizer. ``optimizer.state_dict()`` fills it again from shared memory."""
        if self.inner is None:
            self.optimizer.state.clear()

    def _warn(self, what_happens: str) -> None:
        """Warns once, on worker 0 only, that changes to parameters outside ``optimizer.step()`` are lost."""
        if not (self._has_warned or self._context.rank):
            self._has_warned = True
            text = warning(
                "the script changes parameters outside optimizer.step()",
                why=f"with --pace {self._pace}, {what_happens}",
                fix="--pace sync, or make the change in the step() of your own optimizer class",
            )
            self._context.channel.send(messages.UserNotice(text))

    def refresh(self, others: Iterable[int] = ()) -> None:
        """Copies the newest parameters into the script's model. Do not call it while local steps have unsent results.

        ``others``: workers that have finished the same epoch. If this worker missed the epoch's last step, also copies
        the parameter changes that the other workers' scripts made after that step.
        """
        self.loads.share_parameters()
        self.replica.wait_for_device()  # a queued GPU copy may still read the memory that is overwritten next
        self.synchronizer.refresh()
        self._pull()
        if self._stepped_to != self.synchronizer.version:
            last = (self.memory.slots[worker].edits_at_end for worker in others)
            edits = next((edits for edits in last if edits.number == self.synchronizer.version), None)
            if edits is not None:
                self.replica.take_edits(edits)
                self.has_taken_edits = True

    def end_pass(self) -> None:
        """At the end of an epoch, shares any parameters that the script has modified since the last step."""
        if self.inner is None and self._stepped_to == self.synchronizer.version:
            self.replica.write_edits(self._slot.edits_at_end, self._stepped_to)

    def join(self, *, keeps_changes: bool = False) -> None:
        """Lets a new worker take part from the next step, with the newest parameters. ``keeps_changes``: what the
        script has changed in them stays, if the run has taken no step since they were copied."""
        if not keeps_changes:
            self.loads.forget()
            self._pulled = None
        self.replica.wait_for_device()
        self.synchronizer.join()
        self._pull()

    def await_slower(self) -> None:
        """At ``--pace bounded``, blocks while this worker is too many steps ahead of the slowest worker."""
        if self.spec.parts:
            self._arrivals.await_slower()
            self._pull()

    def take_edits(self, mask: bytes, values: Sequence[torch.Tensor], *, at_end: bool = False) -> None:
        """Stores the parameters that a remote worker's script has modified, to apply them with the next gradient.

        ``mask`` has a 1 for each modified parameter. ``at_end``: they were modified after the epoch's last step.
        """
        edits, number = self._slot.edits, self.synchronizer.next_push
        if at_end:
            edits, number = self._slot.edits_at_end, self._stepped_to
        if not at_end or number == self.synchronizer.version:
            edits.write(mask, values)
            edits.publish(number)

    def clipped(self, factor: torch.Tensor) -> None:
        """Notes that gradient clipping has multiplied the script's gradients by ``factor``."""
        self.pushing.clipped(factor)

    def reduce_norm(self, chosen: bytes, order: float, weight: float) -> float:
        """Returns the norm of the averaged gradient (``StepSynchronizer.reduce_norm``). Only for ``--pace sync``."""
        if self.spec.batches:
            return self._stepper.norm_of_batches(self.step + 1, order, chosen)
        rounds = self.step_synchronizer
        assert rounds is not None, "there is a norm of all only where all meet"
        if not self.pushing.measure():
            weight = VOID  # the gradient has NaN or infinite values, so the norm leaves it out
        return rounds.reduce_norm(chosen, order, weight)
