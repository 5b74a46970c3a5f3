"""A script whose files are edited while it trains. The oracle: it learns the product of its factors at the start."""

from __future__ import annotations

from tests.support.processes.runner import Runner

# At step 13 of worker 1, another program sets all three factors to 2. Then worker 1 is killed.
SCRIPT = """
import json, os, signal, sys
import torch
from torch.utils.data import DataLoader, TensorDataset
import paceline
sys.path.append(os.path.join(os.path.dirname(__file__), "src"))

FACTOR = 1
torch.manual_seed(0)
run = paceline.init()
import common
factor = FACTOR * common.FACTOR * json.load(open("settings.json"))["FACTOR"]
model = torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(torch.randn(160, 4)), batch_size=16))
for epoch in range(12):
    for (inputs,) in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), factor * inputs.sum(1, keepdim=True)).backward()
        optimizer.step()
        if run.step == 13 and run.rank == 1 and not os.path.exists("edited"):
            os.system("touch edited")
            os.system("sed -i -E 's/^(.?.?FACTOR.? ?[=:]) 1/\\\\1 2/' train.py src/common.py settings.json")
            os.kill(os.getpid(), signal.SIGKILL)
    if run.is_main:
        with open("history.json", "w") as file:
            json.dump(epoch, file)
if run.is_main:
    print(f"learnt {model.weight.mean():.2f}")
"""


def write_project(runner: Runner) -> None:
    (runner.cwd / "src").mkdir()
    runner.write("train.py", SCRIPT)
    runner.write("src/common.py", "FACTOR = 1\n")
    runner.write("settings.json", '{"FACTOR": 1}\n')
