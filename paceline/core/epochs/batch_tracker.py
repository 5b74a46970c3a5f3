"""Decides which batches a worker reads, and which of them count as trained on."""

from __future__ import annotations

import time
from typing import Any

from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.epochs.batch_sizes import Sizes
from paceline.core.epochs.data_position import make_epoch_id, steps_done
from paceline.core.epochs.epoch_barrier import EpochBarrier
from paceline.core.epochs.epoch_sharding import EpochSharding
from paceline.core.epochs.leases import Leases
from paceline.core.epochs.membership import Membership
from paceline.core.epochs.unsynced_epochs import UnsyncedEpochs
from paceline.core.epochs.worker_components import WorkerComponents
from paceline.core.memory.run_state import COLLECTIVES
from paceline.errors import ConfigError
from paceline.protocol import messages
from paceline.protocol.batch_claims import BatchClaim
from paceline.protocol.sharding import ShardAssignment
from paceline.protocol.sync_steps import APART


class BatchTracker:
    """Follows which batches of the wrapped loaders a worker has read and trained on. Loaders are numbered from 0."""

    def __init__(self, parts: WorkerComponents, parking: EpochBarrier, membership: Membership) -> None:
        context = parts.context
        self._context, self._run_state, self._rank = context, context.run_state, context.rank
        self._dist_optimizers, self._leases, self._periods = parts.dist_optimizers, parts.leases, parts.periods
        self._progress, self._catching_up, self._ending = parts.progress, parts.catching_up, parts.ending
        self._saving, self._parking, self._membership = parts.saving, parking, membership
        self._record, self._settling, self._gradients = parts.own_record, parts.settling, parts.batch_gradients
        self._marks = 0  # version counter of the gradients, as last reported; each backward pass changes it
        self._held: dict[int, int] = {}  # loader -> number of batches that the script prefetched but has not trained on
        self.sizes: list[int] = []  # batch size of each loader, 0 if unknown
        # ``dealt_anew``: loaders whose unfinished epoch is resharded, because the run resumed with another batch size.
        self.dealt_anew: dict[int, TrainedBatches] = {}
        self._shardings = EpochSharding(context, parts.leases)
        self._own = UnsyncedEpochs()
        self._latest = self._own.latest
        # True if this worker waited for the others, and copied newer parameters, when it last ran out of batches or
        # ended a loop.
        self.has_waited = False
        self.in_progress: set[int] = set()  # loaders that the script is iterating over
        self._together: set[int] = set()  # loaders that the script has read while it also trained on another one
        self._leasing: set[int] = set()  # loaders whose batches workers reserve one by one in the current epoch
        self._in_steps: int | None = None  # with ``--batches-per-step``: the loader whose batches make up the steps
        # ``_places``: loader -> (ID of its current epoch, how many of this worker's batches were read).
        self._places: dict[int, tuple[int, int]] = {}
        self._reading: int | None = None  # number of the loader whose batches the script trains on
        self._stepped_from: int | None = None  # the loader that the last step trained on
        self._verdicts: dict[int, bool] = {}  # loader -> True if a gradient computed from its batches was applied
        parts.stored_variables.places, parts.stored_variables.epoch_of = self._places, self.epoch
        self.balance: Sizes | None = None  # chooses batch sizes by speed; None without ``--balance``
        if context.job.balance and context.job.workers > 1:
            self.balance = Sizes(
                context,
                trains=lambda loader: self._shardings.number(loader) is not None,
                may_differ=self._may_differ,
                size_of=self.sizes.__getitem__,
            )

    @property
    def count(self) -> int:
        """Number of wrapped loaders."""
        return len(self.sizes)

    def add_loader(self, size: int) -> int:
        """Returns the number of a new loader with batch size ``size``. Raises ConfigError if there are too many."""
        if self.count == COLLECTIVES:
            raise ConfigError(f"run.wrap got {COLLECTIVES + 1} loaders; a run has at most {COLLECTIVES}")
        self.sizes.append(size)
        return self.count - 1

    def epoch(self, loader: int) -> int:
        if self._catching_up.is_replaying_epoch(loader):
            return self._catching_up.num_replayed_epochs(loader)
        own = self._own.number(loader)
        return self._number(loader) if own is None or not self._latest[loader].trains else own

    def _number(self, loader: int) -> int:
        """Returns how many epochs of this loader the worker has finished. Counts only epochs that end in a barrier."""
        return self._run_state.passes(loader)[self._rank]

    def leases(self, loader: int) -> Leases | None:
        """Returns this worker's reserved batches in a training epoch with ``--assign lease``, otherwise None."""
        return self._leases[loader] if loader in self._leasing else None

    def _open_leases(self, loader: int) -> bool:
        if loader not in self._leases or self._ending.over or self._own.number(loader) is not None:
            return False
        self._leases[loader].open(self._number(loader), self._run_state.gone)
        self._leasing.add(loader)
        return True

    def _open_steps(self, loader: int) -> int | None:
        """With ``--batches-per-step``, makes ``loader`` the source of the steps' batches, and returns how many steps
        the run has taken in this epoch. Returns None if this loop over the loader is not the training loop.
        """
        outer = self._in_steps
        is_within = outer in self.in_progress - {loader} and self._progress.own_steps > self._latest[outer].steps
        if (
            is_within
            or not (self._dist_optimizers and self._latest[loader].trains)
            or self._own.number(loader) is not None
        ):
            self._close_steps(loader)
            return None
        self._in_steps = loader
        with self._context.lock:
            self._settling.settle_places()
            return steps_done(self._run_state.places, make_epoch_id(loader, self._number(loader)))

    def _close_steps(self, loader: int) -> None:
        if self._gradients is not None and self._in_steps == loader:
            self._in_steps = None
            self._gradients.withdraw()

    def claim(self, count: int, reads_ahead: bool) -> BatchClaim:
        """With ``--batches-per-step``, begins a step of ``count`` batches, and claims this worker's first batch."""
        if self._gradients is None or self._in_steps is None or not 0 < count <= self._gradients.per_step:
            raise ConfigError(f"worker {self._rank} asked for one of {count} batches, which no step has now")
        place = self._places[self._in_steps]
        self._gradients.open(place[0], count, reads_ahead=reads_ahead)
        self._membership.enter_step(self._gradients, place)
        return self._gradients.claim()

    def _skip(self, loader: int) -> int:
        """Returns how many batches to skip, since the process that this worker replaces has trained on them."""
        key, count = self._places[loader]
        before = self.dealt_anew.get(loader)
        if before is None or key != make_epoch_id(loader, before.epoch) or self._rank >= len(before.done):
            return count
        return max(count - before.done[self._rank], 0)

    def deal(self, loader: int) -> ShardAssignment | None:
        return self._shardings.current_sharding(loader)

    def _may_differ(self, loader: int) -> bool:
        """True if workers may get batches of unequal size, which requires that the script trains on this loader alone.
        While another loader might also be used for training, returns False until the epoch's first step.
        """
        begun = self._latest[loader]
        others = [index for index in range(self.count) if index != loader]
        if any(index in self._latest and self._own.is_beside(index, begun) for index in others):
            self._together.add(loader)
        if self.in_progress != {loader} or loader in self._together:
            return False
        trained, evaluated = self._run_state.trained, self._run_state.evaluated
        has_stepped = self._progress.own_steps > begun.steps
        return has_stepped or all(evaluated[index] and not trained[index] for index in others)

    def fetching(self) -> None:
        self._catching_up.restore_once()
        self._membership.answer()

    def report_data_fingerprint(self, loader: int, mark: int) -> None:
        is_current = self._own.number(loader) is None and not self._catching_up.is_replaying_epoch(loader)
        if mark and self._shardings.is_shared and is_current:
            self._context.channel.send(
                messages.DataFingerprint(loader, mark, is_batch=True, epoch=self._number(loader))
            )

    def fetched(self, loader: int) -> None:
        key, count = self._places[loader]
        self._places[loader] = (key, count + 1)
        if not self._is_beside(loader):
            self._reading = loader
        self._latest[loader].has_batch = True

    def _is_beside(self, loader: int) -> bool:
        """True if the script restarts this loader while it iterates over a longer loader."""
        shorter = self._own.find_beside(loader, self.in_progress)
        if shorter is not None:
            # Treat the short loader like an evaluation: no worker waits at its end, and no new worker replays it.
            self._run_state.trained[shorter], self._run_state.evaluated[shorter] = 0, APART
            self._context.notify()
        return loader in self._own.beside

    def on_batch(self, loader: int, samples: int) -> None:
        if self._latest[loader].trains:
            self._record.write_record(self._places[loader])
        self._catching_up.begin_batch()
        self._progress.begin_batch(loader, samples)
        self._latest[loader].last = self._progress.batches

    def read_ahead(self, loader: int, samples: int, ahead: int) -> None:
        self._progress.weights.read_ahead(loader, samples, ahead)

    def on_prefetch(self, loader: int, batches: int) -> None:
        self._held[loader] = batches

    def needs_dummy_batch(self, loader: int) -> bool:
        latest = self._latest[loader]
        may_be_empty = loader == self._catching_up.joined_in or latest.may_be_empty
        needs = self._catching_up.needs_dummy_batch(is_first=not latest.has_batch, may_be_empty=may_be_empty)
        if needs:
            self._shardings.take_any(loader)
        return needs

    def tell_returned(self, loader: int, count: int) -> None:
        """Publishes the number of unused batches that workers have given back. Call it under the run's lock."""
        run_state = self._run_state
        if run_state.returned[loader] != count:
            run_state.returned[loader] = count
            run_state.notify(run_state.common)

    def wait_for_more_batches(self, loader: int) -> bool:
        self.has_waited = False
        latest, sharding = self._latest[loader], self._shardings.number(loader)
        if latest.trains and not self._catching_up.is_to_restore:
            self._record.write_record()
        is_trained = self._progress.own_steps > latest.steps or self._parking.is_trained(loader)
        if self._is_beside(loader) or self._ending.over:
            return False
        if (not is_trained and latest.has_batch) or (sharding is None and loader not in self._leasing):
            return False
        if is_trained:
            self._periods.close_period()
            self._progress.close_row()
        self._saving.at_step_boundary()  # other workers may step while this worker waits, so save a due checkpoint now
        self.has_waited = True
        begun = time.monotonic()
        if sharding is None:
            more = self._parking.wait_at_end_of_shard(loader, is_trained=is_trained)
        else:
            more = self._parking.at_tail_of(loader, sharding, is_trained=is_trained) and self._begin_next_sharding(
                loader
            )
        self._progress.waited_since(begun)
        return more

    def _begin_next_sharding(self, loader: int) -> bool:
        """Begins this worker's new shard after a dead worker's batches were divided among the others. Returns False if
        training or the epoch is over.
        """
        if self._ending.others or not self._shardings.go_on(loader):
            return False
        self._places[loader] = (make_epoch_id(loader, self._number(loader), self._shardings.number(loader) or 0), 0)
        return True

    # --- which batches count as trained on ---

    @property
    def may_drop(self) -> bool:
        return self._context.job.pace.quorum > 0

    def on_step_result(self, *, counted: bool) -> None:
        """Records whether the last gradient that this worker has sent was applied to the parameters (``counted``)."""
        loader, own_steps = self._stepped_from, self._progress.own_steps
        if loader is not None:
            if counted and not self._run_state.trained[loader]:
                self._run_state.trained[loader] = 1
            self._verdicts[loader] = counted or self._verdicts.get(loader, False)
        if counted and self._progress.in_rounds:
            for leased, leases in self._leases.items():
                if leased in self._latest and own_steps > self._latest[leased].steps:
                    leases.commit()

    def tell_trained(self) -> None:
        """Publishes that the loader is used for training. Needed after a local-SGD step, which sends no gradient."""
        loader, run_state = self._stepped_from, self._run_state
        if loader is not None and not run_state.trained[loader]:
            # Take the lock: other workers read these two flags under it, to decide whether they wait for this worker.
            with self._context.lock:
                if not run_state.evaluated[loader]:
                    run_state.trained[loader] = 1

    def verdict(self, loader: int) -> bool | None:
        return self._verdicts.pop(loader, None)

    def position(self) -> tuple[int, int]:
        """Returns this worker's position in its data: (ID of the epoch, number of batches read). The position is sent
        with the gradient, so the batches count as trained on only if the gradient is applied."""
        self._stepped_from = self._reading
        if self._reading is None:
            return (0, 0)
        key, fetched = self._places[self._reading]
        leases = self._leases.get(self._reading)
        fetched = max(fetched - self._held.get(self._reading, 0), 0)  # leaves out batches read ahead of training
        return (key, fetched) if leases is None else (key, leases.place)

    # --- checkpoints ---

    def state_dict(self) -> dict[str, Any]:
        """Returns this worker's progress for a checkpoint: its losses since the stop rules last checked the loss, and
        its number of samples in each loader's current epoch.
        """
        inside = {
            str(loader): self._progress.samples - before
            for loader, before in self._progress.samples_before.items()
            if loader in self._places
        }
        own = {"look": list(self._progress.look), "pass_samples": inside}
        return own | {"is_behind": self._membership.is_new_to_steps}
