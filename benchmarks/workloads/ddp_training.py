"""The script that ``ddp_scripts.py`` starts under torchrun and under paceline, unchanged: ``JOB SOCKET``.

Each rank trains up to the step in the file ``SOCKET.limit``, and then waits for a byte from the socket.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.workloads.sharded_training import SHARDED_KINDS, train_sharded

NUMBER = struct.Struct("=Q")


class StepGate:
    def __init__(self, path: str) -> None:
        self._socket, self._limit_file = socket.socket(socket.AF_UNIX), Path(f"{path}.limit")
        self._step = self._limit = 0
        self._socket.connect(path)

    def after_step(self) -> None:
        self._step += 1
        if self._step < self._limit:
            return
        self._limit = int(self._limit_file.read_text())
        if self._step == self._limit:
            self._socket.sendall(NUMBER.pack(os.getpid()))
            if not self._socket.recv(1):
                sys.exit(0)


def train_job(name: str, gate: StepGate) -> None:
    """Trains a job of ``jobs.py`` on batches that are made once."""
    from benchmarks.workloads.jobs import JOBS, make_step

    dist.init_process_group("gloo")
    job = JOBS[name]
    model = DistributedDataParallel(job.model())
    optimizer, batches = job.optimizer(model, False), job.batches(dist.get_rank())
    for number in count():
        make_step(job, model, optimizer, [batches[number % len(batches)]])()
        gate.after_step()


def train_epochs(gate: StepGate) -> None:
    """Trains a tiny model for many epochs of 500 steps."""
    dist.init_process_group("gloo")
    data = TensorDataset(torch.randn(4000, 8), torch.randn(4000, 1))
    sampler = DistributedSampler[Any](data)
    loader, model = DataLoader(data, 4, sampler=sampler), DistributedDataParallel(nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    for epoch in count():
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            gate.after_step()


def train_with_trainer(gate: StepGate, width: int, num_layers: int, length: int) -> None:
    import transformers

    class GateCallback(transformers.TrainerCallback):  # type: ignore[misc, unused-ignore]
        def on_step_end(self, *_: Any, **__: Any) -> None:
            gate.after_step()

    library: Any = transformers
    config = library.GPT2Config(vocab_size=256, n_positions=length, n_embd=width, n_layer=num_layers, n_head=4)
    samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(256, (8000, length))]
    arguments = library.TrainingArguments(
        per_device_train_batch_size=4,
        max_steps=10**9,
        learning_rate=1e-6,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        use_cpu=True,
    )
    library.Trainer(
        library.GPT2LMHeadModel(config), arguments, train_dataset=samples, callbacks=[GateCallback()]
    ).train()


def main(name: str, path: str) -> None:
    torch.manual_seed(0)
    gate = StepGate(path)
    if name == "trainer":
        train_with_trainer(gate, width=256, num_layers=4, length=64)
    elif name == "tiny_trainer":
        train_with_trainer(gate, width=8, num_layers=1, length=4)
    elif name in SHARDED_KINDS:
        train_sharded(name, gate.after_step)
    elif name == "tiny":
        train_epochs(gate)
    else:
        train_job(name, gate)


if __name__ == "__main__":
    main(*sys.argv[1:])
