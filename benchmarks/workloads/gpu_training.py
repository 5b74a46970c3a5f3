"""The trainings that ``benchmarks.gpu`` measures, and the life of one of their processes.

python -m benchmarks.workloads.gpu_training WAY JOB RANK SOCKET
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from resource import RUSAGE_SELF, getrusage
from typing import Literal

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn, optim

from benchmarks.harness.slices import die_with_the_benchmark, listen
from benchmarks.workloads.jobs import Gpt


class _Bottleneck(nn.Module):
    """He et al. 2015, with the stride in the 3x3 convolution."""

    def __init__(self, before: int, width: int, stride: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            *_convolution(before, width, 1),
            nn.ReLU(inplace=True),
            *_convolution(width, width, 3, stride),
            nn.ReLU(inplace=True),
            *_convolution(width, 4 * width, 1),
        )
        is_same = stride == 1 and before == 4 * width
        self.shortcut = nn.Identity() if is_same else nn.Sequential(*_convolution(before, 4 * width, 1, stride))

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.layers(x) + self.shortcut(x), inplace=True)


def _convolution(before: int, after: int, size: int, stride: int = 1) -> tuple[nn.Module, nn.Module]:
    return nn.Conv2d(before, after, size, stride, size // 2, bias=False), nn.BatchNorm2d(after)


def resnet(blocks: tuple[int, ...]) -> nn.Module:
    """ResNet-50 has (3, 4, 6, 3) blocks."""
    layers = [*_convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    before = 64
    for stage, count in enumerate(blocks):
        for number in range(count):
            layers.append(_Bottleneck(before, 64 << stage, 2 if stage and not number else 1))
            before = 256 << stage
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(before, 1000))


def gpt(vocabulary: int, length: int, width: int, heads: int, layers: int) -> nn.Module:
    """GPT-2 has (50257, 1024, 768, 12, 12)."""
    model = Gpt(vocabulary, length, width, heads, layers)
    nn.init.normal_(model.tokens.weight, std=0.02)
    model.head[1].weight = model.tokens.weight
    return model


@dataclass(frozen=True)
class Job:
    description: str
    model: Callable[[], nn.Module]
    batch: Callable[[], tuple[Tensor, Tensor]]


def _text(samples: int, vocabulary: int, length: int) -> tuple[Tensor, Tensor]:
    ids = torch.randint(vocabulary, (samples, length + 1))
    return ids[:, :-1].contiguous(), ids[:, 1:].flatten()


def _images(samples: int, size: int) -> tuple[Tensor, Tensor]:
    return torch.randn(samples, 3, size, size), torch.randint(1000, (samples,))


JOBS = {
    "gpt": Job(
        "GPT-2 of 124M parameters, 8 x 1024 tokens, bf16",
        lambda: gpt(50257, 1024, 768, 12, 12),
        lambda: _text(8, 50257, 1024),
    ),
    "resnet": Job("ResNet-50, 64 images, bf16", lambda: resnet((3, 4, 6, 3)), lambda: _images(64, 224)),
    "gpt-small": Job("a tiny GPT", lambda: gpt(64, 16, 32, 2, 2), lambda: _text(2, 64, 16)),
    "resnet-small": Job("a tiny ResNet", lambda: resnet((1, 1)), lambda: _images(2, 32)),
}
WAYS: dict[str, Literal["apart", "ddp", "paceline"]] = {"plain": "apart", "ddp": "ddp", "paceline": "paceline"}


def main(way: str, job: str, rank: int, path: str) -> None:
    die_with_the_benchmark()
    workers, device = int(os.environ["GPU_WORKERS"]), os.environ["GPU_DEVICE"]
    if way == "paceline":
        import paceline

        paceline.launch(_train, (way, job, path), workers=workers, run_dir=Path(f"{path}.runs"), watch=lambda _: None)
        return
    if device == "cuda":
        torch.cuda.set_device(rank)
    if way == "ddp":
        backend = "nccl" if device == "cuda" else "gloo"
        dist.init_process_group(backend, init_method=f"file://{path}.store", rank=rank, world_size=workers)
    _train(rank, way, job, path)
    if way == "ddp":
        dist.destroy_process_group()


def _train(rank: int, way: str, job: str, path: str) -> None:
    """Trains slices as the benchmark asks for them. Writes the most memory of its device that they took to a file."""
    device = os.environ["GPU_DEVICE"]
    torch.manual_seed(0)
    model = JOBS[job].model().to(device)
    optimizer = optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    if way == "ddp":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    elif way == "paceline":
        import paceline

        model, optimizer = paceline.init().wrap(model, optimizer)
    inputs, target = (tensor.to(device) for tensor in JOBS[job].batch())

    def step() -> None:
        with torch.autocast(device, torch.bfloat16):
            loss = F.cross_entropy(model(inputs), target)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    def finish() -> None:
        if device == "cuda":
            torch.cuda.synchronize()
            most = torch.cuda.max_memory_allocated()
        else:
            most = 1024 * getrusage(RUSAGE_SELF).ru_maxrss
        Path(f"{path}.{rank}.bytes").write_text(str(most))

    listen(step, sum(p.numel() * p.element_size() for p in model.parameters()), path, finish=finish)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), sys.argv[4])
