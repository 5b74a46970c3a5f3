"""Warns if a script with local steps saves weights that are not averaged, or overwrites weights under DiLoCo."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from torch import nn

from paceline.config import Job
from paceline.core.advice.check_events import Check
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.patches import patch_list
from paceline.errors import format_warning


class LocalWeightsCheck(Check):
    """Watches the script of worker 0."""

    def __init__(
        self, job: Job, dist_optimizers: Sequence[DistOptimizerBase], notify_user: Callable[[str], None]
    ) -> None:
        self._job = job
        self._dist_optimizers = dist_optimizers
        self._notify_user = notify_user
        self._should_check_edits = job.pace.has_outer_step
        self._has_read_own_weights = False  # True if the last read since the last iteration lacked an average
        if job.worker_limit > 1:
            _checks.append(weakref.ref(self, _checks.remove))
            for name, method in _OBSERVING_METHODS.items():
                patch_list.SAVED_MODELS.replace(name, method)

    def before_step(self, index: int) -> None:
        """Looks for edits before a period's first step; later ones cannot be told from training."""
        dist_optimizer = self._dist_optimizers[index]
        if (
            self._should_check_edits
            and not (dist_optimizer.period.num_steps or dist_optimizer.has_pending_load)
            and dist_optimizer.replica.find_edited_params_mask()
        ):
            self._should_check_edits = False
            what = (
                "the script changes parameters outside optimizer.step(), and the next averaging round scales the change"
            )
            why = f"the outer step of --pace {self._job.pace} takes every change for the result of training"
            fix = f"set weights with model.load_state_dict(...), or use --pace local:{self._job.pace.local_steps}"
            self._notify_user(format_warning(what, why=why, fix=fix))

    def on_model_read(self, module: nn.Module) -> None:
        if any(parameter.requires_grad for parameter in module.parameters(recurse=False)):
            self._has_read_own_weights = any(each.period.has_unsent_changes for each in self._dist_optimizers)

    def after_step(self, index: int, *, has_gradient: bool) -> None:
        self._has_read_own_weights = False

    def after_trained_batch(self) -> None:
        """A read within the loop, as for a moving average, is not the result."""
        self._has_read_own_weights = False

    def after_script(self) -> None:
        if self._has_read_own_weights:
            self._has_read_own_weights = False
            barrier = "torch.distributed.barrier()" if self._job.is_ddp_script else "run.barrier()"
            what = "the model that the script saved or copied after its last step is worker 0's own, not the average"
            why = f"with --pace {self._job.pace}, the loop ended between two averaging rounds"
            self._notify_user(format_warning(what, why=why, fix=f"call {barrier} on every worker before you save"))


def _observing(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        for reference in _checks.copy():
            if (check := reference()) is not None:
                check.on_model_read(module)
        return method(module, *args, **kwargs)

    return call


_checks: list[weakref.ref[LocalWeightsCheck]] = []  # no WeakSet: one thread may add to it while another iterates
_OBSERVING_METHODS = {name: _observing(getattr(nn.Module, name)) for name in ("_save_to_state_dict", "__getstate__")}
