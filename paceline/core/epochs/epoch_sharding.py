"""Divides the batches of an epoch among workers, unless workers reserve batches one by one (``--assign lease``).

The first worker that begins the epoch decides which workers take part, so the division does not depend on speed.
Workers join and leave only between epochs. If a worker dies and is not replaced, the batches that it has not trained on
are divided again among the other workers (docs/design/data.md).
"""

from __future__ import annotations

from collections.abc import Container

from paceline.core.epochs.data_position import make_epoch_id
from paceline.core.process.context import Context
from paceline.protocol.sharding import ShardAssignment, ShardingHistory, may_settle
from paceline.protocol.sync_steps import LEFT


class EpochSharding:
    """Knows this worker's shard of each epoch. ``leased``: loaders without shards, as with ``--assign lease``."""

    def __init__(self, context: Context, leased: Container[int]) -> None:
        self._run_state, self._lock, self._rank = context.run_state, context.lock, context.rank
        self.is_shared = context.job.data == "shared"
        self._leased, self._is_in_steps = leased, context.job.batches_per_step is not None
        self._shardings: dict[int, ShardAssignment | None] = {}  # loader -> this worker's shard of the current epoch
        self._reading: dict[int, tuple[int, int]] = {}  # loader -> (epoch, number of times it was resharded)

    def current_sharding(self, loader: int) -> ShardAssignment | None:
        """Returns this worker's shard of the current epoch, or of an epoch that would begin now. Returns None unless
        all workers read the same data set (``--data shared``)."""
        return self._shardings[loader] if loader in self._shardings else self._undealt()

    def number(self, loader: int) -> int | None:
        """Returns how often the epoch had been resharded when this worker got its shard; None without shards."""
        return self._reading[loader][1] if loader in self._reading else None

    def settle(self, loader: int, number: int, *, trains: bool) -> bool:
        """Finds this worker's shard of epoch ``number``. Returns False if the worker has none. ``trains``: True for
        training, where workers agree on the shards; in an evaluation, each worker computes its shard alone."""
        self.forget_sharding(loader)
        dealt = self._agree(loader, number) if trains and self.must_finish(loader) else None
        if dealt is None:
            self._shardings[loader] = self._undealt()
            return True
        sharding = self._first_to_read(loader, number, dealt)
        self._reading[loader] = number, sharding
        part = self._shardings[loader] = dealt.part(self._rank, sharding)
        return part.rank >= 0

    def _agree(self, loader: int, number: int) -> ShardingHistory | None:
        shares = self._run_state.shares
        with self._lock:
            if shares.dealt(loader, number) is None and may_settle(loader, number, self._run_state):
                shares.settle(loader, number, self._shard_owners(leaving=False) or self._shard_owners(leaving=True))
            return shares.dealt(loader, number)

    def go_on(self, loader: int) -> bool:
        """Finds this worker's new shard after batches were divided again. Returns False if the epoch is over."""
        number, sharding = self._reading[loader]
        with self._lock:
            dealt = self._run_state.shares.dealt(loader, number)
        if dealt is None:
            return False
        self._reading[loader] = number, sharding + 1
        self._shardings[loader] = dealt.part(self._rank, sharding + 1)
        return True

    def take_any(self, loader: int) -> None:
        """Lets this worker read a dummy batch from any shard, as its own shard may be empty."""
        if self.is_shared:
            self._shardings[loader] = ShardAssignment(0, 1)

    def forget_sharding(self, loader: int) -> None:
        self._shardings.pop(loader, None)
        self._reading.pop(loader, None)

    def must_finish(self, loader: int) -> bool:
        """True if a worker must finish its shard of an epoch over this loader before it may leave the run."""
        return self.is_shared and loader not in self._leased and not self._is_in_steps

    def _first_to_read(self, loader: int, number: int, dealt: ShardingHistory) -> int:
        """Returns the index of the first sharding of this epoch that this worker reads.

        An epoch is resharded whenever a worker is lost. A restarted worker continues with the sharding that its dead
        predecessor had reached.
        """
        key = self._run_state.places[2 * self._rank]
        for sharding in range(dealt.newest, dealt.first, -1):
            if key == make_epoch_id(loader, number, sharding):
                return sharding
        return dealt.first if dealt.is_in(self._rank) else dealt.newest

    def _shard_owners(self, *, leaving: bool) -> tuple[int, ...]:
        """Returns the workers that share a new epoch. ``leaving``: include workers that were asked to leave the run.

        A worker whose script has ended still gets a shard, which nobody reads. Without this, the division would depend
        on which script ends first.
        """
        run_state = self._run_state
        return tuple(
            worker
            for worker in range(run_state.width)
            if (worker == self._rank and leaving)
            or (
                not (run_state.coming[worker] or run_state.given_up[worker])
                and (not run_state.leaving[worker] or (leaving and run_state.gone[worker] != LEFT))
            )
        )

    def _undealt(self) -> ShardAssignment | None:
        """Computes this worker's shard without asking the other workers, as for an evaluation."""
        return (
            ShardingHistory(0, 0, self._shard_owners(leaving=True), {}).part(self._rank, 0) if self.is_shared else None
        )
