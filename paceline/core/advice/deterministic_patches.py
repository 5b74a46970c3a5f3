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

from paceline.core.data.seeds import temporary_seed
from paceline.core.steps.clipping import wrapped_function_closure_cell


class _PruningCounter(threading.local):
    num_masks_drawn = 0  # number of random pruning masks drawn so far, the same on all workers


_pruning_counter = _PruningCounter()
_update_bn_cell = wrapped_function_closure_cell(swa_utils.update_bn)
_original_update_bn = _update_bn_cell.cell_contents


def patch_pruning_and_update_bn(seed: int) -> None:
    """Makes random pruning draw its masks from ``seed``, and ``update_bn`` read the whole loader instead of a worker's
    shard."""
    _pruning_counter.num_masks_drawn = 0
    for pruning_class in (prune.RandomUnstructured, prune.RandomStructured):
        original = getattr(pruning_class.compute_mask, "original", pruning_class.compute_mask)
        pruning_class.compute_mask = _with_seeded_rng(original, seed)  # type: ignore[method-assign]

    def update_bn(loader: Any, model: nn.Module, device: Any = None) -> None:
        full_loader = getattr(getattr(loader, "_paceline", None), "original_loader", None)
        with temporary_seed(seed):
            _original_update_bn(loader if full_loader is None else full_loader, model, device)

    _update_bn_cell.cell_contents = update_bn


def _with_seeded_rng(original: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def compute_mask(self: Any, t: Any, default_mask: Any) -> Any:
        _pruning_counter.num_masks_drawn += 1
        with temporary_seed((seed + 1_000_003 * _pruning_counter.num_masks_drawn) % 2**63):
            return original(self, t, default_mask)

    compute_mask.original = original  # type: ignore[attr-defined]
    return compute_mask
