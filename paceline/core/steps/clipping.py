"""Patches torch's gradient clipping to use the norm of the gradient averaged over all workers.

With the norm of its own batch, each worker would scale its gradient by a different factor, and N workers would not
match one process on the whole batch. A gradient is sent only once, for the norm; the step then needs only the clipping
factor.

``clip_grad_norm_`` is given parameters, so all workers compute the norm for the same optimizers, even if some gradients
are missing. ``get_total_norm`` is given gradients: if a worker has none, the other workers raise an error that names
``clip_grad_norm_``.
"""

from __future__ import annotations

import threading
import types
import warnings
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch.nn.utils import clip_grad

from paceline.core.params.flat_layout import is_remote, is_window
from paceline.errors import ConfigError

Tensors = torch.Tensor | Iterable[torch.Tensor]


class Measuring(Protocol):
    """The methods of a worker that clipping uses."""

    @property
    def dist_optimizers(self) -> Sequence[Any]: ...  # the wrapped optimizers; each has an attribute ``parameters``

    def norm(self, dist_optimizer: Any, chosen: bytes, order: float) -> float: ...

    def clipped(self, dist_optimizer: Any, factor: torch.Tensor) -> None: ...


class SentForNorm:
    """Base class for parameters on servers, whose gradients must be sent there before a gradient norm is computed."""

    def begin_norm(self) -> None:
        """Called before the computation of any gradient norm that includes this object's parameters."""


@dataclass(frozen=True)
class _Share:
    worker: Measuring
    dist_optimizer: Any
    parameters: set[int]  # ``id`` of each parameter that is clipped or measured


# Worker -> its thread. Tests run all workers in one process, and a thread must not read another thread's gradients:
# backward passes may free them at any time.
_workers: weakref.WeakKeyDictionary[Measuring, int] = weakref.WeakKeyDictionary()
_registering = threading.Lock()


def cell_of(wrapper: Any) -> types.CellType:
    """Returns the closure cell that holds the original of a function that torch has decorated with ``no_grad``.

    Patching the cell also affects scripts that have already imported the function. Torch 2.6 to 2.14 use this
    decorator.
    """
    cell: types.CellType = wrapper.__closure__[wrapper.__code__.co_freevars.index("func")]
    return cell


def _cell(name: str) -> types.CellType:
    return cell_of(getattr(clip_grad, name))


_usual_norm = _cell("_get_total_norm").cell_contents
_usual_scaling = _cell("_clip_grads_with_norm_").cell_contents


def register(worker: Measuring) -> None:
    with _registering:
        _workers[worker] = threading.get_ident()
    _cell("_get_total_norm").cell_contents = _get_total_norm
    _cell("_clip_grads_with_norm_").cell_contents = _clip_grads_with_norm_
    _cell("clip_grad_norm_").cell_contents = _clip_grad_norm_


def _clip_grad_norm_(
    parameters: Tensors,
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> torch.Tensor:
    clipped = _listed(parameters)
    if not clipped and isinstance(parameters, types.GeneratorType):  # torch gives the same warning
        warnings.warn("`parameters` is an empty generator, no gradient clipping will occur.", stacklevel=3)
    gradients = [parameter.grad for parameter in clipped if parameter.grad is not None]
    shares = _shares(set(map(id, clipped)))
    if shares:
        norm = _norm_of_all(shares, gradients, norm_type, must_be_finite=error_if_nonfinite)
    else:
        norm = _usual_norm(gradients, norm_type, error_if_nonfinite, foreach)
    _clip_grads_with_norm_(clipped, max_norm, norm, foreach)
    return norm


def _get_total_norm(
    tensors: Tensors, norm_type: float = 2.0, error_if_nonfinite: bool = False, foreach: bool | None = None
) -> torch.Tensor:
    given = _listed(tensors)
    asked = set(map(id, given))
    wrapped = [p for _, dist_optimizer in _shared() for p in dist_optimizer.parameters]
    shares = _shares({id(p) for p in wrapped if p.grad is not None and id(p.grad) in asked})
    if not shares:  # not the gradients of a wrapped optimizer
        local: torch.Tensor = _usual_norm(given, norm_type, error_if_nonfinite, foreach)
        return local
    return _norm_of_all(shares, given, norm_type, must_be_finite=error_if_nonfinite)


def _clip_grads_with_norm_(
    parameters: Tensors, max_norm: float, total_norm: torch.Tensor, foreach: bool | None = None
) -> None:
    clipped = _listed(parameters)
    _usual_scaling([p for p in clipped if not is_remote(p)], max_norm, total_norm, foreach)
    factor = torch.clamp(float(max_norm) / (total_norm + 1e-6), max=1.0)  # the same formula as in torch
    for share in _shares(set(map(id, clipped))):
        share.worker.clipped(share.dist_optimizer, factor)


def _listed(tensors: Tensors) -> list[torch.Tensor]:
    return [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)


def _shared() -> list[tuple[Measuring, Any]]:
    """Returns each wrapped optimizer with its worker. If this thread has workers, leaves out those of other threads."""
    with _registering:
        workers = dict(_workers)
    own = [one for one, thread in workers.items() if thread == threading.get_ident()]
    return [(one, dist_optimizer) for one in own or workers for dist_optimizer in one.dist_optimizers]


def _shares(parameters: set[int]) -> list[_Share]:
    """Divides the given parameter ids among the wrapped optimizers that own them, in the order of wrapping.

    A parameter that is in several optimizers goes to the one with most of the given parameters, since that one is about
    to step. In a tie, it goes to the one wrapped last.
    """
    left, found = set(parameters), {}
    known = [(worker, dist_optimizer, set(map(id, dist_optimizer.parameters))) for worker, dist_optimizer in _shared()]
    while left:
        place, most = max(enumerate(known), key=lambda one: (len(one[1][2] & left), one[0]), default=(0, None))
        if most is None or not most[2] & left:
            break
        found[place] = _Share(most[0], most[1], most[2] & left)
        left -= most[2]
    return [found[place] for place in sorted(found)]


def _norm_of_all(
    shares: Sequence[_Share], gradients: Sequence[torch.Tensor], order: float, *, must_be_finite: bool
) -> torch.Tensor:
    """Returns the norm of the gradient averaged over all workers. ``gradients``: those of this worker.

    Raises ConfigError if a gradient belongs to no wrapped optimizer, RuntimeError if the norm must be finite and is
    not.
    """
    listed = [[p if id(p) in share.parameters else None for p in share.dist_optimizer.parameters] for share in shares]
    # Always include embedding tables kept on servers, even without a gradient here: their servers must get the same
    # norm request from all workers.
    chosen = [bytes(p is not None and (p.grad is not None or is_window(p)) for p in its) for its in listed]
    found, given = (
        sum(p is not None and p.grad is not None for its in listed for p in its),
        len(set(map(id, gradients))),
    )
    if found != given:
        raise ConfigError(
            f"clip_grad_norm_ got {given} gradients, but {given - found} of them belong to no wrapped optimizer",
            why="only gradients of wrapped optimizers are averaged over the workers, and the norm is of the average",
            fix="wrap the optimizer of these parameters; or, before loss.backward(): parameter.requires_grad_(False)",
        )
    for share in shares:
        if isinstance(share.dist_optimizer, SentForNorm):
            share.dist_optimizer.begin_norm()
    parts = [
        share.worker.norm(share.dist_optimizer, mask, float(order)) for share, mask in zip(shares, chosen, strict=True)
    ]
    total: torch.Tensor = torch.linalg.vector_norm(torch.tensor(parts, dtype=torch.float64), float(order))
    if must_be_finite and not torch.isfinite(total):
        raise RuntimeError(
            f"The total norm of order {order} for gradients from `parameters` is non-finite, so it cannot be clipped. "
            "To disable this error and scale the gradients by the non-finite norm anyway, set "
            "`error_if_nonfinite=False`"
        )
    like = gradients[0] if gradients else shares[0].dist_optimizer.parameters[0]
    # ``torch.full`` avoids the GPU synchronization that copying ``total`` to the device would cause.
    return torch.full((), float(total), dtype=like.dtype, device=like.device)
