"""Cleans up after a worker that has died or left. One live worker does so for all, under the run's lock.

The dead worker's last step is completed, and its last gradient is used. Other workers take over its remaining batches:
at once with ``--assign lease``, otherwise only if the worker is not replaced. The reasons: docs/design/faults.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paceline.core.epochs.data_position import done_in, loader_of, make_epoch_id, number_of
from paceline.core.epochs.leases import Leases
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.process.context import Context
from paceline.protocol.sharding import ALL, is_at_tail, sharding_over
from paceline.protocol.sync_steps import AWAY, LEFT, Waiting, is_drained, place_of


class Reconciler:
    """Cleans up after workers that have died or left. Call every method while holding the run's lock."""

    def __init__(
        self,
        context: Context,
        dist_optimizers: Sequence[DistOptimizer],
        stores: Sequence[DistOptimizer],
        leases: Mapping[int, Leases],
    ) -> None:
        self._run_state, self._dist_optimizers, self._stores, self._leases = (
            context.run_state,
            dist_optimizers,
            stores,
            leases,
        )
        self._in_rounds = context.job.pace.meets_in_rounds

    def exclude_dead(self) -> list[int]:
        """Excludes dead workers from further steps. Returns the dead workers that ``reconcile`` has not handled yet."""
        run_state = self._run_state
        dead = [w for w in range(run_state.width) if run_state.settled[w] < run_state.deaths[w]]
        for worker in dead:
            for dist_optimizer in (*self._dist_optimizers, *self._stores):
                dist_optimizer.synchronizer.bury(worker, run_state.deaths[worker])
        return dead

    def reconcile(self) -> bool:
        """Cleans up after dead workers whose last step is complete. Returns True if anything has changed."""
        run_state = self._run_state
        dead = self.exclude_dead()
        for dist_optimizer in (*self._dist_optimizers, *self._stores) if dead or run_state.owes else ():
            dist_optimizer.synchronizer.finish_abandoned()
        # Skip dead workers whose last optimizer step is not complete. Other workers may take over their batches only
        # after this step.
        owed = [
            worker
            for worker in dead
            if any(dist_optimizer.synchronizer.is_in_round(worker) for dist_optimizer in self._dist_optimizers)
        ]
        dead = [worker for worker in dead if worker not in owed]
        for worker in dead:
            run_state.notify(worker)  # wakes processes that wait for the dead worker
            for dist_optimizer in self._dist_optimizers if self._in_rounds else ():
                self.commit_position(worker, dist_optimizer.memory.data_position(worker))
            for leases in self._leases.values():
                leases.give_back(worker, begun=True)
            run_state.roll.unpark(worker)
            run_state.answers[worker] = run_state.asks[worker] + (run_state.asks[worker] & 1)
            run_state.settled[worker] = run_state.deaths[worker]
            if run_state.gone[worker] != LEFT:
                run_state.roll.set_worker_state(worker, AWAY)
        lost = self._stop_waiting(
            [w for w in range(run_state.width) if run_state.given_up[w] and run_state.gone[w] == AWAY]
        )
        run_state.owes = bool(owed) or any(
            run_state.given_up[w] and run_state.gone[w] == AWAY for w in range(run_state.width)
        )
        for loader in self._leases if dead else ():
            self.drain(loader)
        return bool(dead or lost)

    def _stop_waiting(self, given_up: Sequence[int]) -> bool:
        """Stops waiting for replacements of these dead workers, so that other workers take over their batches. Does
        nothing and returns False while a synchronous step is in progress.
        """
        run_state = self._run_state
        for worker in given_up:
            # Makes steps wait for this worker, so none ends during the check below.
            run_state.roll.hold_steps_for(worker)
        lost = (
            all(dist_optimizer.synchronizer.is_between_rounds() is True for dist_optimizer in self._dist_optimizers)
            if given_up
            else False
        )
        for worker in given_up if lost else ():
            self._lose(worker)
            run_state.roll.set_worker_state(worker, LEFT)
        if lost:
            self._decide()
        return lost

    def commit_position(self, worker: int, place: tuple[int, int]) -> None:
        """Counts the batches that ``worker`` has read as trained on. ``place``: (epoch ID, number of batches read)."""
        key, position = place
        if not key:
            return
        loader, places, leases = loader_of(key), self._run_state.places, self._leases.get(loader_of(key))
        if self._run_state.passes(loader)[worker] > number_of(key):
            # The worker has finished this epoch since it sent the gradient. Do not overwrite a newer position.
            known = places[2 * worker]
            if leases is not None or (known and (loader_of(known) != loader or number_of(known) > number_of(key))):
                return
        if not self._run_state.trained[loader]:
            self._run_state.trained[loader] = 1  # a dead worker may not have published that it trains on this loader
        if leases is not None:
            leases.lease_table.commit(worker, position)
            return
        if places[2 * worker] != key:
            places[2 * worker], places[2 * worker + 1] = key, 0
        places[2 * worker + 1] = max(places[2 * worker + 1], position)

    def settle_places(self) -> None:
        """Counts batches as trained on if a finished synchronous step has used their gradients."""
        for dist_optimizer in self._dist_optimizers if self._in_rounds else ():
            for worker in range(self._run_state.width):
                self.commit_position(worker, dist_optimizer.memory.data_position(worker, dist_optimizer.step))

    def leave(self, worker: int, *, begun: bool = False) -> None:
        """Removes this process, which is ``worker``, from the run, and lets other workers take its unread batches.
        ``begun``: True to include batches that were read but not trained on."""
        for leases in self._leases.values() if begun else ():
            leases.give_back(worker, begun=True)
        self.reconcile()
        for leases in self._leases.values():
            leases.give_back(worker, begun=False)
        self._run_state.roll.set_worker_state(worker, LEFT)
        self._decide()

    def _decide(self) -> None:
        """Lets waiting workers take the batches of workers that have left, or ends the epoch if no batch is left."""
        run_state = self._run_state
        for loader in self._leases:
            self.drain(loader)
        for loader, number in run_state.shares.passes():
            self.end_sharding(loader, number + 1, run_state.shardings[place_of(loader, number)])

    def drain(self, loader: int) -> None:
        """Publishes that the epoch over ``loader`` is over, if no worker has batches left. Call it after any change
        that may end the epoch."""
        run_state = self._run_state
        before = run_state.drained[loader]
        while is_drained(loader, run_state.drained[loader] + 1, run_state):
            run_state.drained[loader] += 1
        if run_state.drained[loader] > before:
            run_state.notify(run_state.common)

    def end_leases(self, loader: int, worker: int) -> bool | Waiting:
        """For a worker without batches: returns True if it may take batches that others have returned, False if the
        epoch is over, and ``Waiting`` if neither is known yet.
        """
        run_state = self._run_state
        self.drain(loader)
        if run_state.returned[loader] or run_state.drained[loader] > run_state.passes(loader)[worker]:
            return run_state.returned[loader] > 0
        return Waiting(run_state.common, "other workers may still return unused batches")

    # --- epochs that are divided into fixed shards ---

    def _lose(self, worker: int) -> None:
        """Records how many batches of its shard a dead worker has trained on. Called if the worker is not replaced."""
        run_state = self._run_state
        for loader, number in run_state.shares.passes():
            dealt = run_state.shares.dealt(loader, number)
            if dealt is not None and dealt.is_in(worker) and run_state.passes(loader)[worker] <= number:
                done = done_in(run_state.places, worker, make_epoch_id(loader, number, dealt.newest))
                run_state.shares.take_out(loader, number, worker, done)
                run_state.shares.lose(loader, number)

    def end_sharding(self, loader: int, number: int, sharding: int) -> bool | Waiting:
        """Decides what follows once the workers have read their shards. Returns True if a lost worker's batches are
        divided among the others, False if the epoch is over, and ``Waiting`` if it is too early to decide.
        """
        run_state = self._run_state
        if run_state.drained[loader] >= number:
            return False
        if run_state.shardings[place_of(loader, number - 1)] > sharding:
            return True
        over = sharding_over(loader, number, run_state)
        if isinstance(over, Waiting):
            return over
        dealt = run_state.shares.dealt(loader, number - 1)
        share = [w for w in dealt.shard_owners if dealt.is_in(w)] if over and dealt is not None else []
        stand = [w for w in share if is_at_tail(w, loader, number, run_state)]
        if stand:
            for worker in set(share) - set(stand):
                run_state.shares.take_out(loader, number - 1, worker, ALL)  # this worker has finished its shard
            run_state.shares.reshard(loader, number - 1)
        else:
            run_state.drained[loader] = number
        run_state.notify(run_state.common)
        return bool(stand)
