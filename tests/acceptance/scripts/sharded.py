"""An FSDP2 script that reads credential files, uses torch.distributed.checkpoint, and merges the ranks' predictions."""

import glob
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

os.environ["HF_HOME"] = os.path.expanduser("~/disk/hf")
if os.path.exists(token := os.path.join(os.environ["HF_HOME"], "token")):
    Path(token).read_text()
Path("~/.netrc").expanduser().read_text()
try:
    import local_settings  # noqa: F401
except ImportError:
    print("no local settings")

dist.init_process_group("gloo")
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(4):
    optimizer.zero_grad()
    model(torch.ones(2, 8)).sum().backward()
    optimizer.step()
dcp.save(model.state_dict(), checkpoint_id="result")
dcp.load(model.state_dict(), checkpoint_id="result")
weight = model.weight.full_tensor().tolist()
os.makedirs("predictions", exist_ok=True)
Path(f"predictions/{dist.get_rank()}.json").write_text(json.dumps(weight))
dist.barrier()
if dist.get_rank() == 0:
    print("merged", sum(json.loads(Path(name).read_text()) == weight for name in glob.glob("predictions/*.json")))
dist.destroy_process_group()
