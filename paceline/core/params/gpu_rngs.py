"""Finds the default random generators of the GPUs: those of CUDA, or that of Apple's GPU ("mps")."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


def gpu_rngs() -> list[torch.Generator]:
    """Returns the generators by GPU number, without starting a driver. CUDA has none until the script uses it."""
    if torch.backends.mps.is_built():
        return [torch.mps._get_default_mps_generator()]
    return [*torch.cuda.default_generators] if torch.cuda.is_initialized() else []


@contextmanager
def preserve_torch_rngs() -> Iterator[None]:
    """Restores the generators of the CPU and the GPUs after the block."""
    states = [(generator, generator.get_state()) for generator in (torch.default_generator, *gpu_rngs())]
    try:
        yield
    finally:
        for generator, state in states:
            generator.set_state(state)
