"""Shards against their oracles: the weighted mean in float64, and torch's own optimizer over the whole parameters."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import optim

from paceline.core.params import optimizers
from paceline.core.params.dense_chunk import OptimizerStepTarget
from paceline.core.params.flat_layout import FlatLayout, ParameterEntry
from paceline.core.params.optimizer_state import OptimizerStateLayout, SharedOptimizerState
from paceline.core.params.param_shard import ParamShard
from paceline.protocol.partition import ParamSlice, group_into_shards
from tests.support.params.shards import (
    OPTIMIZERS,
    SHAPES,
    PushedGradient,
    ShardedJob,
    Vectors,
    all_state,
    assert_same_bits,
    assert_same_state,
    flat_vectors,
    initial_tensors,
    tensors,
)


def step_all(
    shards: Sequence[ParamShard], gradients: list[Vectors], weights: list[float], mask: bytes | None = None
) -> None:
    for shard in shards:
        shard.set_gradient_average([PushedGradient(gradient) for gradient in gradients], weights)
        shard.update_shard(None, mask)


# --- the average ---

WEIGHTS = st.lists(st.one_of(st.integers(1, 1000).map(float), st.floats(1e-3, 1e3)), min_size=1, max_size=6)


@pytest.mark.slow
@given(WEIGHTS, st.integers(1, 9), st.integers(0, 2**30))
def test_average_is_weighted_by_samples(weights: list[float], parts: int, seed: int) -> None:
    """SGD with a rate of 1 on zeros shows the averaged gradient: w = -g. The oracle is float64 arithmetic."""
    shapes = [(70, 3), (130,), (), (0, 2)]
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(shape, dtype=torch.float64) for shape in shapes])
    given_ = [tensors(seed=seed + worker, shapes=shapes) for worker in range(len(weights))]
    step_all(job.shards(parts), [flat_vectors(job.table, one) for one in given_], weights)
    for number, found in enumerate(job.values()):
        stacked = torch.stack([one[number] for one in given_])
        share = torch.tensor(weights, dtype=torch.float64) / math.fsum(weights)
        expected = -(share.view(-1, *[1] * found.ndim) * stacked).sum(0)
        torch.testing.assert_close(found, expected, rtol=1e-13, atol=1e-13)


def test_single_contributor_average_is_exact() -> None:
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(100)])
    (gradient,) = tensors(torch.float32, shapes=[(100,)])
    step_all(job.shards(3), [flat_vectors(job.table, [gradient])], [17.0])
    assert_same_bits(job.values(), [-gradient])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bit_gradients_are_summed_in_float32_and_rounded_once(dtype: torch.dtype) -> None:
    """100 + 99 times 0.25 in bfloat16 stays at 100: the sum would lose every later contributor."""
    workers = 100
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(130, dtype=dtype)])
    values = [100.0] + [0.25] * (workers - 1)
    gradients = [flat_vectors(job.table, [torch.full((130,), value, dtype=dtype)]) for value in values]
    step_all(job.shards(2), gradients, [1.0] * workers)
    expected = -torch.tensor(sum(values) / workers).to(dtype)
    torch.testing.assert_close(job.values()[0], expected.expand(130), rtol=torch.finfo(dtype).eps, atol=0.0)
    stepwise = torch.zeros((), dtype=dtype)
    for value in values:
        stepwise += torch.tensor(value / workers, dtype=dtype)
    assert abs(float(stepwise) + float(expected)) > 2 * torch.finfo(dtype).eps  # the test would notice


def test_complex_gradients_are_averaged() -> None:
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(3, dtype=torch.complex128)])
    gradients = [torch.full((3,), value, dtype=torch.complex128) for value in (1 + 2j, 4 - 1j)]
    step_all(job.shards(1), [flat_vectors(job.table, [one]) for one in gradients], [2.0, 1.0])
    torch.testing.assert_close(job.values()[0], torch.full((3,), -2 - 1j, dtype=torch.complex128))


# --- the step ---


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_sharded_step_matches_optimizer(name: str) -> None:
    job, alone = (
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
    )
    shards = job.shards(3)
    for step in range(5):
        gradients = [initial_tensors(name, seed=step * 10 + worker + 1) for worker in range(2)]
        step_all(shards, [flat_vectors(job.table, one) for one in gradients], [3.0, 1.0])
        for parameter, a, b in zip(alone.parameters, *gradients, strict=True):
            parameter.grad = 0.75 * a + 0.25 * b
        alone.optimizer.step()
    for actual, other in zip(job.values(), alone.parameters, strict=True):
        torch.testing.assert_close(actual, other.detach(), rtol=1e-12, atol=1e-12)


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_partition_is_bitwise_identical(name: str, dtype: torch.dtype) -> None:
    results = []
    for parts in (1, 2, 3, 7, 20):
        job = ShardedJob(
            OPTIMIZERS[name], initial_tensors(name, dtype), cut_into=parts, block=64 * parts, chunk_bytes=1 << parts
        )
        shards = job.shards(parts)
        for step in range(3):
            gradients = [
                flat_vectors(job.table, initial_tensors(name, dtype, step * 10 + worker + 1)) for worker in range(3)
            ]
            step_all(shards, gradients, [8.0, 8.0, 3.0])
        results.append((job.values(), all_state(job)))
    for values, state in results[1:]:
        assert_same_bits(values, results[0][0])
        assert_same_state(state, results[0][1])


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_shards_may_move_between_steps(name: str) -> None:
    """Each step is divided anew, with shards that were used before or never; all resume before anyone steps."""
    still, moving = (
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
    )
    fixed = still.shards(1)
    known = {parts: moving.shards(parts) for parts in (1, 2, 3)}
    random_ = random.Random(name)
    for step in range(8):
        gradients = [
            flat_vectors(still.table, initial_tensors(name, seed=step * 10 + worker + 1)) for worker in range(2)
        ]
        step_all(fixed, gradients, [1.0, 2.0])
        shards = known[random_.choice((1, 2, 3))]
        for shard in shards:
            shard.reload_state()
        step_all(shards, gradients, [1.0, 2.0])
    assert_same_bits(moving.values(), still.values())
    assert_same_state(all_state(moving), all_state(still))


@pytest.mark.sampled
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_missing_gradient_leaves_parameter_and_state_untouched(name: str, parts: int) -> None:
    """As in torch, where ``grad is None`` is not a gradient of zero: no decay, no moment, no count."""
    plain = "unfused momentum" if name == "fused momentum" else name  # torch's own fused SGD wants gradients for all
    job, alone = (
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
        ShardedJob(OPTIMIZERS[plain], initial_tensors(name)),
    )
    shards = job.shards(parts)
    masks = [b"\1\0\1\1\1\1", b"\0\1\1\1\1\0", b"\1\1\1\1\1\1", b"\0\0\0\0\0\0"]
    for step, mask in enumerate(masks):
        before, state = job.values(), all_state(job)
        gradients = [initial_tensors(name, seed=step * 10 + worker + 1) for worker in range(2)]
        step_all(shards, [flat_vectors(job.table, one) for one in gradients], [1.0, 1.0], mask)
        for param, had in enumerate(mask):
            if not had:
                assert_same_bits(job.values()[param : param + 1], before[param : param + 1])
                assert_same_state(all_state(job)[param : param + 1], state[param : param + 1])
        for parameter, had, a, b in zip(alone.parameters, mask, *gradients, strict=True):
            parameter.grad = 0.5 * a + 0.5 * b if had else None
        alone.optimizer.step()
    for actual, other in zip(job.values(), alone.parameters, strict=True):
        torch.testing.assert_close(actual, other.detach(), rtol=1e-12, atol=1e-12)


def test_new_settings_apply_from_given_step() -> None:
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(3)])
    shards = job.shards(2)
    gradients = [PushedGradient(flat_vectors(job.table, [torch.ones(3)]))]
    for settings_, expected in ((None, -1.0), ([{"lr": 10.0}], -11.0), (None, -21.0)):
        for shard in shards:
            shard.set_gradient_average(gradients, [1.0])
            shard.update_shard(settings_, None)
        assert job.values()[0].tolist() == [expected] * 3


def test_param_groups_have_separate_settings() -> None:
    def make(parameters: Any) -> optim.Optimizer:
        return optim.SGD([{"params": parameters[:1], "lr": 1.0}, {"params": parameters[1:], "lr": 5.0}])

    job = ShardedJob(make, [torch.zeros(70), torch.zeros(70)])
    step_all(job.shards(3), [flat_vectors(job.table, [torch.ones(70), torch.ones(70)])], [1.0])
    assert [value[0].item() for value in job.values()] == [-1.0, -5.0]


def test_mixed_dtypes_step_together() -> None:
    zeros = [
        torch.zeros(70),
        torch.zeros(70, dtype=torch.bfloat16),
        torch.zeros(70),
        torch.zeros(3, dtype=torch.float64),
    ]
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), zeros)
    gradients = [torch.full_like(one, number + 1.0) for number, one in enumerate(zeros)]
    for parts in (1, 2, 5):
        step_all(job.shards(parts), [flat_vectors(job.table, gradients)], [1.0])
    assert [value[-1].item() for value in job.values()] == [-3.0, -6.0, -9.0, -12.0]
    assert [value.dtype for value in job.values()] == [one.dtype for one in zeros]


def test_padding_stays_zero() -> None:
    """What lies between parameters is stepped with them; it must not grow to anything that a kernel stumbles on."""
    job = ShardedJob(OPTIMIZERS["adamw"], [torch.ones(3), torch.ones(65)])
    shards = job.shards(2)
    for _ in range(3):
        step_all(shards, [flat_vectors(job.table, [torch.ones(3), torch.ones(65)])], [1.0])
    vector = job.vectors["float32"]
    assert torch.count_nonzero(vector) == 68
    assert torch.isfinite(vector).all()


def test_shard_memory_is_independent_of_table_size() -> None:
    """A table of 2^40 rows that exists nowhere: what is averaged and stepped is the one row of the gradient."""
    row, rows = 2, 1 << 40
    vector = torch.zeros(1).expand(rows * row)
    table = FlatLayout(
        (ParameterEntry("table", (rows, row), (row, 1), "float32", 0, 0, rows * row, row),), {"float32 rows": 0}
    )
    piece = ParamSlice(0, (rows // 2) * row, rows * row)
    plan = OptimizerStateLayout(table, (), [piece])
    state = SharedOptimizerState(table, plan, lambda dtype, at, n: torch.zeros(n, dtype=dtype))
    stepped: list[torch.Tensor] = []

    class Seen(optim.Optimizer):
        def step(self, closure: Any = None) -> None:
            stepped.extend(p.grad for p in self.param_groups[0]["params"])

    vectors = {"float32 rows": vector}
    target = OptimizerStepTarget(
        table,
        vectors,
        state,
        lambda groups: optimizers.clone_optimizer({}, Seen, groups),
        [{}],
        keeps_param_shapes=False,
    )
    shard = ParamShard(target, [piece])
    indices = torch.tensor([2, 1, rows - 3, 0])
    values = torch.tensor([1.0, 2.0, 3.0, 4.0]).as_strided((4,), (1,))
    pushed = PushedGradient({"float32 rows": values}, {0: indices})
    shard.set_gradient_average([pushed, pushed], [1.0, 3.0])
    shard.update_shard(None, None)
    assert stepped[0].indices().tolist() == [[rows // 2 - 3]]
    assert stepped[0].values().tolist() == [[3.0, 4.0]]
    assert shard.partial_grad_norm(None, 2.0) == 25.0


@pytest.mark.parametrize("factors", [[0.5], [0.5, 0.5], [0.5, 0.25], [1.0, 0.1, 0.1], [0.3] * 3])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_gradients_are_scaled_by_clip_coef(dtype: torch.dtype, factors: list[float]) -> None:
    weights = [1.0, 3.0, 2.0][: len(factors)]
    job, expected = ShardedJob(OPTIMIZERS["sgd"], tensors(dtype)), ShardedJob(OPTIMIZERS["sgd"], tensors(dtype))
    gradients = [flat_vectors(job.table, tensors(dtype, seed=worker)) for worker in range(len(factors))]
    for shard in job.shards(2):
        shard.set_gradient_average([PushedGradient(gradient) for gradient in gradients], weights, factors)
        shard.update_shard(None, None)
    scaled = [{k: v * f for k, v in one.items()} for one, f in zip(gradients, factors, strict=True)]
    step_all(expected.shards(2), scaled, weights)
    for vector, values in job.vectors.items():
        torch.testing.assert_close(values, expected.vectors[vector])


@pytest.mark.slow
@settings(max_examples=50)
@given(st.integers(1, 8), st.sampled_from([1.0, 2.0, 3.0, math.inf]), st.integers(0, 2**30))
def test_partial_norms_sum_to_norm_of_average(parts: int, order: float, seed: int) -> None:
    job = ShardedJob(OPTIMIZERS["sgd"], tensors())
    given_ = [tensors(seed=seed + worker) for worker in range(2)]
    chosen = bytes(random.Random(seed).choice((0, 1)) for _ in SHAPES)
    found = []
    for shard in job.shards(parts):
        shard.set_gradient_average([PushedGradient(flat_vectors(job.table, one)) for one in given_], [3.0, 1.0])
        found.append(shard.partial_grad_norm(chosen, order))
    averaged = [0.75 * a + 0.25 * b for a, b, had in zip(*given_, chosen, strict=True) if had]
    flat = torch.cat([one.flatten() for one in averaged]) if averaged else torch.zeros(1, dtype=torch.float64)
    expected = float(torch.linalg.vector_norm(flat, order)) if flat.numel() else 0.0
    total = max(found) if order == math.inf else math.fsum(found) ** (1 / order)
    assert total == pytest.approx(expected, rel=1e-12)


# --- parts of a fixed cut, each stepped by turns ---


@pytest.mark.sampled
@pytest.mark.parametrize("parts", [1, 3, 7])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_process_can_step_param_range(name: str, parts: int) -> None:
    """Three processes follow one another at each part in an order of its own; every part sees all gradients in the same
    order. The oracle has one process and one part."""
    job, alone = (
        ShardedJob(OPTIMIZERS[name], initial_tensors(name), cut_into=parts),
        ShardedJob(OPTIMIZERS[name], initial_tensors(name)),
    )
    processes, whole = [job.shards(parts) for _ in range(3)], alone.shards(1)
    gradients = [flat_vectors(job.table, initial_tensors(name, seed=step + 1)) for step in range(8)]
    for gradient in gradients:
        step_all(whole, [gradient], [1.0])
    random_ = random.Random(name)
    for part in range(parts):
        for gradient in gradients:
            shard = random_.choice(processes)[part]
            shard.reload_state()
            shard.set_gradient_average([PushedGradient(gradient)], [4.0])
            shard.update_shard(None, None)
    assert_same_bits(job.values(), alone.values())
    assert_same_state(all_state(job), all_state(alone))


@pytest.mark.parametrize("name", ["momentum", "adamw", "nadam", "adafactor", "asgd"])
def test_replaced_state_is_used_after_cache_reset(name: str) -> None:
    """As when a checkpoint is loaded over it: back to what it was before the last steps, or to none."""
    job, again = (ShardedJob(OPTIMIZERS[name], initial_tensors(name), cut_into=2) for _ in range(2))
    (shards, others), expected = (job.shards(2), job.shards(2)), again.shards(2)
    gradients = [flat_vectors(job.table, initial_tensors(name, seed=step + 1)) for step in range(3)]

    def step(by: Sequence[ParamShard], gradient: Vectors) -> None:
        for shard in by:
            shard.reload_state()
        step_all(by, [gradient], [1.0])

    step(shards, gradients[0])
    saved = job.values(), all_state(job)
    step(others, gradients[1])
    step(shards, gradients[1])
    for number, (value, state) in enumerate(zip(*saved, strict=True)):
        entry = job.table.entries[number]
        job.table.param_view(entry, job.vectors[entry.dtype]).copy_(value)
        job.state.write_param_state(number, state)
    for shard in (*shards, *others):
        shard.drop_state()
    step(others, gradients[2])
    step(shards, gradients[1])

    for gradient in (gradients[0], gradients[2], gradients[1]):
        step(expected, gradient)
    assert_same_bits(job.values(), again.values())
    assert_same_state(all_state(job), all_state(again))


@pytest.mark.parametrize("parts", [1, 2, 5])
def test_param_ranges_are_copied_exactly(parts: int) -> None:
    shapes = [(70, 3), (5,), (), (0,), (130,), (64,)]
    values = [*tensors(shapes=shapes), *tensors(torch.float32, seed=1, shapes=[(200,), (3,)])]
    job = ShardedJob(OPTIMIZERS["sgd"], values)
    shards = job.shards(parts)
    for chosen in range(parts):
        copies = {dtype: torch.full_like(vector, 17.0) for dtype, vector in job.vectors.items()}
        shards[chosen].copy_parameters(copies)
        share = group_into_shards(job.blocks, parts)[chosen]
        expected = {dtype: torch.full_like(vector, 17.0) for dtype, vector in job.vectors.items()}
        for piece in share:
            entry = job.table.entries[piece.param_index]
            place = slice(entry.offset + piece.start, entry.offset + piece.stop)
            expected[entry.dtype][place] = job.vectors[entry.dtype][place]
        assert all(torch.equal(copies[dtype], expected[dtype]) for dtype in copies)
    copies = {dtype: torch.full_like(vector, 17.0) for dtype, vector in job.vectors.items()}
    for shard in shards:
        shard.copy_parameters(copies)
    assert all(torch.equal(copies[dtype], job.vectors[dtype]) for dtype in copies)


@pytest.mark.parametrize("name", ["sgd", "adafactor"])
def test_single_contributor_gradient_is_used_in_place(name: str) -> None:
    """Averaged without a copy."""
    job = ShardedJob(OPTIMIZERS[name], initial_tensors(name))
    slots = [flat_vectors(job.table, initial_tensors(name, seed=seed)) for seed in (1, 2)]
    shards = job.shards(2)
    for shard in shards:
        shard.set_gradient_average([PushedGradient(slots[0])], [3.0])
    for vector in slots[0].values():
        vector.copy_(slots[1]["float64"])
    for shard in shards:
        shard.update_shard(None, None)
    other = ShardedJob(OPTIMIZERS[name], initial_tensors(name))
    step_all(other.shards(2), [slots[1]], [1.0])
    assert_same_bits(job.values(), other.values())


def test_gradients_of_different_slots_are_not_confused() -> None:
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(200, dtype=torch.float64)])
    slots = [flat_vectors(job.table, [torch.full((200,), value, dtype=torch.float64)]) for value in (1.0, 10.0, 100.0)]
    shards = job.shards(3)
    for slot in (0, 1, 0, 2, 1):
        step_all(shards, [slots[slot]], [1.0])
    step_all(shards, slots[:2], [1.0, 1.0])
    step_all(shards, [slots[0]], [1.0])
    assert job.values()[0].tolist() == [-(1 + 10 + 1 + 100 + 10 + 5.5 + 1)] * 200


@pytest.mark.slow
@given(st.integers(1, 5), st.floats(0, 2), st.integers(0, 2**30))
def test_stale_gradient_is_delay_compensated(parts: int, strength: float, seed: int) -> None:
    """Zheng et al. 2017: g + lambda g^2 (w - w_c), seen as -(w' - w) of SGD of rate 1. The gradient itself stays."""
    shapes = [(70, 3), (130,), (), (0, 2)]
    now, before, given_ = (tensors(seed=seed + n, shapes=shapes) for n in range(3))
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), now)
    gradient, computed_on = flat_vectors(job.table, given_), flat_vectors(job.table, before)
    for shard in job.shards(parts):
        shard.set_delay_compensated_gradient(PushedGradient(gradient), computed_on, strength)
        shard.update_shard(None, None)
    for found, w, w_c, g in zip(job.values(), now, before, given_, strict=True):
        torch.testing.assert_close(found, w - (g + strength * g * g * (w - w_c)), rtol=1e-12, atol=1e-12)
    assert torch.equal(gradient["float64"], flat_vectors(job.table, given_)["float64"])
    assert torch.equal(computed_on["float64"], flat_vectors(job.table, before)["float64"])


def test_compensation_does_not_affect_next_gradient() -> None:
    job = ShardedJob(lambda p: optim.SGD(p, lr=1.0), [torch.zeros(3, dtype=torch.float64)])
    (shard,) = job.shards(1)
    one, two = (flat_vectors(job.table, [torch.full((3,), value, dtype=torch.float64)]) for value in (1.0, 2.0))
    shard.set_delay_compensated_gradient(PushedGradient(two), one, 0.5)  # 2 + 0.5 x 4 x (0 - 1)
    shard.update_shard(None, None)
    assert job.values()[0].tolist() == [0.0] * 3
    shard.set_gradient_average([PushedGradient(two)], [1.0])
    shard.update_shard(None, None)
    assert job.values()[0].tolist() == [-2.0] * 3


def test_lr_scale_applies_to_one_step_in_every_group() -> None:
    def make(parameters: Any) -> optim.Optimizer:
        return optim.SGD([{"params": parameters[:1], "lr": 1.0}, {"params": parameters[1:], "lr": 8.0}])

    job = ShardedJob(make, [torch.zeros(70), torch.zeros(70)])
    (shard,) = job.shards(1)
    gradient = flat_vectors(job.table, [torch.ones(70), torch.ones(70)])
    found = []
    for settings_, rate in ((None, 1.0), (None, 0.5), (None, 0.25), (None, 1.0), ([{"lr": 4.0}, {"lr": 2.0}], 0.5)):
        before = [value[0].item() for value in job.values()]
        shard.set_gradient_average([PushedGradient(gradient)], [1.0])
        shard.update_shard(settings_, None, lr_scale=rate)
        found.append([old - value[0].item() for old, value in zip(before, job.values(), strict=True)])
    assert found == [[1, 8], [0.5, 4], [0.25, 2], [1, 8], [2, 1]]
    shard.set_gradient_average([PushedGradient(gradient)], [1.0])
    shard.update_shard(None, None)
    assert [value[0].item() for value in job.values()] == [-4.75 - 4, -23 - 2]
