"""Makes torch's random pruning and ``update_bn`` give the same result on all workers.

Workers draw different random numbers, as for dropout, so each would prune other weights. ``update_bn`` computes batch
norm's statistics for an averaged model (SWA, EMA). From a wrapped loader, each worker would read only its own shard.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.nn.utils import prune
from torch.optim import swa_utils

from paceline.core.data.seeds import seeded
from paceline.core.steps.clipping import cell_of


class _Drawn(threading.local):
    count = 0  # number of random pruning masks drawn so far, the same on all workers


_drawn = _Drawn()
_cell = cell_of(swa_utils.update_bn)
_usual_update_bn = _cell.cell_contents


def give_same_results(seed: int) -> None:
    """Makes random pruning draw its masks from ``seed``, and ``update_bn`` read the whole loader instead of a worker's
    shard."""
    _drawn.count = 0
    for kind in (prune.RandomUnstructured, prune.RandomStructured):
        usual = getattr(kind.compute_mask, "usual", kind.compute_mask)
        kind.compute_mask = _seeded_mask(usual, seed)  # type: ignore[method-assign]

    def update_bn(loader: Any, model: nn.Module, device: Any = None) -> None:
        whole = getattr(getattr(loader, "_paceline", None), "whole", None)
        with seeded(seed):
            _usual_update_bn(loader if whole is None else whole, model, device)

    _cell.cell_contents = update_bn


def _seeded_mask(usual: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def compute_mask(self: Any, t: Any, default_mask: Any) -> Any:
        _drawn.count += 1
        with seeded((seed + 1_000_003 * _drawn.count) % 2**63):
            return usual(self, t, default_mask)

    compute_mask.usual = usual  # type: ignore[attr-defined]
    return compute_mask
