"""Reading the numbers of a script leaves its variables as they are."""

from __future__ import annotations

import gc
from collections.abc import Callable
from weakref import ref

import pytest
import torch

from paceline.engine.steps.script_numbers import ScriptNumbers, variables


@pytest.mark.parametrize(
    "read", [ScriptNumbers(lambda _: False).find, ScriptNumbers(lambda _: False).numbers_by_name, variables]
)
def test_variables_of_a_function_are_freed_when_it_returns(read: Callable[[], object]) -> None:
    """A loader's iterator, for example: its end is the end of an epoch."""

    def train() -> ref[torch.Tensor]:
        gradient = torch.zeros(1)
        read()
        return ref(gradient)

    gc.disable()
    try:
        assert train()() is None
    finally:
        gc.enable()
