"""Blocks a worker that has no batches left until all workers have finished the epoch.

The worker waits twice: first until no other worker can return unused batches (the *tail*), then at the barrier that
ends the epoch. Then all workers check the loss, average the model buffers, and copy the newest parameters
(``protocol/sync_steps.py``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.exchange.average_buffers import Buffers
from paceline.protocol.sharding import more_of_pass, place_at_tail
from paceline.protocol.sync_steps import EMPTY, TAIL, RunStateView, Waiting, is_out, may_continue, more_at_tail


class EpochBarrier:
    def __init__(self, parts: WorkerComponents) -> None:
        context = parts.context
        self._context, self._run_state, self._lock, self._rank = context, context.run_state, context.lock, context.rank
        self._dist_optimizers, self._leases, self._progress = parts.dist_optimizers, parts.leases, parts.progress
        self._settling, self._ending, self._saving = parts.settling, parts.ending, parts.saving
        self.trained_on: set[int] = set()  # loaders that are known to be for training
        self.empty: set[int] = set()  # loaders from which this worker got no batch in the last epoch
        self.buffers: list[Buffers] = []
        self._last: Sequence[int] = ()  # the workers that finished the last training epoch

    def wait_at_end_of_shard(self, loader: int, *, is_trained: bool) -> bool:
        """Blocks a worker that has no batches left. Returns True if other workers have given back unused batches for it
        to take, False if the epoch has ended. ``is_trained``: False if the loader may be for evaluation only.
        """
        place = loader + 1 + TAIL + (0 if is_trained else EMPTY)
        return self._wait_at_tail(place, more_at_tail, partial(self._settling.end_leases, loader, self._rank))

    def at_tail_of(self, loader: int, sharding: int, *, is_trained: bool) -> bool:
        """Blocks until all workers have read their shards. Returns True if a dead worker left batches to divide."""
        number = self._run_state.passes(loader)[self._rank] + 1
        place = place_at_tail(loader, sharding, is_empty=not is_trained)
        return self._wait_at_tail(place, more_of_pass, partial(self._settling.end_sharding, loader, number, sharding))

    def _step_aside(self) -> None:
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.mark_idle()

    def _wait_at_tail(
        self, place: int, ask: Callable[[int, RunStateView], bool | Waiting], decide: Callable[[], bool | Waiting]
    ) -> bool:
        """Waits until ``ask`` returns True (there are more batches) or False (the epoch is over). ``place``: the code
        that tells other workers where this worker waits. ``decide``: ends the epoch if it can.
        """
        run_state, rank = self._run_state, self._rank
        self._step_aside()
        with self._lock:
            run_state.roll.enter_barrier(rank, place)
            more = decide()
            if not isinstance(more, Waiting):
                run_state.roll.unpark(rank)
                return more
        while run_state.parked[rank]:
            run_state.wait(partial(ask, rank, run_state))
            with self._lock:
                decide()
                more = ask(rank, run_state)
                if not isinstance(more, Waiting):
                    run_state.roll.unpark(rank)
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.synchronizer.catch_up()
            if not dist_optimizer.in_period:
                dist_optimizer.refresh()
        return more is True

    def publish_pass_end(self, loader: int, steps: int, samples: int) -> None:
        """Publishes that this worker has finished an epoch or evaluation over ``loader``. ``steps``: how many steps it
        has taken, 0 for an evaluation. ``samples``: how many samples it has trained on."""
        run_state, progress = self._run_state, self._progress
        if steps:
            self.trained_on.add(loader)
        for one in self.buffers:
            one.publish_buffers(progress.passes + 1, samples)
        for dist_optimizer in self._dist_optimizers:
            dist_optimizer.end_pass()
        passes = run_state.passes(loader)
        look = run_state.epoch_stats(loader, passes[self._rank] + 1, self._rank)
        look[0], look[1], look[2] = *progress.look, steps
        if not progress.in_rounds:
            progress.look = (0.0, 0.0)
        with self._lock:
            passes[self._rank] += 1
            if loader in self._leases:
                self._settling.drain(loader)
            elif (dealt := run_state.shares.dealt(loader, passes[self._rank] - 1)) is not None:
                # Decide now whether a dead worker's batches are redistributed. Otherwise this worker's next step would
                # run without the workers that are blocked on this decision.
                self._settling.end_sharding(loader, passes[self._rank], dealt.newest)
        self._context.notify()

    def barrier_id(self, loader: int) -> int:
        """Returns the code by which this worker publishes that it waits at the end of an epoch over ``loader``."""
        return loader + 1 + (EMPTY if loader in self.empty and not self.is_trained(loader) else 0)

    def is_trained(self, loader: int) -> bool:
        """True if a worker is known to train on this loader."""
        return loader in self.trained_on or self._run_state.trained[loader] != 0

    def at_end(self, loader: int) -> None:
        """Blocks until all workers have finished this epoch. Then ends training if a stop rule says so."""
        run_state, progress, ending = self._run_state, self._progress, self._ending
        number = run_state.passes(loader)[self._rank]
        begun = time.monotonic()
        self._saving.at_step_boundary()
        self._step_aside()
        with self._lock:
            run_state.roll.enter_barrier(self._rank, self.barrier_id(loader))
        self._context.notify()  # wakes workers without batches, which may now divide a dead worker's batches
        while run_state.parked[self._rank]:
            run_state.wait(partial(may_continue, self._rank, run_state))
            with self._lock:
                if not is_out(self._rank, run_state):
                    if not progress.in_rounds:
                        ending.decide(loader, number)
                    run_state.roll.unpark(self._rank)
        # Skip workers that have not finished this epoch: their published losses are of an earlier epoch.
        looked = [w for w in range(run_state.width) if run_state.passes(loader)[w] >= number]
        looks = [run_state.epoch_stats(loader, number, worker) for worker in looked]
        trained = any(look[2] for look in looks)
        for dist_optimizer in self._dist_optimizers:
            if not trained:
                dist_optimizer.synchronizer.catch_up()
            # Copying the shared parameters would undo local-SGD steps not yet averaged.
            if not dist_optimizer.in_period:
                dist_optimizer.refresh(looked)
        progress.catch_up()
        progress.waited_since(begun)
        others = ending.others
        if not ending.over:
            ending.stop_if_interrupted(others)
        if trained:  # a training epoch counts, even if training has ended in the middle of it
            self.trained_on.add(loader)
            progress.passes += 1
            progress.lead.reset_lead()
            self._last = looked
        if trained or ending.over:  # average after training, too: forward passes still change the buffers
            self.average_buffers(self._last)
        if ending.over:
            return
        if not progress.in_rounds:
            ending.follow()
            return
        if trained:
            ending.after_pass(
                progress.epoch_of(loader, number), sum(look[0] for look in looks), sum(look[1] for look in looks)
            )
        ending.follow_parked(others)

    def average_buffers(self, workers: Sequence[int]) -> None:
        """Sets this worker's buffers, such as batch norm's statistics, to their mean over ``workers``."""
        for one in self.buffers:
            one.average(self._progress.passes, workers)
