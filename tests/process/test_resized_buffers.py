"""Quantization-aware training resizes its buffers in the first forward pass, so no check may forbid that."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import sys
import torch
from torch.ao import quantization
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
data = torch.randn(1, 4).repeat(16, 1)  # so that each worker's batch is that of one process
total = torch.zeros(1, dtype=torch.float64)
model = module = torch.nn.Sequential(quantization.QuantStub(), torch.nn.Linear(4, 3), quantization.DeQuantStub())
module.qconfig = quantization.get_default_qat_qconfig("fbgemm")
quantization.prepare_qat(module, inplace=True)
optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(data), batch_size=int(sys.argv[1]))
{}
for epoch in range(3):
    for (inputs,) in loader:
        optimizer.zero_grad()
        (model(inputs) - 1).square().mean().backward()
        optimizer.step()
    add(total)
assert all(tensor.untyped_storage().resizable() for tensor in (data, total, inputs, *module.buffers()))
print("weights", *module[1].weight.flatten().tolist())
"""
SETUPS = {
    "ddp": "torch.distributed.init_process_group('gloo'); add = torch.distributed.all_reduce\n"
    "model = torch.nn.parallel.DistributedDataParallel(module)",
    "wrap": "import paceline; run = paceline.init(); add = run.sum\n"
    "model, optimizer, loader = run.wrap(module, optimizer, loader)",
}


def read_weights(output: str) -> list[float]:
    return [*map(float, next(line for line in output.splitlines() if line.startswith("weights ")).split()[1:])]


@pytest.mark.slow
@pytest.mark.parametrize("kind", SETUPS)
def test_quantization_aware_training_matches_one_process(kind: str, runner: Runner) -> None:
    runner.write("alone.py", SCRIPT.format("add = id"))
    expected = read_weights(runner.python("alone.py", "8").out)
    ended = runner.run(SCRIPT.format(SETUPS[kind]), "--workers=2", args=["4" if kind == "wrap" else "8"])
    assert ended.code == 0, ended.err
    assert read_weights(ended.log(1)) == pytest.approx(expected, abs=1e-5)
