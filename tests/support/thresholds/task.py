"""A model of any size and its training step, in plain PyTorch. The scripts and the oracle share them."""

import argparse
import json
import os
import signal
import time

import torch
from torch import nn

BATCH_SIZE = 4
MAX_SAMPLES = 128
COPIED_EPOCH = 2  # the scripts keep a copy of the weights after this epoch, as of a best model
RESCALED_EPOCH = 7  # its gradients change after backward, so buckets that were sent early are sent again
_LOOPS = ("plain", "accumulates", "plain", "clips", "skips_layer", "zeroes_in_place")


class Model(nn.Module):
    """Two square layers have nearly all bytes. The embedding's gradient is mostly zeros."""

    def __init__(self, width: int, *, is_frozen: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(MAX_SAMPLES, width)
        self.first = nn.Linear(width, width).requires_grad_(not is_frozen)
        self.second = nn.Linear(width, width).requires_grad_(not is_frozen)
        self.head = nn.Linear(width, 1)

    def forward(self, samples: torch.Tensor, *, skips_layer: bool) -> torch.Tensor:
        hidden = self.first(self.embedding(samples)).tanh()
        return self.head(hidden if skips_layer else self.second(hidden).tanh())[:, 0]


class RepeatingSampler(torch.utils.data.Sampler):
    """Yields each sample ``num_draws`` times, in a random order."""

    def __init__(self, num_samples: int, num_draws: int) -> None:
        self._indices = torch.arange(num_samples).repeat(num_draws)

    def __len__(self) -> int:
        return len(self._indices)

    def __iter__(self):
        return iter(self._indices[torch.randperm(len(self))].tolist())


def make_optimizer(model: Model, name: str) -> torch.optim.Optimizer:
    """A large ``eps`` keeps the rounding errors of tiny gradients from becoming whole steps."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    lr = 0.5 / model.head.in_features
    if name == "sgd":
        return torch.optim.SGD(trained, lr=lr, momentum=0.9)
    return {"adam": torch.optim.Adam, "rmsprop": torch.optim.RMSprop}[name](trained, lr=lr / 20, eps=1e-2)


def compute_gradients(model: nn.Module, samples: torch.Tensor, epoch: int) -> None:
    """Epochs take turns among the usual forms of a training loop."""
    loop = _LOOPS[(epoch - 1) % len(_LOOPS)]
    model.zero_grad(set_to_none=loop != "zeroes_in_place")
    for part in samples.chunk(2 if loop == "accumulates" else 1):
        errors = model(part, skips_layer=loop == "skips_layer") - part.sin()
        (errors.square().sum() / len(samples)).backward()
    if loop == "clips":
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)


def rescale_gradients(model: nn.Module, epoch: int) -> None:
    if epoch == RESCALED_EPOCH:
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(0.5)


def measure_gradient(model: Model) -> float:
    return float(model.first.weight.grad.double().norm())


def copy_weights(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in model.state_dict().items()}


def count_summed_values(width: int) -> int:
    """Returns the length of the tensor that the script passes to ``run.sum``. It grows with the model."""
    return min(width**2, 100_000)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("shared", type=lambda word: word.removeprefix("at:"))
    for name in ("width", "samples", "epochs", "kill-epoch", "stop-epoch", "draws"):
        parser.add_argument(f"--{name}", type=int, default=0)
    parser.add_argument("--optimizer")
    parser.add_argument("--frozen", action="store_true")
    parser.add_argument("--reads-gradients", action="store_true")
    return parser.parse_args()


def cause_faults(args: argparse.Namespace, epoch: int, batch_index: int, rank: int) -> None:
    """Kills worker 1, or lets worker 0 wait for a Ctrl-C. The checks' forks never reach an epoch's second batch."""
    if os.path.exists(f"{args.shared}/slow"):
        time.sleep(3)  # stands for the computing of a larger batch
    if (epoch, batch_index, rank) == (args.kill_epoch, 1, 1) and _create_once(f"{args.shared}/killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    if (epoch, batch_index, rank) == (args.stop_epoch, 1, 0) and _create_once(f"{args.shared}/paused"):
        while not os.path.exists(f"{args.shared}/released"):
            time.sleep(0.05)


def _create_once(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


def record_step(shared: str, model: nn.Module, **fields: object) -> None:
    """Uses ``os.open``, since paceline keeps a restarted script from appending to its files with ``open``."""
    checksum = sum(int(parameter.detach().view(torch.int32).sum(dtype=torch.int32)) for parameter in model.parameters())
    descriptor = os.open(f"{shared}/steps.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{json.dumps({'checksum': checksum, **fields})}\n".encode())
    os.close(descriptor)


def record_paths(shared: str, rank: int, paths: list[str]) -> None:
    if _create_once(path := f"{shared}/paths-{rank}"):
        descriptor = os.open(path, os.O_WRONLY)
        os.write(descriptor, " ".join(paths).encode())
        os.close(descriptor)
