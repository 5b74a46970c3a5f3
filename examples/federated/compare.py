"""Compares five clients that keep their digits with training on all digits, over equally many epochs.

    python examples/federated/compare.py

It averages the clients' weights by itself, as Flower's FedAvg does between machines. Each client is a process of
`paceline run`, two at a time; all together take a minute or two.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from digits import net, owners, read
from safetensors.torch import load_file, save_file
from torch import Tensor

Weights = dict[str, Tensor]


def train(begin: Path, leave: Path, epochs: int, part: dict[str, str]) -> tuple[Weights, int]:
    """Trains for some epochs in a process of its own. Returns the weights and the number of samples."""
    options = [f"--init-weights={begin}", f"--save-weights={leave}", f"--epochs={epochs}", f"--run-dir={leave.parent}"]
    command = [sys.executable, "-m", "paceline", "run", "--workers=1", "--threads=1", "--quiet", "--json", *options]
    script = Path(__file__).with_name("digits.py")
    done = subprocess.run([*command, str(script)], env={**os.environ, **part}, stdout=subprocess.PIPE, check=True)
    return load_file(leave), json.loads(done.stdout.splitlines()[-1])["samples"]


def average(results: list[tuple[Weights, int]]) -> Weights:
    """Averages weights by the number of samples behind them."""
    total = sum(samples for _, samples in results)
    return {name: sum(w[name] * (samples / total) for w, samples in results) for name in results[0][0]}  # type: ignore[misc]


def accuracy(weights: Weights) -> float:
    model = net()
    model.load_state_dict(weights)
    _, (images, labels) = read()
    return float((model(images).argmax(1) == labels).float().mean())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--clients", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=4, help="of each client in a round")
    args = parser.parse_args()

    (_, labels), _ = read()
    owner = owners(labels, args.clients)
    print("client  digits of each kind, 0 to 9")
    for client in range(args.clients):
        print(
            f"{client:6}  {'  '.join(f'{n:3}' for n in torch.bincount(labels[owner == client], minlength=10).tolist())}"
        )

    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(2) as pool:
        directory = Path(name)
        first = directory / "first.safetensors"
        save_file(net().state_dict(), first)
        everything = pool.submit(train, first, directory / "all" / "left.safetensors", args.rounds * args.epochs, {})
        begin = first
        for number in range(1, args.rounds + 1):
            parts = [{"PARTITION": str(client), "PARTITIONS": str(args.clients)} for client in range(args.clients)]
            jobs = [
                pool.submit(train, begin, directory / part["PARTITION"] / "left.safetensors", args.epochs, part)
                for part in parts
            ]
            results = [job.result() for job in jobs]
            if number == 1:
                alone = [accuracy(weights) for weights, _ in results]
                print(f"round 1: each client alone classifies {min(alone):.1%} to {max(alone):.1%} of the test digits")
            weights = average(results)
            begin = directory / f"round-{number}.safetensors"
            save_file(weights, begin)
            print(f"round {number}: {accuracy(weights):.1%} with the clients' average", flush=True)
        print(f"all digits in one place, {args.rounds * args.epochs} epochs: {accuracy(everything.result()[0]):.1%}")


if __name__ == "__main__":
    main()
