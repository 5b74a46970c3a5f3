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

from paceline.core.params import steps
from paceline.core.params.average import Average, average_into
from paceline.core.params.compiled import Unaveraged
from paceline.core.params.steps import SAVED_BYTES
from paceline.core.params.undo import HEADER_WORDS, Undo, area_bytes
from tests.support.params.shards import Given, Job, all_state, assert_same_bits, assert_same_state, vectors_of

pytestmark = pytest.mark.skipif(not steps._matches_torch(), reason="not compiled, or torch steps to other bits here")
BLOCK = 64
SIZES = (192, 64, 64, 256)


MADE: dict[str, Callable[[Any], optim.Optimizer]] = {
    "adamw": lambda p: optim.AdamW(p, lr=0.01, fused=True),
    "momentum": lambda p: optim.SGD(p, lr=0.01, momentum=0.9, nesterov=True, weight_decay=0.1, fused=True),
    "sgd": lambda p: optim.SGD(p, lr=0.01, fused=True),
}
KEPT = {"adamw": ("exp_avg", "exp_avg_sq"), "momentum": ("momentum_buffer",), "sgd": ()}


@dataclass
class Stepped:
    """Parameters and state of an optimizer, an undo's word and room, all of which can be put back."""

    optimizer: optim.Optimizer
    tensors: list[torch.Tensor]  # parameters, means, squares; then what counts steps
    word: torch.Tensor
    saved: torch.Tensor

    @staticmethod
    def begin(kind: str) -> Stepped:
        chance = torch.Generator().manual_seed(3)
        params = [torch.randn(size, generator=chance) for size in SIZES]
        optimizer = MADE[kind]([{"params": params[:2]}, {"params": params[2:], "lr": 0.1}])
        for param in params:
            state = {name: torch.rand(param.shape, generator=chance) for name in KEPT[kind]}
            optimizer.state[param] = state | ({"step": torch.tensor(4.0)} if kind == "adamw" else {})
        counts = ["step"] if kind == "adamw" else []
        values = [optimizer.state[param][key] for key in (*KEPT[kind], *counts) for param in params]
        return Stepped(optimizer, [*params, *values], torch.ones(1, dtype=torch.int64), torch.zeros(SAVED_BYTES // 4))

    def step(self, gradients: Sequence[torch.Tensor]) -> None:
        kernel = steps.find(self.optimizer)
        assert kernel is not None
        kernel(Unaveraged([[gradients]]), self.word.data_ptr(), self.saved.data_ptr())


@pytest.mark.parametrize("optimizer", MADE)
def test_killed_in_any_block_of_values(optimizer: str) -> None:
    """Memory as a dead process leaves it: blocks before are stepped, of the one in progress any values, none behind."""
    chance = torch.Generator().manual_seed(4)
    gradients = [torch.randn(size, generator=chance) for size in SIZES]
    whole = Stepped.begin(optimizer)
    whole.step(gradients)
    blocks = [(param, start) for param, size in enumerate(SIZES) for start in range(0, size, BLOCK)]
    assert int(whole.word) == 1 + len(blocks)
    for number, (param, start) in enumerate(blocks):
        dead = Stepped.begin(optimizer)
        before = [tensor.clone() for tensor in dead.tensors]
        for kind in range(1 + len(KEPT[optimizer])):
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


@pytest.mark.parametrize("optimizer", MADE)
@pytest.mark.parametrize("hosts", [[1], [2], [3], [1, 1], [2, 1], [1, 3]])
def test_what_is_averaged_as_it_is_stepped_comes_to_the_same_bits(hosts: list[int], optimizer: str) -> None:
    """As what torch has averaged before."""
    chance = torch.Generator().manual_seed(5)
    counts = iter([1.0, 3.0, 2.0, 5.0])
    sources = [[[torch.randn(size, generator=chance) for size in SIZES] for _ in range(n)] for n in hosts]
    weights = [[next(counts) for _ in range(n)] for n in hosts]

    def stepped(given: Sequence[Any], counted: Sequence[float], factors: Sequence[float]) -> Job:
        job = Job(MADE[optimizer], [torch.linspace(-1, 1, size) for size in SIZES])
        (shard,) = job.shards(1)
        for _ in range(3):  # the first is torch's, as there is no state yet
            shard.average(given, counted, factors)
            shard.update_shard(None, None)
        return job

    table = Job(optim.AdamW, [torch.zeros(size) for size in SIZES]).table
    pushed = [[Given(vectors_of(table, one)) for one in host] for host in sources]
    totals = [sum(host) for host in weights]
    averages = [Average(host, [w / t for w in own]) for host, own, t in zip(pushed, weights, totals, strict=True)]
    as_one = pushed[0] if len(hosts) == 1 else averages
    counted = weights[0] if len(hosts) == 1 else totals
    factors = [0.7] * len(counted)

    before = [_average(host, own) for host, own in zip(sources, weights, strict=True)]
    whole = before[0] if len(hosts) == 1 else _average(before, totals)
    expected = stepped([Given(vectors_of(table, whole))], [1.0], [0.7])
    assert_same_bits(stepped(as_one, counted, factors).values(), expected.values())


def _average(gradients: Sequence[Sequence[torch.Tensor]], weights: Sequence[float]) -> list[torch.Tensor]:
    if len(gradients) == 1:
        return list(gradients[0])
    averaged = [torch.empty_like(one) for one in gradients[0]]
    for place, total in enumerate(averaged):
        average_into(total, [one[place] for one in gradients], [weight / sum(weights) for weight in weights])
    return averaged


@pytest.mark.parametrize("optimizer", MADE)
def test_killed_by_the_kernel_at_some_moment(optimizer: str) -> None:
    """A process steps shared memory again and again; what it has begun is gone on with here, until that was the midst
    of a chunk three times."""
    gradient = [torch.linspace(-1, 1, 200_000).cos(), torch.linspace(-1, 1, 77)]

    def begin() -> tuple[Job, memoryview, torch.Tensor]:
        job = Job(MADE[optimizer], [g.sin() for g in gradient], block=2**18)
        size = area_bytes(job.table, job.state.plan, job.chunk_bytes)
        words = memoryview(mmap.mmap(-1, 8 * HEADER_WORDS)).cast("q")
        area = torch.frombuffer(mmap.mmap(-1, size), dtype=torch.uint8)
        for tensor in (*job.vectors.values(), job.state.present):
            tensor.share_memory_()
        return job, words, area

    def step(job: Job, words: memoryview, area: torch.Tensor, number: int) -> None:
        (shard,) = job.shards(1)
        shard.average([Given(vectors_of(job.table, gradient))], [1.0])
        shard.update_shard(None, None, undo=Undo(words, area), number=number)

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


def test_what_it_does_not_do_is_left_to_torch() -> None:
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
    assert [steps.find(optimizer) for optimizer in made] == [None] * len(made)
    made[0].step()
    assert steps.find(made[0]) is not None


KNOWN: dict[str, Callable[[Any], optim.Optimizer]] = {
    "sgd": lambda p: optim.SGD(p, lr=0.1, weight_decay=0.01, maximize=True, fused=True),
    "momentum": lambda p: optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True, fused=True),
    "adam": lambda p: optim.Adam(p, lr=0.01, weight_decay=0.1, betas=(0.8, 0.9), fused=True),
    "adam, decoupled": lambda p: optim.Adam(p, lr=0.01, weight_decay=0.1, decoupled_weight_decay=True, fused=True),
    "adamw": lambda p: optim.AdamW(p, lr=0.01, eps=1e-3, fused=True),
}
if "decoupled_weight_decay" not in optim.Adam([torch.ones(1)]).defaults:  # PyTorch 2.6
    del KNOWN["adam, decoupled"]
if steps._matches_torch() and steps._matches_plain_sgd():
    KNOWN["sgd, not fused"] = lambda p: optim.SGD(p, lr=0.1, maximize=True)
UNKNOWN: dict[str, Callable[[Any], optim.Optimizer]] = {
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


def step_as_torch(optimizer: optim.Optimizer, tensors: list[torch.Tensor], step: int) -> None:
    for tensor, gradient in zip(tensors, gradients(step, tensors), strict=True):
        tensor.grad = gradient
    optimizer.step()


@pytest.mark.parametrize("in_groups", [False, True])
@pytest.mark.parametrize("name", KNOWN)
def test_the_kernel_leaves_the_bits_of_the_step(name: str, *, in_groups: bool) -> None:
    """After a first step by torch, which makes the state; the settings are changed on the way."""
    results = []
    for direct in (False, True):
        tensors = parameters()
        groups = [{"params": tensors[:2]}, {"params": tensors[2:], "lr": 0.3}] if in_groups else tensors
        optimizer = KNOWN[name](groups)
        step_as_torch(optimizer, tensors, 0)
        kernel = steps.find(optimizer)
        assert kernel is not None
        for step in range(1, 5):
            optimizer.param_groups[0]["lr"] *= 0.5
            optimizer.param_groups[0]["weight_decay"] += 0.1
            if direct:
                kernel(Unaveraged([[gradients(step, tensors)]]))
            else:
                step_as_torch(optimizer, tensors, step)
        results.append([*tensors, *(v for t in tensors for v in optimizer.state[t].values() if v is not None)])
    for one, other in zip(*results, strict=True):
        assert torch.equal(one, other)


@pytest.mark.parametrize("name", UNKNOWN)
def test_what_is_not_known_to_be_the_kernel_alone_has_none(name: str) -> None:
    tensors = parameters()
    optimizer = UNKNOWN[name](tensors)
    step_as_torch(optimizer, tensors, 0)
    assert steps.find(optimizer) is None


@pytest.mark.parametrize("name", ["adamw", "momentum"])
def test_there_is_no_kernel_before_all_tensors_have_state(name: str) -> None:
    tensors = parameters()
    optimizer = KNOWN[name](tensors)
    assert steps.find(optimizer) is None


def test_an_optimizer_with_a_scale_of_a_scaler_has_none() -> None:
    tensors = parameters()
    optimizer = KNOWN["adamw"](tensors)
    step_as_torch(optimizer, tensors, 0)
    optimizer.grad_scale = torch.tensor(2.0)  # type: ignore[attr-defined]
    assert steps.find(optimizer) is None
