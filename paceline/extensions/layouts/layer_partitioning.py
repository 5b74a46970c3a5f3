"""Chooses which layers of a model to pipeline, and assigns them to the pipeline's processes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from itertools import accumulate

import torch
from msgspec.structs import replace
from torch import nn

from paceline.core.process.run_in_fork import CopyFailed, RunInCopy, aside
from paceline.errors import ConfigError, warning
from paceline.extensions.layouts.equivalence_check import LEFT, SeenBatch, differing
from paceline.extensions.layouts.layer_tracing import Chain
from paceline.system.machine_limits import available_bytes, process_room_bytes

_COPIES = 8  # the trial run needs 8 times the parameters' memory: float64 values and gradients, in two processes


def choose(
    model: nn.Module,
    propose: Callable[[Collection[type]], Chain],
    observe: Callable[[Chain | None, bool], SeenBatch],
    tell: Callable[[str], None],
    aside: RunInCopy = aside,
    before: Chain | None = None,
) -> Chain:
    """Returns the layers to spread over pipeline stages. Runs a trial batch in forked copies of this process, to check
    that the pipelined model computes the same as the original. Raises ConfigError, or CopyFailed if the model fails in
    a trial.

    ``propose``: returns candidate layers that contain no module of the given classes. ``observe``: runs the batch with
    the given layers pipelined, or unpipelined if None; its second argument is True for float64. ``aside``: runs a
    function and discards its changes to the model and the RNGs. ``before``: the layers chosen for an earlier batch,
    which are kept if they still pass the check.
    """
    staying = set[type]()

    def differs(chain: Chain) -> list[str]:
        try:
            return differing(alone, aside(partial(observe, chain, exact)), tolerance)
        except CopyFailed as error:
            return [str(error)]

    here = [parameter.nbytes for parameter in model.parameters() if parameter.device.type == "cpu"]
    # Each of the trial's two processes has its own ulimit.
    if _COPIES * sum(here) > min(available_bytes(), 2 * process_room_bytes()):
        if before is not None:
            return before
        what = "there is too little memory to check that the layers compute the same in several processes"
        tell(warning(what))
        return aside(partial(propose, staying))
    exact, tolerance = True, 1e-7
    try:
        alone = aside(partial(observe, None, exact))
    except CopyFailed:  # some layers may not support float64
        is_low = torch.is_autocast_enabled("cpu") or any(parameter.itemsize < 4 for parameter in model.parameters())
        exact, tolerance = False, 0.1 if is_low else 1e-3
        alone = aside(partial(observe, None, exact))
    staying |= _owners(model, [name.removeprefix(LEFT) for name in alone if name.startswith(LEFT)])
    chain = before if before is not None else aside(partial(propose, staying))
    while found := differs(chain):
        if chain.by_sample is not None:
            chain = replace(chain, by_sample=None)
        elif more := _owners(model, found) - staying:
            staying |= more
            chain = aside(partial(propose, staying))
        else:
            raise refusal(model, f"with --layout this would differ: {found[0]}")
    return chain


def refusal(model: nn.Module, why: str) -> ConfigError:
    return ConfigError(f"{type(model).__name__} cannot be spread by --layout", why=why, fix="run without --layout")


def _owners(model: nn.Module, found: Sequence[str]) -> set[type]:
    """Returns the class of the innermost submodule that holds each value. ``found``: the values' paths, such as "the
    model.encoder.cache"."""
    names = [name for name, _ in model.named_modules() if name]
    owners = [[name for name in names if f"{value}.".startswith(f"the model.{name}.")] for value in found]
    return {type(model.get_submodule(max(its, key=len))) for its in owners if its}


def cut(work: Sequence[int], stages: int, sizes: Sequence[int] = (), room: Sequence[float] = ()) -> list[int]:
    """Divides consecutive layers among ``stages`` processes or devices. Returns the bounds: stage k has the layers
    ``[bounds[k], bounds[k + 1])``, at least one.

    Minimizes the ``work`` of the busiest stage, since all stages wait for it. ``sizes``: bytes that each layer needs;
    ``room``: free bytes of each stage. If the layers do not fit, minimizes the largest memory overflow of a stage.
    """
    before, bytes_before = [0, *accumulate(work)], [0, *accumulate(sizes or [0] * len(work))]
    room = room or [0] * stages

    def one(first: int, stop: int, stage: int) -> tuple[float, int]:
        """Returns (bytes by which ``stage`` would overflow, its work) if it had the layers ``[first, stop)``."""
        return max(bytes_before[stop] - bytes_before[first] - room[stage], 0), before[stop] - before[first]

    @cache
    def best(first: int, stage: int) -> tuple[float, int, tuple[int, ...]]:
        """Finds the best split of the layers from index ``first`` on, over ``stage`` and the later stages. Returns the
        largest memory overflow in bytes, the work of the busiest stage, and each stage's end index (exclusive)."""
        if stage == stages - 1:
            return *one(first, len(work), stage), (len(work),)
        choices = []
        for stop in range(first + 1, len(work) - stages + stage + 2):
            (missing, most), (others_missing, others_most, stops) = one(first, stop, stage), best(stop, stage + 1)
            choices.append((max(missing, others_missing), max(most, others_most), (stop, *stops)))
        return min(choices)

    return [0, *best(0, 0)[2]]
