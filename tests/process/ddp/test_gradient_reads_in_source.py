"""A read of ``.grad`` anywhere in the user's source counts, except where averaging would change nothing."""

from __future__ import annotations

import pytest

SCRIPT = """
import torch
from paceline.core.interpreter.gradient_uses import find_reads_in_source
class Any({base}):
    def {method}(self, p):
        return {value}
print(*find_reads_in_source())
"""


@pytest.mark.slow
@pytest.mark.no_fork_server  # whose own code would count as the user's
@pytest.mark.parametrize(
    ("base", "method", "value", "is_read"),
    [
        ("object", "step", "p.grad", True),
        ("torch.optim.SGD", "step", "p.grad", False),
        ("torch.autograd.Function", "backward", "p.grad", False),
        ("object", "penalty", "torch.autograd.grad(p, p)", False),
    ],
)
def test_gradient_read_is_found_in_source(base, method, value, is_read, runner):
    (runner.cwd / "train.py").write_text(SCRIPT.format(base=base, method=method, value=value))
    ended = runner.python("train.py")
    assert (ended.code, ended.out.split()) == (0, ["train.py:6"] * is_read), ended.err
