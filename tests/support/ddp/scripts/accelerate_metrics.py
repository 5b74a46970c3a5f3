"""Accelerate with accumulation, gathered metrics, a progress bar and its own checkpoints: 32 steps, 8 an epoch."""

import os

import accelerate
import faults
import results
import tiny_data
import torch
from accelerate.utils import tqdm
from torch import nn
from torch.utils.data import DataLoader

faults.watch_backward()
torch.set_default_dtype(torch.float64)
accelerate.utils.set_seed(0)
project = accelerate.utils.ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=2)
accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2, project_config=project)
module = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(module.parameters(), 0.03)
model, optimizer, scheduler, train_loader, validation_loader = accelerator.prepare(
    module,
    optimizer,
    torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97),
    DataLoader(tiny_data.points(64 * int(os.environ.get("WORLD_SIZE", "1")), seed=0), batch_size=4, shuffle=True),
    DataLoader(tiny_data.points(30, seed=1), batch_size=8),
)
criterion = nn.CrossEntropyLoss()
if accelerator.num_processes == 1:  # under torchrun, DDP rejects a module without parameters
    criterion = accelerator.prepare(criterion)
accuracies = []
for _ in range(4):
    model.train()
    for inputs, labels in tqdm(train_loader):
        with accelerator.accumulate(model):
            accelerator.backward(criterion(model(inputs), labels))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        hits = [accelerator.gather_for_metrics(model(x).argmax(1) == y) for x, y in validation_loader]
    accuracies.append(torch.cat(hits).double().mean())
    accelerator.save_state()
results.write(module, counters={"schedule": scheduler.state_dict()["last_epoch"]}, accuracies=accuracies)
accelerator.end_training()
