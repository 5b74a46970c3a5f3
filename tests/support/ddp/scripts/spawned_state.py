"""Changes its process before two calls of ``mp.spawn``. Each rank and the parent write what they see."""

import json
import logging
import os
import sys
from pathlib import Path

import faults
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

logging.getLogger("top").addHandler(logging.NullHandler())
torch.backends.cudnn.deterministic = True
torch.manual_seed(5)


def describe(name, **more):
    names = ("MAX_TOKENS", "SERVICE_TOKEN", "HEADER", "DATABASE", "QUICK", "SET_BY_RANK", "SET_BY_LIBRARY")
    cudnn = torch.backends.cudnn
    seen = {
        "variables": {name: os.getenv(name) for name in names},
        "path": [os.path.relpath(sys.path[0]), sys.path[-1]],
        "args": sys.argv[1:],
        "flags": [torch.get_float32_matmul_precision(), cudnn.benchmark, cudnn.deterministic, cudnn.allow_tf32],
        "gradients": torch.is_grad_enabled(),
        "handlers": [[type(each).__name__ for each in logging.getLogger(name).handlers] for name in ("", "top", "lib")],
        "random": torch.rand(1).item(),
    }
    Path(f"seen-{name}.json").write_text(json.dumps(seen | more))


def train(rank, call):
    token = os.environ["SERVICE_TOKEN"]
    os.environ["RANK"] = str(rank)
    logging.basicConfig(filename=f"log-{call}-{rank}")
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store-{call}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(6 * call, 6 * call + 6):
        optimizer.zero_grad()
        model(torch.ones(2, 2)).mean().backward()
        faults.point("before_step", step)
        optimizer.step()
    describe(f"{call}-{rank}", token=token)
    os.environ["SET_BY_RANK"] = "1"
    sys.argv.append("rank")
    sys.path.append("rank")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    logging.basicConfig()
    sys.path[:] = [os.path.abspath("first"), *sys.path, "last"]
    os.environ.pop("QUICK", None)
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.benchmark = True
    torch.set_grad_enabled(False)
    for call in range(2):
        text = f"hidden{1234}-{call}"
        sys.argv += ["--login", text]
        os.environ.update(MAX_TOKENS="64", SERVICE_TOKEN=text, HEADER=f"Bearer {text}")
        os.environ["DATABASE"] = f"db://me:hidden{1234}@localhost"
        mp.spawn(train, (call,), 2)
    describe("parent")
