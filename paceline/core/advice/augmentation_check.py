"""Says so if a resumed run gets other random augmentations, since the DataLoader's processes start with new RNGs."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from paceline.core.advice.check_events import Check
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.loader_wrapper import is_data_loader
from paceline.core.steps.call_site import script_call_site
from paceline.core.variables.checksums import sampled_checksum

_NUM_SAMPLES = 16
_TIMEOUT_S = 30.0


class AugmentationCheck(Check):
    """Checks each loader before its first training epoch. ``show_notice(text, kind)`` shows a message."""

    def __init__(self, show_notice: Callable[[str, str], None]) -> None:
        self._show_notice = show_notice

    def after_wrap_loader(self, loader: int, sharder: BatchSharder, *, is_counted_by_script: bool) -> None:
        # A reference cycle would keep the loader's processes alive.
        sharder.before_epoch = partial(self._before_epoch, weakref.proxy(sharder))

    def _before_epoch(self, sharder: BatchSharder) -> None:
        loader = sharder.original_loader
        if not (is_data_loader(loader) and loader.num_workers):
            return
        sharder.before_epoch = None
        if (loader.persistent_workers or sharder.begins_within_epoch) and _has_random_samples(loader):
            until = "from now on" if loader.persistent_workers else "for the rest of this epoch"
            self._show_notice(
                f"the loader at {script_call_site()[1]} draws other random augmentations than an uninterrupted run "
                f"{until}: its DataLoader processes have restarted with new RNG states",
                "note",
            )


def _has_random_samples(loader: DataLoader[Any]) -> bool:
    """Reads some samples twice in a new loader process, which leaves the data set of this process untouched."""
    if isinstance(loader.dataset, IterableDataset):
        return False
    with suppress(Exception):  # of the script's data set, whose keys may not be indices
        indices = [*range(min(_NUM_SAMPLES, len(loader.dataset)))]  # type: ignore[arg-type]
        first, second = DataLoader(
            loader.dataset,
            batch_sampler=[indices, indices],
            num_workers=1,
            collate_fn=loader.collate_fn,
            timeout=_TIMEOUT_S,
            worker_init_fn=loader.worker_init_fn,
            multiprocessing_context=loader.multiprocessing_context,
            generator=torch.Generator(),
        )
        return sampled_checksum(first) != sampled_checksum(second)
    return False
