"""A loop with Lightning Fabric whose rank 0 prepares the data. With --no-launch it is written for ``fabric run``."""

import sys

import faults
import results
import torch
from lightning.fabric import Fabric, seed_everything

fabric = Fabric(accelerator="cpu", devices=2, precision="64-true")
if "--no-launch" not in sys.argv:
    fabric.launch()
seed_everything(0)
with fabric.rank_zero_first():
    data = torch.randn(64, 4)
model = torch.nn.Linear(4, 1)
model, optimizer = fabric.setup(model, torch.optim.Adam(model.parameters(), lr=0.1))
loader = fabric.setup_dataloaders(torch.utils.data.DataLoader(data, 8, shuffle=True))
losses = []
step = 0
for _ in range(3):
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        fabric.backward(loss)
        optimizer.step()
        step += 1
        faults.point("after_step", step)
    losses.append(fabric.all_reduce(loss.detach()).item())
results.write(model, losses=losses)
