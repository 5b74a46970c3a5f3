"""A cross-validation that measures the memory of all its processes, and then trains its first model again."""

from __future__ import annotations

import json
import re
from typing import Any

MODEL_MB = 4.2
# Arguments: the process whose descendants are measured, and a fault for fold 4.
SCRIPT = """
import glob, json, os, signal, sys, time
from contextlib import suppress

import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.system.process_memory import read_memory_stats
from paceline.system.process_stats import descendant_pids


def measure_mb():
    private, shared = 0, {}
    for pid in descendant_pids(int(sys.argv[1])):
        private += read_memory_stats(pid, "smaps_rollup").get("Pss_Anon", 0)
        for path in glob.glob(f"/proc/{pid}/fd/*") + glob.glob(f"/proc/{pid}/map_files/*"):
            with suppress(OSError):
                if os.readlink(path).startswith("/memfd:"):
                    shared[os.stat(path).st_ino] = os.stat(path).st_blocks * 512
    return [private // 10**6, sum(shared.values()) // 10**6]


def train(model, optimizer, loader, fault=None):
    for epoch in range(2):
        for index, batch in enumerate(loader):
            if fault and (epoch, index, run.rank) == (1, 1, 0):
                import faults

                faults.inject_once(0, getattr(faults, fault))
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()


run = paceline.init()
if run.rank == 2 and sys.argv[2:] == ["add_worker"]:
    os.symlink("started", "added")
data = torch.linspace(-1, 1, 24 * 1024).view(24, 1024)
memory, states = [], []
for fold in range(8):
    torch.manual_seed(fold)
    model = nn.Sequential(nn.Linear(1024, 1024), nn.Linear(1024, 1024).requires_grad_(False))
    wrapped = run.wrap(model, torch.optim.Adam(model[0].parameters(), 1e-5), DataLoader(data, 4))
    train(*wrapped, *sys.argv[2:] * (fold == 4))
    if fold == 0:
        first, view = wrapped, model[0].weight.detach()[500]
    if fold < 3 and run.rank == 0:
        states.append(model.state_dict())
    memory.append(measure_mb() if run.rank == 0 else None)
    run.sum(1)
train(*first)
assert torch.equal(view, first[0][0].weight[500])
assert len(set(run.gather(view.sum().item()))) == 1
sums = [sum(each.double().abs().sum().item() for each in state.values()) for state in (*states, model.state_dict())]
print("result", json.dumps({"sums": sums, "memory": memory}))
"""


def read_result(output: str) -> dict[str, Any]:
    return json.loads(re.findall(r"result (\{.*\})", output)[-1])


def assert_flat_memory(result: dict[str, Any]) -> None:
    """Without offloading, each fold adds more than five times the model's size to both kinds of memory."""
    print(result)
    private, shared = zip(*result["memory"], strict=True)
    assert shared[7] - shared[3] < MODEL_MB
    assert min(private[6:]) - max(private[2:4]) < 6 * MODEL_MB
