"""Makes fixed-length learning rate schedulers keep their last rate after their last step, instead of raising an error.

With ``--assign lease``, a fast worker gets more batches than the script expects, and so takes more steps.
"""

from __future__ import annotations

from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from torch import nn, optim
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR
from torch.optim.swa_utils import AveragedModel

from paceline.core.worker.worker import Worker
from paceline.run.pickling import pickle_without_patches, without_patches

_wrapped: WeakSet[optim.Optimizer] = WeakSet()
_held: WeakSet[LRScheduler] = WeakSet()
_averaging: WeakKeyDictionary[nn.Module, ref[Worker]] = WeakKeyDictionary()  # wrapped model -> its worker
_usual_update = AveragedModel.update_parameters


def keep_last_rate(scheduler: LRScheduler, worker: Worker) -> None:
    """Patches ``scheduler.step()`` to do nothing after the schedule's last step, after the end of training, and after
    an ``optimizer.step()`` that only accumulated a gradient, without updating the parameters."""
    if scheduler in _held:
        return
    _held.add(scheduler)
    before = scheduler.step

    @wraps(before)
    def step(*args: Any, **kwargs: Any) -> None:
        if not worker.holds and not _is_at_end(scheduler):
            before(*args, **kwargs)

    def state_dict() -> dict[str, Any]:
        return without_patches(own_state())

    own_state = scheduler.state_dict
    scheduler.step = step  # type: ignore[method-assign]
    scheduler.state_dict = state_dict  # type: ignore[method-assign]  # torch's would save the patched ``step``
    pickle_without_patches(scheduler)


def hold_within_steps(worker: Worker) -> None:
    """Makes all LR schedulers, even unwrapped ones, and ``AveragedModel`` skip their update when ``optimizer.step()``
    only accumulated a gradient (``--batches-per-step``)."""
    for scheduler in worker.runtime.keeper.find_schedulers(worker.dist_optimizers):
        keep_last_rate(scheduler, worker)
    _averaging.update(dict.fromkeys(worker.loops.models, ref(worker)))
    AveragedModel.update_parameters = _update_parameters  # type: ignore[method-assign]


def _update_parameters(self: AveragedModel, model: nn.Module) -> None:
    worker = _averaging[model]() if model in _averaging else None
    if worker is None or worker.stepped:
        _usual_update(self, model)


def keep_last_rate_of_one_cycle(optimizer: optim.Optimizer) -> None:
    """Makes OneCycleLR schedulers of this optimizer keep their last learning rate after the schedule ends, even if the
    script has not passed them to ``run.wrap``."""
    _wrapped.add(optimizer)
    if OneCycleLR.step is not LRScheduler.step:
        return

    def step(self: OneCycleLR, *args: Any, **kwargs: Any) -> None:
        if self.optimizer not in _wrapped or not _is_at_end(self):
            LRScheduler.step(self, *args, **kwargs)

    OneCycleLR.step = step  # type: ignore[assignment, method-assign]


def _is_at_end(scheduler: LRScheduler) -> bool:
    total = getattr(scheduler, "total_steps", None)
    return total is not None and scheduler.last_epoch + 1 >= total
