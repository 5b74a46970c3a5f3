"""Gives all workers the same random numbers between two epochs.

An undivided evaluation then has the same result on every worker, even if it shuffles its data or masks tokens at
random. So all workers stop early, and lower their learning rate, in the same epoch.
"""

from __future__ import annotations

from typing import Any

import torch

from paceline.core.checkpoint.script_state import get_random_states, load_random_states
from paceline.core.data.seeds import seed_stream
from paceline.core.restart import one_process_script

_STREAMS_PER_LOADER = 2**20


class EvaluationSeeder:
    """Create it while all workers still have the script's seed."""

    def __init__(self) -> None:
        self._script_seed = torch.initial_seed()
        self._shared_seed = 0
        self._own_states: dict[str, Any] | None = None  # set between two epochs

    def after_epoch(self, loader: int, epoch: int) -> None:
        if not one_process_script.has_own_results:
            self._own_states = get_random_states()
            seed_stream(self._script_seed, -(loader + 1) * _STREAMS_PER_LOADER - epoch)  # others count up from 0
            self._shared_seed = torch.initial_seed()

    def before_loop(self) -> None:
        """Continues this worker's own random numbers, unless the script has set another seed."""
        if self._own_states is not None and torch.initial_seed() == self._shared_seed:
            load_random_states(self._own_states)
        self._own_states = None
