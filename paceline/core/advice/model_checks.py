"""Warns of scripts that train differently with several workers than in one process."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from paceline.errors import warning

T = TypeVar("T")
_BATCHES_WITH_STATE = 3  # number of initial batches that are checked for an RNN state carried between batches


class OrderCheck:
    """Warns if the script draws random numbers before it first iterates over a wrapped ``range``.

    The script may be shuffling its data, in a different order on each worker. Create this object where the workers' RNG
    states begin to differ. Calling it runs the check and returns its argument unchanged.
    """

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell: Callable[[str], None] | None = tell
        self._before = _random_states()

    def __call__(self, item: T) -> T:
        if self._tell is not None and _random_states() != self._before:
            self._tell(
                warning(
                    "the script draws random numbers between run.wrap and its loop over a range",
                    why="they differ between workers: an order drawn from them uses some samples twice, others never",
                    fix="for rows in run.wrap(DataLoader(range(len(x)), batch_size=32, shuffle=True))",
                )
            )
        self._tell = None
        return item


def _random_states() -> list[object]:
    return [random.getstate(), str(np.random.get_state()), torch.get_rng_state().tolist()]


def check_states(model: nn.Module, batches: Callable[[], int], tell: Callable[[str], None]) -> None:
    """Warns if an RNN starts a batch from an earlier batch's hidden state (truncated backpropagation through time).

    That goes wrong because other workers get the batches in between. ``batches`` returns the number of batches that the
    script has read.
    """
    layers = {layer for layer in model.modules() if isinstance(layer, nn.RNNBase)}
    # Layer -> (number of its last batch, the hidden-state tensors that it returned, by address).
    returned: dict[nn.Module, tuple[int, dict[int, Tensor]]] = {}

    def called(layer: nn.Module, inputs: tuple[Any, ...], outputs: Any) -> None:
        if layer not in layers or not layer.training:
            return
        batch, given = batches(), _by_address(inputs[1]) if len(inputs) > 1 else {}
        before, states = returned.get(layer, (batch, {}))
        returned[layer] = batch, _by_address(outputs[1])
        if before < batch and given.keys() & states.keys():
            tell(
                warning(
                    f"the {type(layer).__name__} starts from its state after this worker's last batch, but other "
                    "workers have the batches in between",
                    why="the workers take batches in turn",
                    fix="paceline run --assign block, which gives each worker consecutive batches",
                )
            )
            handle.remove()
        elif batch >= _BATCHES_WITH_STATE:
            handle.remove()

    if layers:
        # A global hook, since a hook on the layer itself would be copied and saved with the model.
        handle = register_module_forward_hook(called)


def _by_address(state: Any) -> dict[int, Tensor]:
    """Maps memory address -> tensor for the tensors of a hidden state. ``detach()`` keeps the address."""
    tensors = state if isinstance(state, tuple) else (state,)
    return {one.untyped_storage().data_ptr(): one for one in tensors if isinstance(one, Tensor)}
