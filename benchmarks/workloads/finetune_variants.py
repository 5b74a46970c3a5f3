"""Derives the scripts of ``benchmarks.pipeline_hosts`` from ``examples/finetune.py``, so that all do the same work."""

from __future__ import annotations

from pathlib import Path

from benchmarks.harness.teams import ROOT

_MARK = """
def mark(name, loss=0.0):
    rows = [line.split() for line in Path("/proc/net/dev").read_text().splitlines()[2:] if "lo:" not in line]
    print("mark", name, sum(int(row[1]) + int(row[9]) for row in rows), float(loss), flush=True)

"""
_MARKS_BY_LINE = {
    "before = held_out_loss()\n": 'mark("before")\n',
    "        optimizer.step()\n": '        mark("step", loss.item())\n',
    "after = held_out_loss()\n": 'mark("after")\n',
    "model.save_pretrained(args.save)\n": 'mark("save")\n',
}
_RIVAL = """
import gc
import torch.distributed as dist

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
llama = model.train().get_base_model()
del optimizer, trained
{distribute}
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3)
mark("before")
for ids in train.split(args.batch):
    optimizer.zero_grad()
    loss = forward_and_backward(ids).detach()
    optimizer.step()
    dist.all_reduce(loss)
    mark("step", loss)
dist.destroy_process_group()
"""
_DISTRIBUTE_BY_RIVAL = {
    "pipelining": """
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

class Part(torch.nn.Module):
    def __init__(self, inner, head):
        super().__init__()
        size = -(-len(inner.layers) // world)
        self.layers, self.rotary = inner.layers[rank * size : (rank + 1) * size], inner.rotary_emb
        self.first = torch.nn.Identity() if rank else inner.embed_tokens
        self.last = torch.nn.Sequential(*[inner.norm, head] * (rank == world - 1))

    def forward(self, x):
        x = self.first(x)
        positions = self.rotary(x, torch.arange(x.shape[1])[None])
        for layer in self.layers:
            x = layer(x, position_embeddings=positions)
        return self.last(x)

def next_token_loss(logits, ids):
    targets = torch.nn.functional.pad(ids[:, 1:], (0, 1), value=-100)
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())

model = Part(llama.model, llama.lm_head)
del llama
gc.collect()
schedule = ScheduleGPipe(PipelineStage(model, rank, world, torch.device("cpu")), 2, next_token_loss)

def forward_and_backward(ids):
    losses = []
    schedule.step(*[ids] * (rank == 0), target=ids, losses=losses, return_outputs=False)
    return sum(losses, torch.zeros(())) / 2
""",
    "fsdp2": """
from torch.distributed.fsdp import fully_shard

for module in (*llama.model.layers, model):
    fully_shard(module)

def forward_and_backward(ids):
    own = ids.tensor_split(world)[rank]
    loss = model(input_ids=own, labels=own, use_cache=False).loss * len(own) / len(ids)
    (world * loss).backward()
    return loss
""",
}
RIVALS = tuple(_DISTRIBUTE_BY_RIVAL)


def make_script(row: str) -> str:
    """The script prints ``mark NAME BYTES LOSS``, with the bytes that its host has sent and received so far."""
    example = Path(ROOT, "examples", "finetune.py").read_text().replace("shuffle=True", "shuffle=False")
    setup, start, training = example.partition("train_loader = DataLoader(")
    if row in RIVALS:
        return setup + _MARK + _RIVAL.format(distribute=_DISTRIBUTE_BY_RIVAL[row])
    for line, mark in _MARKS_BY_LINE.items():
        training = training.replace(line, line + mark)
    return setup + _MARK + start + training
