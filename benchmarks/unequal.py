"""What does a slow worker cost at sync, with and without --balance, and with DDP?

    python -m benchmarks.unequal
    python -m benchmarks.unequal --times 3 --rounds 5 --epochs 4 --pause 200

Two workers train an MLP, and worker 1 is held back to a third of its speed. Each round runs every way once, one after
the other, so every ratio is of two runs that followed each other. Rates are of the second half of the steps: sizes have
settled by then. With ``--pause`` computing is a pause for each sample, as if each worker had a device of its own, so
that the result depends less on how many cores are free.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

import paceline

BATCH, SAMPLES = 64, 16384
WAYS = {"ddp": "DDP, gloo", "equal": "paceline sync", "balance": "paceline sync, --balance"}


def make(workers: int, rank: int) -> tuple[nn.Module, optim.Optimizer, DataLoader[Any]]:
    """``workers``, ``rank``: which part of the data to load."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))
    data = TensorDataset(torch.randn(SAMPLES, 64)[rank::workers], torch.randint(10, (SAMPLES,))[rank::workers])
    return model, optim.SGD(model.parameters(), lr=0.01), DataLoader(data, batch_size=BATCH, shuffle=True)


def train(model: nn.Module, optimizer: optim.Optimizer, loader: Any, epochs: int, pause_s: float) -> Iterator[None]:
    """Yields between the forward pass and backward, in which DDP waits for the other worker."""
    for _ in range(epochs):
        for x, y in loader:
            loss = nn.functional.cross_entropy(model(x), y)
            time.sleep(pause_s * len(x))
            yield
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()


def timed(steps: Iterator[None], times: float, pause_s: float) -> float:
    """Trains, and returns steps a second. ``times``: holds this worker back, as ``--slow`` does."""
    ends, before_s = [], time.thread_time()
    for _ in steps:
        now_s = time.thread_time()  # does not count waiting
        if times > 1:
            time.sleep((times - 1) * (now_s - before_s + pause_s * BATCH))
        before_s = now_s
        ends.append(time.monotonic())
    half = len(ends) // 2
    return (len(ends) - 1 - half) / (ends[-1] - ends[half])


def train_ddp(rank: int, directory: Path, times: float, epochs: int, pause_s: float) -> None:
    torch.distributed.init_process_group("gloo", init_method=f"file://{directory}/store", rank=rank, world_size=2)
    model, optimizer, loader = make(2, rank)
    replica = nn.parallel.DistributedDataParallel(model)
    rate = timed(train(replica, optimizer, loader, epochs, pause_s), times if rank else 1.0, pause_s)
    if rank == 0:
        (directory / "rate").write_text(str(rate))
    torch.distributed.destroy_process_group()


def train_paceline(rank: int, directory: Path, epochs: int, pause_s: float) -> None:
    model, optimizer, loader = paceline.init().wrap(*make(1, 0))
    rate = timed(train(model, optimizer, loader, epochs, pause_s), 1.0, pause_s)
    if rank == 0:
        (directory / "rate").write_text(str(rate))


def measure(way: str, times: float, epochs: int, pause_s: float) -> float:
    """Returns samples a second of both workers."""
    with tempfile.TemporaryDirectory(prefix="unequal-") as name:
        directory = Path(name)
        if way == "ddp":
            given = ["--times", str(times), "--epochs", str(epochs), "--pause", str(1e6 * pause_s), "--ddp", name]
            started = [subprocess.Popen([sys.executable, __file__, *given, "--rank", str(rank)]) for rank in range(2)]
            codes = [process.wait() for process in started]
            if any(codes):
                raise SystemExit("error: a process of DDP has failed")
        else:
            options: dict[str, Any] = {"slow": f"1:{times}x", "balance": way == "balance", "threads": 1}
            options |= {"run_dir": directory / "runs", "watch": lambda _: None}
            paceline.launch(train_paceline, (directory, epochs, pause_s), **options)
        return float((directory / "rate").read_text()) * 2 * BATCH


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--times", type=float, default=3.0, help="how many times slower worker 1 is (default 3)")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each way (default 5)")
    parser.add_argument("--epochs", type=int, default=4, help="of 128 steps, in each run (default 4)")
    parser.add_argument("--pause", type=float, default=0.0, help="microseconds for each sample (default 0)")
    parser.add_argument("--ddp", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if options.ddp is not None:
        train_ddp(options.rank, options.ddp, options.times, options.epochs, options.pause / 1e6)
        return
    rates: dict[str, list[float]] = {way: [] for way in WAYS}
    for _ in range(options.rounds):
        for way, known in rates.items():
            known.append(measure(way, options.times, options.epochs, options.pause / 1e6))
    for way, known in rates.items():
        to_ddp = median(rate / other for rate, other in zip(known, rates["ddp"], strict=True))
        shown = f"{median(known):10,.0f} samples/s{to_ddp:8.2f} x DDP   {min(known):,.0f} to {max(known):,.0f}"
        print(f"{WAYS[way]:26}{shown}")


if __name__ == "__main__":
    main()
