"""Lets threads that stand for workers share the random numbers of their process.

The loader of a worker replaces these numbers for a moment, to draw what all workers draw. In a run each worker is a
process. Here no other thread may draw in that moment, or seed the numbers, or replace them, too.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch

from paceline.core.data import indexed_batches, seeds
from paceline.core.worker import step_claims

_TURN = threading.RLock()
_DRAWS: list[tuple[Any, str]] = [
    (torch, "manual_seed"),
    *((module, "seed_draws") for module in (indexed_batches, step_claims)),
    *((torch, name) for name in ("rand", "randn", "randint", "randperm")),
    *((torch.Tensor, name) for name in ("random_", "uniform_", "normal_")),  # of torch's loaders and layers
]


def take_turns() -> None:
    """Holds from now on, for the whole process. Call it once."""
    kept = seeds._kept

    @contextmanager
    def kept_alone(generators: Sequence[torch.Generator]) -> Iterator[None]:
        with _TURN, kept(generators):
            yield

    seeds._kept = kept_alone
    seeds.OwnSeeds.draw = _once(seeds.OwnSeeds.draw)  # each thread would take the seed of another for its script's
    for owner, name in _DRAWS:
        setattr(owner, name, _in_turn(getattr(owner, name)))
    os.register_at_fork(before=_TURN.acquire, after_in_parent=_TURN.release, after_in_child=_TURN.release)


def _once(look: Callable[[seeds.OwnSeeds], None]) -> Callable[[seeds.OwnSeeds], None]:
    def looked(own: seeds.OwnSeeds) -> None:
        with _TURN:
            if own._seed is None or threading.current_thread() is threading.main_thread():
                look(own)

    return looked


def _in_turn(draw: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(draw)
    def drawn(*args: Any, **options: Any) -> Any:
        with _TURN:
            return draw(*args, **options)

    return drawn
