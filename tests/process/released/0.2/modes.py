"""Fit a small net in float64. With ``lose``, worker 2 dies in its fourth batch; with ``embedding``, ids are looked up."""

import os
import signal
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.top = nn.Linear(3, 1).double()
        if "embedding" in sys.argv:
            self.table = paceline.Embedding(3, dtype=torch.float64)

    def forward(self, inputs, ids):
        return self.top(inputs + self.table(ids) if "embedding" in sys.argv else inputs)


torch.manual_seed(7)
x = torch.randn(120, 3, dtype=torch.float64)
data = TensorDataset(x, torch.arange(120) % 17 * 10**12, x.sin().sum(1, keepdim=True))
model = Net()
optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, batch_size=4, shuffle=True))
for _ in range(3):
    for index, (inputs, ids, targets) in enumerate(loader):
        if "lose" in sys.argv and (run.rank, index) == (2, 3):
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs, ids), targets).backward()
        optimizer.step()
if run.is_main:
    with torch.no_grad():
        print(model.eval()(*data.tensors[:2]).abs().sum().item())
    if "embedding" in sys.argv:
        paceline.export_model(model, "exported.safetensors")
