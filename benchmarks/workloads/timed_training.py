"""Trains a small transformer on the standard library's source for a fixed time, and prints its held-out loss.

    python timed_training.py SECONDS LEARNING_RATE SEED MILLISECONDS...

A pause stretches the forward and backward pass of a batch to each worker's MILLISECONDS, so that several virtual hosts
of different speeds fit on two cores. The learning rate rises for a twentieth of the time, and then falls to zero.
"""

from __future__ import annotations

import sys
import sysconfig
import time
from pathlib import Path
from statistics import median

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline
from benchmarks.workloads.five_trainings import Text

_CONTEXT, _BATCH = 32, 4
_NUM_SAMPLES = 50_000  # more than any run trains on
_WARMUP = 0.05


def text_windows() -> Tensor:
    paths = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    text = torch.frombuffer(bytearray().join(path.read_bytes() for path in paths), dtype=torch.uint8)
    return text.unfold(0, _CONTEXT + 1, 1)


def loss_per_byte(model: nn.Module, windows: Tensor) -> Tensor:
    return F.cross_entropy(model(windows[:, :-1].long()), windows[:, 1:].long())


def main(seconds: float, learning_rate: float, seed: int, batch_ms_by_rank: list[float]) -> None:
    torch.manual_seed(seed)
    windows, model = text_windows(), Text(_CONTEXT)
    for embedding in (model.tokens.weight, model.places):
        nn.init.normal_(embedding, std=0.1)
    held_out_start = len(windows) * 95 // 100
    data = TensorDataset(windows[torch.randint(held_out_start - _CONTEXT, (_NUM_SAMPLES,))])
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0, betas=(0.9, 0.95), fused=True)
    run = paceline.init()
    model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, _BATCH, shuffle=True))
    start_s, backward_s = run.broadcast(time.monotonic()), 0.0  # virtual hosts share a clock
    pauses_s = list[float]()
    for (batch,) in loader:
        began_s = time.monotonic()
        if (progress := (began_s - start_s) / seconds) >= 1:
            break
        optimizer.param_groups[0]["lr"] = learning_rate * min(progress / _WARMUP, (1 - progress) / (1 - _WARMUP))
        optimizer.zero_grad()
        loss = loss_per_byte(model, batch)
        done_s = began_s + batch_ms_by_rank[run.rank] / 1000 * len(batch) / _BATCH
        pauses_s.append(done_s - backward_s - time.monotonic())
        time.sleep(max(pauses_s[-1], 0.0))  # before backward, which overlaps with sending
        backward_began_s = time.monotonic()
        loss.backward()
        backward_s = time.monotonic() - backward_began_s
        optimizer.step()
    if run.num_workers == 1 and median(pauses_s) < 0:
        raise SystemExit("error: a batch takes longer than MILLISECONDS on this machine")
    if run.is_main:
        trained_s = time.monotonic() - start_s
        with torch.no_grad():
            loss = loss_per_byte(model, windows[torch.linspace(held_out_start, len(windows) - 1, 1024).long()])
        print(f"held-out loss {loss:.4f} after {trained_s:.2f} s")


if __name__ == "__main__":
    main(float(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), [*map(float, sys.argv[4:])])
