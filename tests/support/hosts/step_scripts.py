"""Scripts that take a given number of steps on several hosts, and in which a worker dies."""

from __future__ import annotations

STEPS = 24

# Worker DIES kills itself: in the midst of a backward pass, when its gradient is on the way already, or up to 20 ms
# after one, in its step or where it waits; where it clips, in that too, or between its norm and its step.
DYING_WORKER_SCRIPT = """
import json
import os
import random
import signal
import sys
import threading

import torch
from counting import job

import paceline

dies, moment, number = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
run = paceline.init(min_workers=1, restarts=0, assign="lease")
counts, optimizer, loader = job(64)
optimizer, loader = run.wrap(optimizer, loader)
steps = 0


def end():
    os.kill(os.getpid(), signal.SIGKILL)


def die(parameter):
    if run.rank == dies and steps == number and moment != "clipped":
        if moment == "backward":
            end()
        threading.Timer(random.Random(moment).random() * 0.02, end).start()


counts.register_post_accumulate_grad_hook(die)
for epoch in range(6):
    for (numbers,) in loader:
        optimizer.zero_grad()
        counts[numbers].sum().backward()
        if moment in ("norm", "clipped"):
            torch.nn.utils.clip_grad_norm_([counts], 0.1)
            if moment == "clipped" and run.rank == dies and steps == number:
                end()
        optimizer.step()
        steps += 1
if run.rank == (1 if dies == 0 else 0):
    with open("counts.json", "w") as file:
        json.dump(counts.detach().tolist(), file)
"""
