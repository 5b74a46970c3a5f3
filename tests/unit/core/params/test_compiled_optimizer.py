"""Steps by compiled code that saves as it goes: killed anywhere, whoever goes on comes to the same bits."""

from __future__ import annotations

import mmap
import os
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import optim

from paceline.core.params import compiled_optimizer
from paceline.core.params.average import LazyAverage, write_weighted_sum
from paceline.core.params.compiled import UnaveragedGradients
from paceline.core.params.compiled_optimizer import BACKUP_BYTES
from paceline.core.params.undo_buffer import HEADER_WORDS, UndoBuffer, backup_size_bytes
from tests.support.params.shards import (
    PushedGradient,
    ShardedJob,
    all_state,
    assert_same_bits,
    assert_same_state,
    flat_vectors,
)

pytestmark = pytest.mark.skipif(
    not compiled_optimizer._c_step_matches_torch(), reason="not compiled, or torch steps to other bits here"
)
BLOCK = 64
SIZES = (192, 64, 64, 256)


OPTIMIZERS: dict[str, Callable[[Any], optim.Optimizer]] = {
    "adamw": lambda p: optim.AdamW(p, lr=0.01, fused=True),
    "momentum": lambda p: optim.SGD(p, lr=0.01, momentum=0.9, nesterov=True, weight_decay=0.1, fused=True),
    "sgd": lambda p: optim.SGD(p, lr=0.01, fused=True),
}
STATE_KEYS = {"adamw": ("exp_avg", "exp_avg_sq"), "momentum": ("momentum_buffer",), "sgd": ()}


@dataclass
class StepHarness:
    """Parameters and state of an optimizer, an undo's word and room, all of which can be put back."""

    optimizer: optim.Optimizer
    tensors: list[torch.Tensor]  # parameters, means, squares; then what counts steps
    word: torch.Tensor
    saved: torch.Tensor

    @staticmethod
    def begin(kind: str) -> StepHarness:
        chance = torch.Generator().manual_seed(3)
        params = [torch.randn(size, generator=chance) for size in SIZES]
        optimizer = OPTIMIZERS[kind]([{"params": params[:2]}, {"params": params[2:], "lr": 0.1}])
        for param in params:
            state = {name: torch.rand(param.shape, generator=chance) for name in STATE_KEYS[kind]}
            optimizer.state[param] = state | ({"step": torch.tensor(4.0)} if kind == "adamw" else {})
        counts = ["step"] if kind == "adamw" else []
        values = [optimizer.state[param][key] for key in (*STATE_KEYS[kind], *counts) for param in params]
        return StepHarness(
            optimizer, [*params, *values], torch.ones(1, dtype=torch.int64), torch.zeros(BACKUP_BYTES // 4)
        )

    def step(self, gradients: Sequence[torch.Tensor]) -> None:
        kernel = compiled_optimizer.find_compiled_step(self.optimizer)
        assert kernel is not None
        kernel(UnaveragedGradients([[gradients]]), self.word.data_ptr(), self.saved.data_ptr())


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_step_recovers_from_kill_in_any_block(optimizer: str) -> None:
    """Memory as a dead process leaves it: blocks before are stepped, of the one in progress any values, none behind."""
    chance = torch.Generator().manual_seed(4)
    gradients = [torch.randn(size, generator=chance) for size in SIZES]
    whole = StepHarness.begin(optimizer)
    whole.step(gradients)
    blocks = [(param, start) for param, size in enumerate(SIZES) for start in range(0, size, BLOCK)]
    assert int(whole.word) == 1 + len(blocks)
    for number, (param, start) in enumerate(blocks):
        dead = StepHarness.begin(optimizer)
        before = [tensor.clone() for tensor in dead.tensors]
        for kind in range(1 + len(STATE_KEYS[optimizer])):
            own = slice(kind * len(SIZES), (kind + 1) * len(SIZES))
            for place, (tensor, done) in enumerate(zip(dead.tensors[own], whole.tensors[own], strict=True)):
                end = len(tensor) if place < param else start if place == param else 0
                tensor[:end] = done[:end]
            tensor, done = dead.tensors[own][param], whole.tensors[own][param]
            room = dead.saved.view(2, 3, BLOCK)[(number + 1) % 2, kind]
            size = len(tensor[start : start + BLOCK])
            room[:size] = before[own][param][start : start + size]
            is_stepped = torch.rand(size, generator=chance) < 0.5
            tensor[start : start + size][is_stepped] = done[start : start + size][is_stepped]
        dead.word.fill_(number + 2)
        dead.step(gradients)
        assert_same_bits(dead.tensors, whole.tensors)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("hosts", [[1], [2], [3], [1, 1], [2, 1], [1, 3]])
def test_fused_average_and_step_is_bitwise_identical(hosts: list[int], optimizer: str) -> None:
    """As what torch has averaged before."""
    chance = torch.Generator().manual_seed(5)
    counts = iter([1.0, 3.0, 2.0, 5.0])
    sources = [[[torch.randn(size, generator=chance) for size in SIZES] for _ in range(n)] for n in hosts]
    weights = [[next(counts) for _ in range(n)] for n in hosts]

    def stepped(given: Sequence[Any], counted: Sequence[float], factors: Sequence[float]) -> ShardedJob:
        job = ShardedJob(OPTIMIZERS[optimizer], [torch.linspace(-1, 1, size) for size in SIZES])
        (shard,) = job.shards(1)
        for _ in range(3):  # the first is torch's, as there is no state yet
            shard.set_gradient_average(given, counted, factors)
            shard.update_shard(None, None)
        return job

    table = ShardedJob(optim.AdamW, [torch.zeros(size) for size in SIZES]).table
    pushed = [[PushedGradient(flat_vectors(table, one)) for one in host] for host in sources]
    totals = [sum(host) for host in weights]
    averages = [LazyAverage(host, [w / t for w in own]) for host, own, t in zip(pushed, weights, totals, strict=True)]
    as_one = pushed[0] if len(hosts) == 1 else averages
    counted = weights[0] if len(hosts) == 1 else totals
    factors = [0.7] * len(counted)

    before = [_average(host, own) for host, own in zip(sources, weights, strict=True)]
    whole = before[0] if len(hosts) == 1 else _average(before, totals)
    expected = stepped([PushedGradient(flat_vectors(table, whole))], [1.0], [0.7])
    assert_same_bits(stepped(as_one, counted, factors).values(), expected.values())


def _average(gradients: Sequence[Sequence[torch.Tensor]], weights: Sequence[float]) -> list[torch.Tensor]:
    if len(gradients) == 1:
        return list(gradients[0])
    averaged = [torch.empty_like(one) for one in gradients[0]]
    for place, total in enumerate(averaged):
        write_weighted_sum(total, [one[place] for one in gradients], [weight / sum(weights) for weight in weights])
    return averaged


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_step_recovers_from_sigkill(optimizer: str) -> None:
    """A process steps shared memory again and again; what it has begun is gone on with here, until that was the midst
    of a chunk three times."""
    gradient = [torch.linspace(-1, 1, 200_000).cos(), torch.linspace(-1, 1, 77)]

    def begin() -> tuple[ShardedJob, memoryview, torch.Tensor]:
        job = ShardedJob(OPTIMIZERS[optimizer], [g.sin() for g in gradient], block=2**18)
        size = backup_size_bytes(job.table, job.state.layout, job.chunk_bytes)
        words = memoryview(mmap.mmap(-1, 8 * HEADER_WORDS)).cast("q")
        area = torch.frombuffer(mmap.mmap(-1, size), dtype=torch.uint8)
        for tensor in (*job.vectors.values(), job.state.block_has_state):
            tensor.share_memory_()
        return job, words, area

    def step(job: ShardedJob, words: memoryview, area: torch.Tensor, number: int) -> None:
        (shard,) = job.shards(1)
        shard.set_gradient_average([PushedGradient(flat_vectors(job.table, gradient))], [1.0])
        shard.update_shard(None, None, undo=UndoBuffer(words, area), step=number)

    torn = tries = 0
    while torn < 3:
        job, words, area = begin()
        child = os.fork()
        if not child:
            torch.set_num_threads(1)
            number = 1
            while True:
                step(job, words, area, number)
                number += 1
        tries += 1
        while words[0] < 3 or words[3] < 100 * tries % 3000:
            os.sched_yield()
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        number = words[0]
        torn += words[1] % 2
        step(job, words, area, number)
        expected, *rest = begin()
        for one in range(1, number + 1):
            step(expected, *rest, one)
        assert_same_bits(job.values(), expected.values())
        assert_same_state(all_state(job), all_state(expected))


def test_unsupported_step_falls_back_to_torch() -> None:
    tensors = [torch.ones(64)]
    made = [
        optim.AdamW(tensors, fused=True),  # without state
        optim.AdamW(tensors),
        optim.Adam(tensors, fused=True, amsgrad=True),
        optim.Adam([torch.ones(64, dtype=torch.float64)], fused=True),
        type("Own", (optim.Adam,), {})(tensors, fused=True),
    ]
    for optimizer in made[1:]:
        for tensor in optimizer.param_groups[0]["params"]:
            tensor.grad = torch.ones_like(tensor)
        optimizer.step()
    assert [compiled_optimizer.find_compiled_step(optimizer) for optimizer in made] == [None] * len(made)
    made[0].step()
    assert compiled_optimizer.find_compiled_step(made[0]) is not None


SUPPORTED: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sgd": lambda p: optim.SGD(p, lr=0.1, weight_decay=0.01, maximize=True, fused=True),
    "momentum": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True, fused=True),
    "adam": lambda p: optim.Adam(p, lr=0.01, weight_decay=0.1, betas=(0.8, 0.9), fused=True),
    "adam, decoupled": lambda p: optim.Adam(p, lr=0.01, weight_decay=0.1, decoupled_weight_decay=True, fused=True),
    "adamw": lambda p: optim.AdamW(p, lr=0.01, eps=1e-3, fused=True),
}
if "decoupled_weight_decay" not in optim.Adam([torch.ones(1)]).defaults:  # PyTorch 2.6
    del SUPPORTED["adam, decoupled"]
if compiled_optimizer._c_step_matches_torch() and compiled_optimizer._c_step_matches_unfused_sgd():
    SUPPORTED["sgd, not fused"] = lambda p: optim.SGD(p, lr=0.1, maximize=True)
UNSUPPORTED: dict[str, Callable[[Any], optim.Optimizer]] = {
    "amsgrad": lambda p: optim.Adam(p, lr=0.01, amsgrad=True, maximize=True, fused=True),
    "not fused": lambda p: optim.AdamW(p, lr=0.01),
    "momentum, not fused": lambda p: optim.SGD(p, lr=0.1, momentum=0.9),
    "one group not fused": lambda p: optim.Adam([{"params": p[:1], "fused": True}, {"params": p[1:]}], lr=0.1),
    "another class": lambda p: optim.Adagrad(p, lr=0.1, fused=True),
    "a class of the user's": lambda p: type("Own", (optim.AdamW,), {})(p, lr=0.01, fused=True),
}


def parameters() -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(size, generator=generator) for size in (256, 64, 64)]


def gradients(step: int, like: list[torch.Tensor]) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(step)
    return [torch.randn(one.shape, generator=generator) for one in like]


def torch_step(optimizer: optim.Optimizer, tensors: list[torch.Tensor], step: int) -> None:
    for tensor, gradient in zip(tensors, gradients(step, tensors), strict=True):
        tensor.grad = gradient
    optimizer.step()


@pytest.mark.parametrize("in_groups", [False, True])
@pytest.mark.parametrize("name", SUPPORTED)
def test_kernel_matches_torch_step_bitwise(name: str, *, in_groups: bool) -> None:
    """After a first step by torch, which makes the state; the settings are changed on the way."""
    results = []
    for direct in (False, True):
        tensors = parameters()
        groups = [{"params": tensors[:2]}, {"params": tensors[2:], "lr": 0.3}] if in_groups else tensors
        optimizer = SUPPORTED[name](groups)
        torch_step(optimizer, tensors, 0)
        kernel = compiled_optimizer.find_compiled_step(optimizer)
        assert kernel is not None
        for step in range(1, 5):
            optimizer.param_groups[0]["lr"] *= 0.5
            optimizer.param_groups[0]["weight_decay"] += 0.1
            if direct:
                kernel.load_hyperparameters()
                kernel(UnaveragedGradients([[gradients(step, tensors)]]))
            else:
                torch_step(optimizer, tensors, step)
        results.append([*tensors, *(v for t in tensors for v in optimizer.state[t].values() if v is not None)])
    for one, other in zip(*results, strict=True):
        assert torch.equal(one, other)


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_optimizer_has_no_kernel(name: str) -> None:
    tensors = parameters()
    optimizer = UNSUPPORTED[name](tensors)
    torch_step(optimizer, tensors, 0)
    assert compiled_optimizer.find_compiled_step(optimizer) is None


@pytest.mark.parametrize("name", ["adamw", "momentum"])
def test_no_kernel_until_all_tensors_have_state(name: str) -> None:
    tensors = parameters()
    optimizer = SUPPORTED[name](tensors)
    assert compiled_optimizer.find_compiled_step(optimizer) is None


def test_optimizer_with_grad_scale_has_no_kernel() -> None:
    tensors = parameters()
    optimizer = SUPPORTED["adamw"](tensors)
    torch_step(optimizer, tensors, 0)
    optimizer.grad_scale = torch.tensor(2.0)  # type: ignore[attr-defined]
    assert compiled_optimizer.find_compiled_step(optimizer) is None
