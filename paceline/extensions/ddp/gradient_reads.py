"""Warns if the script reads ``p.grad``, which is this rank's own gradient. Under torchrun it is the ranks' average."""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import CodeType
from typing import Any

from torch import Tensor, nn

from paceline.core.patches import patch_list
from paceline.core.process.user_traceback import is_paceline_file
from paceline.errors import format_warning

# Uses of ``.grad`` that give the same as under torchrun.
_HARMLESS_PATTERN = re.compile(r"\.grad\s+is\b|\.grad\s*=[^=]|\.grad(\.data)?\.(zero_|detach_)\(|.*get_total_norm.*")
# These read gradients only to clip or scale them through torch, or to look at their type.
_CHECKED_PACKAGES = ("torch.", "transformers.trainer", "accelerate.")
_original_grad: Any = Tensor.grad


def warn_on_gradient_read(warn: Callable[[str], None], is_shared: Callable[[nn.Parameter], bool]) -> None:
    def get_grad(parameter: nn.Parameter) -> Tensor | None:
        gradient: Tensor | None = _original_grad.__get__(parameter)
        frame = sys._getframe(1)
        is_read = gradient is not None and _is_read(frame.f_code, frame.f_lineno, frame.f_globals.get("__name__"))
        if is_read and is_shared(parameter):
            patch_list.GRADIENT_READS_BEFORE_STEP.restore("grad")
            warn(_format_warning(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"))
        return gradient

    patch_list.GRADIENT_READS_BEFORE_STEP.replace(
        "grad", property(get_grad, _original_grad.__set__, _original_grad.__delete__)
    )


@cache
def _is_read(code: CodeType, line: int, module: str | None) -> bool:
    if is_paceline_file(code.co_filename) or str(module).startswith(_CHECKED_PACKAGES):
        return code.co_qualname.startswith("clip_grad_value_")
    return "grad" in _HARMLESS_PATTERN.sub("", linecache.getline(code.co_filename, line) or "grad")


def _format_warning(location: str) -> str:
    return format_warning(
        f"{location} reads p.grad, which is each rank's own gradient, and not their average as under torchrun",
        why="paceline averages in optimizer.step(); only clip_grad_norm_ and get_total_norm see the average before",
        fix="ignore this if the value is only logged or scaled by a constant; else start the script with torchrun",
    )
