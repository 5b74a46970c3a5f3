"""Claims about torch's compiler, whose import is delayed: plain training does not import it, and scripts can still use
it."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from paceline.core.process import lazy_dynamo
from tests.support.paths import ROOT

# A process of its own, and one for each use: what is imported once stays.
BEGIN = """
import os
import sys
import traceback

import torch
from torch import nn

from paceline.core.process import lazy_dynamo as dynamo

dynamo.defer_dynamo_import()
net = nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 1))
optimizer = torch.optim.Adam(net.parameters())
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
for _ in range(2):
    optimizer.zero_grad()
    net(torch.ones(2, 3)).sum().backward()
    nn.utils.clip_grad_norm_(net.parameters(), 1.0)
    optimizer.step()
    schedule.step()
optimizer.load_state_dict(optimizer.state_dict())
assert "torch._dynamo.utils" not in sys.modules
"""

USES = {
    "a compiled function": """
compiled = torch.compile(lambda x: x.sin() + 1, backend="eager")
assert compiled(torch.zeros(2)).tolist() == [1.0, 1.0]
""",
    "a compiled step": """
before = [p.clone() for p in net.parameters()]
torch.compile(lambda: optimizer.step(), backend="eager")()
assert not all(torch.equal(a, b) for a, b in zip(before, net.parameters()))
""",
    "one of its parts": """
import torch._dynamo.config as config
from torch._dynamo.utils import counters

import torch._dynamo.convert_frame
assert config is torch._dynamo.config is torch._dynamo.convert_frame.config  # once, for all
assert counters is torch._dynamo.convert_frame.counters
assert config.__spec__.origin.endswith("config.py")
""",
    "a name in it": """
from torch._dynamo import optimize
assert optimize is sys.modules["torch._dynamo"].optimize
""",
    "its own way to leave functions alone": """
from torch._dynamo import disable
assert disable(lambda: 3)() == 3
assert disable(recursive=False)(lambda: 3)() == 3
""",
}


EACH = """
for name, use in USES.items():
    child = os.fork()
    if not child:
        try:
            exec(use, globals())
            assert "torch._dynamo.utils" in sys.modules and type(sys.modules["torch._dynamo"]).__name__ == "module"
        except BaseException:
            print(name, traceback.format_exc(), flush=True)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, name
"""


@pytest.mark.long
def test_dynamo_is_imported_on_first_use() -> None:
    script = f"{BEGIN}USES = {USES!r}{EACH}"
    ended = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, ""), ended.stderr


def test_other_torch_versions_are_not_patched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "torch._dynamo", raising=False)
    monkeypatch.setattr(torch, "__version__", "2.14.0")
    finders = list(sys.meta_path)
    lazy_dynamo.defer_dynamo_import()
    assert "torch._dynamo" not in sys.modules
    assert sys.meta_path == finders
