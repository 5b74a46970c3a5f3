"""Refuses optimizers that use ``torch.distributed`` in ``step()``, as Muon of the package muon-optimizer 0.1 does.

One process runs the step of a custom optimizer for all workers, so no other rank would join its collectives.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import torch.distributed as dist

from paceline.errors import ConfigError, UnsupportedStepError

# The name of the custom optimizer class whose step this thread is running, or "".
stepping_class_name = ContextVar("stepping_class_name", default="")


def collectives_error(class_name: str) -> ConfigError:
    return UnsupportedStepError(
        f"{class_name} uses torch.distributed in its step(), which paceline does not support",
        why="a collective such as all_gather needs all ranks, but one process takes the step for all workers",
        fix="use the optimizer's class for a single device, such as SingleDeviceMuon or torch.optim.Muon; it gets the "
        "averaged gradients",
    )


@contextmanager
def mark_step(class_name: str) -> Iterator[None]:
    """Lets the process group of an unchanged script see that a collective comes from an optimizer's step."""
    token = stepping_class_name.set(class_name)
    try:
        yield
    finally:
        stepping_class_name.reset(token)


@contextmanager
def refuse_in_trial(class_name: str) -> Iterator[None]:
    """Raises ConfigError if the trial steps in this block use a process group of several ranks, or a missing one."""
    num_before = _count_collectives()
    try:
        with mark_step(class_name):
            yield
    except Exception as error:  # the user's class may raise anything
        modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)]
        if "torch.distributed.distributed_c10d" in modules or _count_collectives() != num_before:
            raise collectives_error(class_name) from None
        raise
    if _count_collectives() != num_before:
        raise collectives_error(class_name)


def _count_collectives() -> int:
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        with suppress(RuntimeError):  # in torch 2.13, only torch's own backends count their calls
            return int(dist.group.WORLD._get_sequence_number_for_group())  # type: ignore[union-attr]
    return 0
