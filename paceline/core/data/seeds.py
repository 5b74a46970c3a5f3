"""Seeds the global RNGs of torch, numpy and Python."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from paceline.core.params.gpu_rngs import gpu_rngs

# Offset between derived seeds. It is large, so they do not collide if a script uses seeds 42, 43, ...
_SEED_STRIDE = 0x9E3779B97F4A7C15


def seed_all(seed: int) -> None:
    """Gives torch, numpy and Python the same random seed on all workers. The script may set another seed later."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)


def seed_stream(seed: int, stream: int) -> None:
    """Seeds torch, numpy and Python with random stream number ``stream`` of ``seed``. It is 20 times as fast as
    ``seed_all``, because it skips devices that are not in use."""
    # The RNGs use only the low 32 bits of a seed; the stride makes these bits differ between streams.
    stream_seed = (seed + (stream + 1) * _SEED_STRIDE) % 2**63
    torch.default_generator.manual_seed(stream_seed)
    random.seed(stream_seed)
    np.random.seed(stream_seed % 2**32)
    for generator in gpu_rngs():
        generator.manual_seed(stream_seed)
    if torch.xpu.is_initialized():
        torch.xpu.manual_seed_all(stream_seed)


class PerRankSeeder:
    """Gives each worker its own reproducible RNG seeds. Worker 0 keeps the script's seeds."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._last_seed: int | None = None  # the torch seed that this object set last

    def reseed(self) -> None:
        """Reseeds the global RNGs by rank, unless already done. Call it again after the script may have set a seed."""
        if self._rank and torch.initial_seed() != self._last_seed:
            self._last_seed = (torch.initial_seed() + self._rank * _SEED_STRIDE) % 2**63
            torch.manual_seed(self._last_seed)
            random.seed(random.getrandbits(63) + self._rank)
            np.random.seed((np.random.randint(2**31) + self._rank) % 2**32)


@contextmanager
def temporary_seed(seed: int, *generators: torch.Generator) -> Iterator[None]:
    """Seeds the CPU random generators with ``seed`` within the block, and restores their states afterwards.

    ``generators`` get ``seed`` plus their own seed. GPU generators do not change: dropout must differ between workers.
    """
    with _preserve_rng_states(generators):
        torch.default_generator.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)
        for generator in generators:
            generator.manual_seed((seed + generator.initial_seed()) % 2**63)
        yield


def iter_with_isolated_rng[T](
    make_iterator: Callable[[], Iterator[T]], seed: int, *generators: torch.Generator
) -> Iterator[T]:
    """Yields the items of ``make_iterator()`` under a separate RNG state, seeded with ``seed``. So all workers get the
    same items, whatever random numbers their scripts draw between two items.
    """
    with temporary_seed(seed, *generators):
        iterator = make_iterator()
        isolated_states = _get_rng_states(generators)
    while True:
        with _preserve_rng_states(generators):
            _set_rng_states(isolated_states, generators)
            try:
                item = next(iterator)
            except StopIteration:
                return
            isolated_states = _get_rng_states(generators)
        yield item


@contextmanager
def _preserve_rng_states(generators: Sequence[torch.Generator]) -> Iterator[None]:
    """Restores the states of all CPU random generators, and of ``generators``, after the block."""
    before = _get_rng_states(generators)
    try:
        yield
    finally:
        _set_rng_states(before, generators)


def _get_rng_states(generators: Sequence[torch.Generator]) -> tuple[Any, ...]:
    generator_states = [generator.get_state() for generator in generators]
    return random.getstate(), np.random.get_state(), torch.default_generator.get_state(), generator_states


def _set_rng_states(states: tuple[Any, ...], generators: Sequence[torch.Generator]) -> None:
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.default_generator.set_state(states[2])
    for generator, state in zip(generators, states[3], strict=True):
        generator.set_state(state)
