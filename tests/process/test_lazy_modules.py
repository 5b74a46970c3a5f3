"""paceline looks at a script's modules and variables without importing the lazy ones."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

# Like importlib's lazy modules, this one sees every attribute. It notes a read by paceline.
SCRIPT = """
import sys, types, torch

class Lazy(types.ModuleType):
    def __getattribute__(self, name):
        frame = sys._getframe(1)
        while frame.f_globals["__name__"] in ("abc", "dataclasses", "torch.nn.parameter"):
            frame = frame.f_back
        if frame.f_globals["__name__"].startswith("paceline"):
            print(f"imported by {{frame.f_code.co_filename}}:{{frame.f_lineno}}")
        return super().__getattribute__(name)

for name in ("toolkit", "pandas", "datasets"):
    toolkit = sys.modules[name] = Lazy(name)

class Layer(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x) if len(x) else toolkit.fill(x.grad)

model = torch.nn.Sequential(Layer(2, 2), Layer(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.arange(48.0).view(24, 2).sin(), 2)
{distribute}
for batch in loader:
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""
WRAP = "import paceline\nmodel, optimizer, loader = paceline.init().wrap(model, optimizer, loader)"
DDP = "torch.distributed.init_process_group('gloo')\nmodel = torch.nn.parallel.DistributedDataParallel(model)"


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("distribute", "options"),
    [(DDP, ()), (WRAP, ()), (WRAP, ("--layout", "pipeline:2"))],
    ids=["ddp", "wrap", "layout"],
)
def test_lazy_module_stays_unimported(distribute: str, options: tuple[str, ...], runner: Runner) -> None:
    stop = ("--steps", "3", "--checkpoint-every", "3")
    stopped = runner.run(SCRIPT.format(distribute=distribute), "--workers", "2", *stop, *options)
    assert stopped.code == 0, stopped.err
    resumed = resume_run(runner, stopped, "--steps", "99")
    assert resumed.code == 0, resumed.err
    assert {line for line in resumed.log(0).splitlines() if "imported by" in line} == set()
