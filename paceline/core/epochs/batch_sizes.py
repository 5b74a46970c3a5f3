"""Measures how fast this worker trains, and divides the global batches by the speeds of all workers (``--balance``)."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from torch import nn

from paceline.core.data.load_balancing import Cuts, Meter, SizesOf, Windows
from paceline.core.data.load_balancing import Sizes as BatchSizes
from paceline.core.epochs.data_position import loader_of, make_epoch_id
from paceline.core.process.context import Context
from paceline.errors import warning
from paceline.protocol import messages

_TOGETHER = (
    "balance: the script now trains on two data loaders at once, so batches are equal again; the steps just before "
    "weighted samples unequally"
)


def have_batch_norm(models: Sequence[nn.Module]) -> bool:
    return any(isinstance(one, nn.modules.batchnorm._BatchNorm) for model in models for one in model.modules())


class Sizes:
    """Chooses each worker's batch size by its speed (implements ``data.part.BatchSizes``).

    ``trains(loader)``: True if the loader's current epoch is for training. ``may_differ(loader)``: True if workers may
    get batches of unequal size now. ``size_of(loader)``: the loader's batch size.
    """

    def __init__(
        self,
        context: Context,
        *,
        trains: Callable[[int], bool],
        may_differ: Callable[[int], bool],
        size_of: Callable[[int], int],
    ) -> None:
        self._run_state, self._lock, self._rank, self._channel = (
            context.run_state,
            context.lock,
            context.rank,
            context.channel,
        )
        self._windows = Windows(context.run_state.windows, context.run_state.workers)
        self._meter = Meter()
        self._trains, self._may_differ, self._size_of = trains, may_differ, size_of
        self._loaders: set[int] = set()  # loaders with batch sizes chosen by speed, or with a warning why not
        self._place = (0, 0)  # ID of the epoch, and number of batches read, at the last step
        self._computed_s = 0.0  # total computing time up to the last step, in seconds
        self._batches: int | None = None  # batches that the script reads per optimizer step; 0 if that varies

    def window_sizes(self, loader: int, epoch: int, sharding: int) -> SizesOf | None:
        dealt = self._run_state.shares.dealt(loader, epoch)
        self._loaders.add(loader)
        if dealt is None or not self._trains(loader):
            return None
        workers, key, size = (
            dealt.shard_owners_of(dealt.first + sharding),
            make_epoch_id(loader, epoch, sharding),
            self._size_of(loader),
        )

        def sizes_of(window: int) -> BatchSizes:
            windows, may_differ = self._windows, self._may_differ(loader)
            with self._lock:
                before = windows.changes
                sizes = windows.divide(key, window, workers, size, may_differ=may_differ)
                after = windows.changes
            if after > before and not may_differ:
                self._channel.send(messages.UserNotice(_TOGETHER))
            elif after > before == 0:
                self._tell_change(workers, sizes, size)
            return sizes

        return sizes_of

    def cuts(self, loader: int, epoch: int, sharding: int) -> Cuts:
        return self._windows.cuts(make_epoch_id(loader, epoch, sharding))

    def measure_step(self, place: tuple[int, int], computed_s: float, samples: int) -> None:
        """Measures this worker's speed after each step. ``place``: (ID of the epoch, number of batches read).
        ``computed_s``: total computing time so far. ``samples``: number of this worker's samples in the step.
        """
        (key, read), (key_before, read_before) = place, self._place
        took_s, self._place, self._computed_s = computed_s - self._computed_s, place, computed_s
        if key and loader_of(key) not in self._loaders:
            self._loaders.add(loader_of(key))
            self._tell(
                f"--balance leaves the batches of data loader {loader_of(key)} equal: it is not a DataLoader that cuts "
                "batches of batch_size from numbered samples"
            )
        batches = read - (read_before if key == key_before else 0)
        if batches <= 0 or not key_before:  # no earlier step to compare with, as after a restart within an epoch
            return
        self._batches = batches if self._batches is None else self._batches
        if self._batches and (read_before % self._batches if key == key_before else batches != self._batches):
            self._batches = 0  # only the last step of an epoch may have fewer batches
            with self._lock:
                self._windows.steps_vary(self._rank)
        if batches != self._batches or samples < batches:
            return
        cost = self._meter.add_step_time(took_s, samples // batches, time.monotonic())
        if cost is not None:
            with self._lock:
                self._windows.measured(self._rank, cost, batches)

    # --- messages to the user ---

    def warn_of_batch_norm(self) -> None:
        self._tell(
            warning(
                "the model has batch norm, and --balance gives workers batches of unequal size",
                why="each worker normalizes by its own batch, so the result then depends on the workers' speeds",
                fix="use GroupNorm or LayerNorm, or train without --balance",
            )
        )

    def _tell_change(self, workers: Sequence[int], sizes: BatchSizes, size: int) -> None:
        costs = self._windows.costs(workers) or []
        times_s = [cost.time_s(size) for cost in costs]
        slowest = max(range(len(times_s)), key=times_s.__getitem__)
        text = f"worker {workers[slowest]} is {times_s[slowest] / min(times_s):.1f} times slower than the fastest"
        batches = " + ".join(map(str, sizes))
        self._channel.send(messages.UserNotice(f"balance: {text}; batches of {batches} samples instead of {size} each"))

    def _tell(self, text: str) -> None:
        if self._rank == 0:
            self._channel.send(messages.UserNotice(text))
