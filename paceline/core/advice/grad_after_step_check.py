"""Warns if the script reads ``p.grad`` after ``optimizer.step()``: it holds one worker's gradient, not the average.

Pruning scripts do that, for example. Worker 0 intercepts reads of ``p.grad`` from Python, from its first step until the
warning.
"""

from __future__ import annotations

import linecache
import re
import sys
import threading
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from torch import Tensor, nn

from paceline.core.advice.check_events import Check
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.patches import patch_list
from paceline.errors import format_warning

_GRAD_READ_WARNING = format_warning(
    "the script reads gradients after optimizer.step(), where each worker has only its own",
    why="step() averages them over the workers, but does not change p.grad",
    fix="gradient = run.mean(p.grad), on all workers",
)
_NONE_CHECK_PATTERN = re.compile(r"\.grad\s+is\s+(not\s+)?None")
_original_grad_property: Any = Tensor.grad
_active_check: GradAfterStepCheck | None = None


class GradAfterStepCheck(Check):
    def __init__(self, dist_optimizers: Sequence[DistOptimizerBase], warn: Callable[[str], None]) -> None:
        self._dist_optimizers = dist_optimizers
        self._warn = warn
        self._has_warned = False
        self._thread_id = 0
        # Id(parameter) -> (gradient that the script has read after a step, its ``_version`` then).
        self._gradients_read_by_script: dict[int, tuple[Tensor, int]] = {}
        # The parameter lists of the optimizers that have stepped since the last check.
        self._stepped_parameters: list[Sequence[nn.Parameter]] = []
        # True while reads of ``.grad`` are recorded: from a step until the next batch or zero_grad.
        self.is_recording_grad_reads = False

    def after_step(self, index: int, *, has_gradient: bool) -> None:
        """Starts to record reads of the optimizer's gradients."""
        global _active_check
        if has_gradient and not self._has_warned:
            parameters = self._dist_optimizers[index].parameters
            # Forget reads that came before the step: they are harmless.
            for parameter in parameters if self._gradients_read_by_script else ():
                self._gradients_read_by_script.pop(id(parameter), None)
            self._stepped_parameters.append(parameters)
            if _active_check is not self:
                _active_check = self
                self._thread_id = threading.get_ident()
                patch_list.GRADIENT_READS_AFTER_STEP.replace(
                    "grad", property(_get_grad, _set_grad, _original_grad_property.__delete__)
                )
            self.is_recording_grad_reads = True

    def is_called_from_script(self) -> bool:
        """True if the current ``.grad`` access comes from the script or its libraries, and does more than test for
        None."""
        frame = sys._getframe(2)
        is_user_code = not str(frame.f_globals.get("__name__")).startswith(("torch.", "paceline."))
        is_same_thread = threading.get_ident() == self._thread_id
        return is_same_thread and is_user_code and not _is_only_none_check(frame.f_code.co_filename, frame.f_lineno)

    def record_read(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        self._gradients_read_by_script[id(parameter)] = gradient, gradient._version

    def forget_read_on_assignment(self, parameter: nn.Parameter) -> None:
        self._gradients_read_by_script.pop(id(parameter), None)

    def before_sum(self) -> None:
        """Forgets the recorded reads, since ``run.sum`` and ``run.mean`` may average these gradients."""
        self._gradients_read_by_script.clear()

    def _warn_if_grads_were_read(self) -> None:
        global _active_check
        self.is_recording_grad_reads = False
        if self._gradients_read_by_script:
            stepped = {id(parameter) for parameters in self._stepped_parameters for parameter in parameters}
            read = [entry for key, entry in self._gradients_read_by_script.items() if key in stepped]
            # Do not warn about gradients that are zero or were modified: the script may have read them to clear them.
            if any(gradient._version == version and gradient.any() for gradient, version in read):
                self._warn(_GRAD_READ_WARNING)
                self._has_warned = True
                if _active_check is self:
                    _active_check = None
                    patch_list.GRADIENT_READS_AFTER_STEP.restore("grad")
            self._gradients_read_by_script.clear()
        self._stepped_parameters.clear()

    before_batch = _warn_if_grads_were_read
    before_zero_grad = _warn_if_grads_were_read
    after_script = _warn_if_grads_were_read


@cache
def _is_only_none_check(file: str, line: int) -> bool:
    """True if this source line uses ``.grad`` only to compare it with None."""
    remainder, count = _NONE_CHECK_PATTERN.subn("", linecache.getline(file, line))
    return count > 0 and ".grad" not in remainder


def _get_grad(parameter: nn.Parameter) -> Tensor | None:
    gradient: Tensor | None = _original_grad_property.__get__(parameter)
    if (
        _active_check is not None
        and _active_check.is_recording_grad_reads
        and gradient is not None
        and _active_check.is_called_from_script()
    ):
        _active_check.record_read(parameter, gradient)
    return gradient


def _set_grad(parameter: nn.Parameter, gradient: Tensor | None) -> None:
    _original_grad_property.__set__(parameter, gradient)
    if _active_check is not None and _active_check.is_recording_grad_reads and _active_check.is_called_from_script():
        _active_check.forget_read_on_assignment(parameter)
