"""Records the passes that a wrapped loader reports, and the samples of its batches."""

from __future__ import annotations

from typing import Any

import torch

from paceline.core.data import loader_iterator
from paceline.core.data.prefetch_tracker import ReadAhead


class Passes(loader_iterator.LoaderCalls):
    """Records what a pass reports, and says whether training is over."""

    def __init__(self, *, training: bool = True, over_after: int | None = None) -> None:
        self.told: list[tuple[Any, ...]] = []
        self.ahead = ReadAhead()
        self._training, self._over_after = training, over_after

    def begin_loop(self, loader: int, length: int | None) -> bool:
        self.told.append(("begin", loader, length))
        return self._training

    def epoch(self, loader: int) -> int:
        return sum(one[0] in ("end", "leave") and one[1] == loader for one in self.told)

    def drawn(self, loader: int, samples: int) -> None:
        self.told.append(("drawn", samples))

    @property
    def over(self) -> bool:
        return self._over_after is not None and len(self.samples) >= self._over_after

    def skip(self, loader: int) -> int:
        return 0

    def end_loop(self, loader: int) -> None:
        self.told.append(("end", loader))

    def leave(self, loader: int) -> None:
        self.told.append(("leave", loader))

    @property
    def samples(self) -> list[int]:
        return [entry[1] for entry in self.told if entry[0] == "drawn"]


def numbers(batch: Any) -> list[int]:
    return [int(number) for number in (batch if isinstance(batch, torch.Tensor) else batch[0])]
