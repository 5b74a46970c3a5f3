"""A read of ``.grad`` in the source counts only if the script can still reach it."""

from __future__ import annotations

import pytest

SCRIPT = """
import argparse, functools, tools, torch
from paceline.extensions.ddp.gradient_reads import find_reachable_reads
args, LOGS_GRADIENT = argparse.Namespace(on=True, flag_off=False), False

@torch.no_grad()
def log(p):
    return p and p.grad

class Logger:
    def on_step(self, p):
        log(p)

tools.log_by_tool = log
{before}
for step in range(1):
    print(*find_reachable_reads())
    if step == 99:
        {loop}
{after}
"""
REACHABLE = {
    "later step": {"loop": "log(None)"},
    "after training": {"after": "log(None)"},
    "alias": {"before": "other = log", "loop": "other(None)"},
    "module attribute": {"loop": "tools.log_by_tool(None)"},
    "late import": {"loop": "from tools import log_by_tool; log_by_tool(None)"},
    "getattr": {"loop": "getattr(tools, 'log_by_tool')(None)"},
    "callback object": {"before": "trainer = argparse.Namespace(callbacks=[Logger()])", "loop": "trainer.step()"},
    "partial": {"before": "hooks = {'a': functools.partial(log)}", "loop": "hooks['a'](None)"},
    "generator": {"before": "logs = (log(each) for each in [0])", "loop": "next(logs)"},
    "flag on": {"loop": "if args.on: log(None)"},
    "flag set later": {"loop": "if args.flag_off: log(None)", "after": "args.flag_off = True"},
    "else of flag": {"loop": "if LOGS_GRADIENT: pass\n        else: log(None)"},
    "argument named like flag": {
        "before": "def show(LOGS_GRADIENT):\n  if LOGS_GRADIENT: log(None)",
        "loop": "show(True)",
    },
    "computed global": {"loop": "globals()['LOG'.lower()](None)"},
    "computed attribute": {"loop": "getattr(tools, 'LOG_BY_TOOL'.lower())(None)"},
    "registry of library": {"before": "argparse.registry = {'hooks': [Logger()]}"},
    "flag set by computed name": {"loop": "if args.flag_off: log(None)", "after": "vars(args).update({})"},
    "function named step": {"before": "class T:\n  def step(self): log(None)", "loop": "T().step()"},
}
UNREACHABLE = {
    "never called": {},
    "other function of module": {"loop": "tools.other()"},
    "only before training": {"before": "log(None)"},
    "flag off": {"loop": "if step and args.flag_off: log(None)"},
    "constant off": {"before": "def show():\n  if LOGS_GRADIENT: log(None)", "loop": "show()"},
    "optimizer": {"before": "class O(torch.optim.SGD):\n  def step(self): log(None)", "loop": "O().step()"},
    "autograd function": {
        "before": "class F(torch.autograd.Function):\n  @staticmethod\n  def backward(ctx, x): x.grad",
        "loop": "F.apply()",
    },
    "autograd.grad": {"loop": "grads = torch.autograd.grad(*args)"},
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.no_fork_server  # whose own code would count as the user's
@pytest.mark.parametrize("case", [*UNREACHABLE, *REACHABLE])
def test_read_counts_only_if_reachable(case, runner):
    text = SCRIPT.format(**dict.fromkeys(("before", "loop", "after"), "pass") | (REACHABLE | UNREACHABLE)[case])
    (runner.cwd / "train.py").write_text(text)
    (runner.cwd / "tools.py").touch()
    ended = runner.python("train.py")
    assert (ended.code, ended.out.split()) == (0, ["train.py:8"] * (case in REACHABLE)), ended.err
