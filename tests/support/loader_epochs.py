"""Records the epochs that a wrapped loader reports, and the samples of its batches."""

from __future__ import annotations

from typing import Any

import torch

from paceline.core.data import loader_iterator
from paceline.core.data.prefetch_tracker import PrefetchTracker
from paceline.protocol.loop_calls import LoopCalls
from paceline.protocol.script_loaders import ScriptLoaders


class IgnoredCalls(LoopCalls):
    """Every call returns None."""


class EpochRecorder(loader_iterator.LoaderHooks, loader_iterator.ShardQueries):
    """Records what an epoch reports, and says whether training is over."""

    def __init__(self, *, training: bool = True, over_after: int | None = None) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.loaders = ScriptLoaders()
        self.num_steps = 1
        self.loop_calls = IgnoredCalls()  # type: ignore[abstract]
        self.prefetch_tracker = PrefetchTracker()
        self._training, self._over_after = training, over_after

    @property
    def shards(self) -> loader_iterator.ShardQueries:
        return self

    def start_loop(self, loader: int, length: int | None) -> bool:
        self.calls.append(("begin", loader, length))
        return self._training

    def iter_second_loader_until_restored(self, loader: int, read_batches: Any) -> Any:
        return ()

    def current_epoch(self, loader: int) -> int:
        return sum(call[0] in ("end", "leave") and call[1] == loader for call in self.calls)

    def on_batch_started(self, loader: int, samples: int) -> None:
        self.calls.append(("drawn", samples))

    @property
    def finished(self) -> bool:
        return self._over_after is not None and len(self.samples) >= self._over_after

    def end_loop(self, loader: int) -> None:
        self.calls.append(("end", loader))

    def on_loop_break(self, loader: int) -> None:
        self.calls.append(("leave", loader))

    @property
    def samples(self) -> list[int]:
        return [entry[1] for entry in self.calls if entry[0] == "drawn"]


def numbers(batch: Any) -> list[int]:
    return [int(number) for number in (batch if isinstance(batch, torch.Tensor) else batch[0])]
