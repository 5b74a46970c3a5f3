"""The model and the data of the scripts beside this file."""

import hashlib
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

torch.set_default_dtype(torch.float64)


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 3))


def load_data():
    assert os.path.exists("data/seeds.txt")
    generator = torch.Generator().manual_seed(sum(map(int, Path("data/seeds.txt").read_text().split())))
    inputs = torch.randn(384, 8, generator=generator)
    return TensorDataset(inputs, (inputs @ torch.randn(8, 3, generator=generator)).argmax(1))


def is_set(flag):
    return os.access(f"{flag}.flag", os.F_OK)


def die_once(flag="kill"):
    if is_set(flag):
        os.remove(f"{flag}.flag")
        os.kill(os.getpid(), 9)


def slow_down_while_held():
    if is_set("hold"):
        time.sleep(0.05)


def report(model):
    weights = torch.cat([value.flatten() for value in model.state_dict().values()])
    print(f"checksum {weights.abs().sum().item()!r} bits {hashlib.sha256(weights.numpy()).hexdigest()[:16]} ✓")
