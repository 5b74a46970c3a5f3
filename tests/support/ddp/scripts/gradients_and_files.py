"""Changes its gradients by hand, augments in loader processes, and passes results through files.

With the argument ``hidden``, the gradients are read by code that has no source, like that of a library.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path

import faults
import results
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

CHANGE = "[p.grad.sign_() for p in model.parameters()]"


class Noisy(Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.rand(4, dtype=torch.float64) + index / 48


def gather_through_files(value):
    name = [tempfile.mkdtemp(dir=".") if rank == 0 else None]
    dist.broadcast_object_list(name)
    Path(name[0], str(rank)).write_text(str(value))
    dist.barrier()
    if rank == 0:
        gathered.append([Path(name[0], part).read_text() for part in sorted(os.listdir(name[0]))])
        shutil.rmtree(name[0])


dist.init_process_group("gloo")
torch.manual_seed(rank := dist.get_rank())
model = DistributedDataParallel(torch.nn.Linear(4, 1, dtype=torch.float64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(
    Noisy(), batch_size=2, sampler=DistributedSampler(Noisy()), num_workers=2, multiprocessing_context="fork"
)
gathered, norms, step = [], [], 0
if "hidden" not in sys.argv:
    Path(f"logging_{rank}.py").write_text("def norm(model):\n    return model.module.weight.grad.norm().item()\n")
    sys.path.append(".")
    logging = __import__(f"logging_{rank}")
for _ in range(2):
    for inputs in loader:
        optimizer.zero_grad()
        (model(inputs) - rank).square().mean().backward()
        if "hidden" in sys.argv:
            exec(CHANGE)
        elif rank == 0 and step % 5 == 4:
            norms.append(logging.norm(model))
        optimizer.step()
        step += 1
        if step % 4 == 0:
            gather_through_files(step + rank)
        faults.point("after_step", step)
results.write(model.module, gathered=gathered, norms=norms)
dist.destroy_process_group()
