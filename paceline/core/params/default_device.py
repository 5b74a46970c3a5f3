"""Keeps a script's ``torch.set_default_device`` away from optimizers that update paceline's tensors on the CPU.

paceline's own code names the device of each tensor that it creates. The code of optimizer classes often does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def cpu_as_default_device() -> Iterator[None]:
    """Makes the CPU this thread's default device within the block, by turning off the torch function mode that sets
    another one. Unlike ``with torch.device("cpu")``, this slows no operation."""
    if torch._C._is_torch_function_mode_enabled():
        with torch._C.DisableTorchFunction():
            yield
    else:
        yield
