"""How long a client of Flower trains in a round: with paceline, and with the plain loop of Flower's first steps.

    python -m benchmarks.federated --samples 5000,40000               # the network of Flower's quickstart
    python -m benchmarks.federated --samples 30000 --network wide     # ten times the arithmetic

Both are the app of `paceline export flower`, with Flower's FedAvg and one client on all cores of this machine. The
plain loop has a thread for each core, and trains within a process that is there already; paceline starts anew in each
round. The two take turns. Seconds: median (lowest to highest).
"""

from __future__ import annotations

import argparse
import contextlib
import io
import logging
import os
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

import torch

from paceline.cli.main import run_command_line
from tests.support.processes.federation import InProcessGrid, load

BATCH = 32

# The network, loss, optimizer and transforms of Flower's quickstart for PyTorch, on random images of CIFAR-10's size.
_JOB = """
import os
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset


class Images(Dataset):
    def __init__(self, samples):
        random = np.random.default_rng(0)
        self.pixels = random.integers(256, size=(samples, 32, 32, 3), dtype=np.uint8)
        self.labels = random.integers(10, size=samples)

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):  # as torchvision's ToTensor and Normalize
        image = torch.from_numpy(self.pixels[index]).permute(2, 0, 1).contiguous().float().div(255)
        half = torch.tensor([0.5, 0.5, 0.5]).view(3, 1, 1)
        return image.sub_(half).div_(half), self.labels[index]


def job(batch):
    if os.environ["NETWORK"] == "quickstart":
        below = nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)
        above = nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)
    else:
        below = nn.Conv2d(3, 32, 3, padding=1), nn.GroupNorm(8, 32), nn.ReLU(), nn.MaxPool2d(2)
        below += nn.Conv2d(32, 64, 3, padding=1), nn.GroupNorm(8, 64), nn.ReLU(), nn.MaxPool2d(2)
        above = nn.Linear(4096, 128), nn.ReLU(), nn.Linear(128, 10)
    model = nn.Sequential(*below, nn.Flatten(), *above)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    return model, optimizer, DataLoader(Images(int(os.environ["SAMPLES"])), batch, shuffle=True)


def train(model, optimizer, loader):
    for images, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(images), labels).backward()
        optimizer.step()
"""
_SCRIPT = f"""
import paceline
from job import job, train

run = paceline.init()
train(*run.wrap(*job({BATCH} // run.num_workers)))
"""


def plain_client(directory: Path) -> Any:
    """Returns a client app that trains in its own process."""
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    app, parts = ClientApp(), load(directory / "job.py")

    @app.train()  # type: ignore[untyped-decorator]
    def train(message: Message, context: Context) -> Message:
        model, optimizer, loader = parts.job(BATCH)
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        parts.train(model, optimizer, loader)
        metrics = MetricRecord({"num-examples": len(loader.dataset)})
        return Message(
            content=RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message
        )

    return app


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--samples", default="5000,40000", help="samples of the client, several with commas")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each way (default 3)")
    parser.add_argument("--network", choices=("quickstart", "wide"), default="quickstart")
    args = parser.parse_args(argv)
    os.environ["NETWORK"] = args.network
    cores = len(os.sched_getaffinity(0))
    torch.set_num_threads(cores)
    logging.disable()  # Flower tells of each round
    with tempfile.TemporaryDirectory(prefix="federated-") as name:
        directory = Path(name, "app")
        Path(name, "train.py").write_text(_SCRIPT)
        line = ["export", "flower", "--clients=1", f"--workers={cores}", f"--output={directory}", f"{name}/train.py"]
        with contextlib.redirect_stdout(io.StringIO()):
            run_command_line(line)
        (directory / "job.py").write_text(_JOB)
        settings = tomllib.loads((directory / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
        clients = {"plain loop": plain_client(directory), "paceline": load(directory / "client_app.py").app}
        print(f"{'samples':>8}", *(f"{label:>24}" for label in clients), "   plain / paceline")
        for samples in args.samples.split(","):
            os.environ["SAMPLES"] = samples
            took_s = _take_turns(directory, clients, settings, args.rounds)
            shown = [f"{median(times):.1f} ({min(times):.1f} to {max(times):.1f})" for times in took_s.values()]
            ratios = sorted(plain / with_paceline for plain, with_paceline in zip(*took_s.values(), strict=True))
            ratio = f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
            print(f"{samples:>8}", *(f"{text:>24}" for text in shown), f"  {ratio:>17}", flush=True)
    return 0


def _take_turns(
    directory: Path, clients: dict[str, Any], settings: dict[str, Any], rounds: int
) -> dict[str, list[float]]:
    """Returns the seconds of each round, by client."""
    from flwr.app import ArrayRecord
    from flwr.serverapp.strategy import FedAvg

    first = ArrayRecord(load(directory / "job.py").job(BATCH)[0].state_dict())
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    took_s: dict[str, list[float]] = {name: [] for name in clients}
    for _ in range(rounds):
        for name, client in clients.items():
            begun = time.monotonic()
            with contextlib.redirect_stdout(io.StringIO()):
                strategy.start(InProcessGrid(client, 1, settings), first, 1)
            took_s[name].append(time.monotonic() - begun)
    return took_s


if __name__ == "__main__":
    sys.exit(main())
