"""Runs ``large_mlp.py``, and prints the gradient's norm in each step.

It is a file of its own, since paceline searches a script's source for reads of ``p.grad``.
"""

import sys

from torch import nn

from benchmarks.workloads.large_mlp import train


def print_norm(model: nn.Module) -> None:
    print("norm", sum(p.grad.norm().item() ** 2 for p in model.parameters() if p.grad is not None) ** 0.5)


if __name__ == "__main__":
    train(sys.argv[1], *map(int, sys.argv[2:]), after_backward=print_norm)
