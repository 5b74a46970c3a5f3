"""Rows of gradients in a slot against the dense gradient that they stand for."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from paceline.core.params import compiled, sparse_gradients

UNTOUCHED = -7


class SlotBuffers:
    """A slot's areas for a table of so many rows, filled with what must not be read."""

    def __init__(self, count: int, row: int, dtype: torch.dtype = torch.float64) -> None:
        self.area = torch.full((count + 1,), UNTOUCHED)
        self.values = torch.full((count * row,), float(UNTOUCHED), dtype=dtype)


def read_rows(
    area: torch.Tensor, values: torch.Tensor, row: int, start: int, stop: int
) -> sparse_gradients.SparseGradient:
    """The rows ``[start, stop)`` of a table in a slot, numbered from ``start``."""
    return sparse_gradients.select_row_range(
        sparse_gradients.EncodedSparseGradient.from_buffers(area, values, row).decoded, start, stop, len(area) - 1
    )


def sparse_gradient(indices: list[int], values: torch.Tensor, count: int) -> torch.Tensor:
    """An embedding's gradient: rows in the order of the batch, with repeats."""
    place = torch.tensor([indices], dtype=torch.int64)
    return torch.sparse_coo_tensor(place, values, (count, values.shape[1]), check_invariants=True)


@settings(max_examples=50)
@given(
    st.integers(1, 40), st.integers(1, 9), st.integers(0, 60), st.integers(0, 2**30), st.integers(1, 4), st.booleans()
)
def test_written_rows_are_read_by_range_with_duplicates_summed(
    count: int, row: int, num_lookups: int, seed: int, parts: int, raw: bool
) -> None:
    chance, generator = random.Random(seed), torch.Generator().manual_seed(seed)
    gradient = sparse_gradient(
        [chance.randrange(count) for _ in range(num_lookups)],
        torch.randn(num_lookups, row, generator=generator, dtype=torch.float64),
        count,
    )
    place = SlotBuffers(count, row)
    sparse_gradients.write_sparse_gradient(place.area, place.values, gradient, allow_duplicates=raw)
    ends = [0, *sorted(chance.randrange(count + 1) for _ in range(parts - 1)), count]
    read = []
    for start, stop in pairwise(ends):
        part = read_rows(place.area, place.values, row, start, stop)
        assert part.is_coalesced or (raw and num_lookups <= count)
        if part.is_coalesced:
            assert torch.equal(part.indices, part.indices.unique())
        read.append(sparse_gradients.to_sparse_tensor(part, (stop - start, row)).to_dense())
    torch.testing.assert_close(torch.cat(read), gradient.to_dense(), rtol=1e-13, atol=1e-13)


def test_write_touches_only_needed_memory() -> None:
    place = SlotBuffers(1000, 2)
    sparse_gradients.write_sparse_gradient(
        place.area, place.values, sparse_gradient([900, 3, 900], torch.ones(3, 2, dtype=torch.float64), 1000)
    )
    assert place.area[:3].tolist() == [2, 3, 900]
    assert place.values[:4].tolist() == [1, 1, 2, 2]
    assert (place.area[3:] == UNTOUCHED).all()
    assert (place.values[4:] == UNTOUCHED).all()
    sparse_gradients.write_sparse_gradient(place.area, place.values, None)
    assert place.area[:3].tolist() == [0, 3, 900]
    assert [len(part) for part in read_rows(place.area, place.values, 2, 0, 1000)[:2]] == [0, 0]


def test_dense_gradient_writes_nonzero_rows() -> None:
    gradient = torch.zeros(6, 3, dtype=torch.float64)
    gradient[1, 2], gradient[4, 0] = 5.0, float("nan")
    for given_ in (gradient, gradient.to_sparse()):
        place = SlotBuffers(6, 3)
        sparse_gradients.write_sparse_gradient(place.area, place.values, given_)
        assert place.area[:3].tolist() == [2, 1, 4]
        assert place.values[:3].tolist() == [0, 0, 5]


def test_all_rows_may_be_present() -> None:
    place, gradient = SlotBuffers(5, 2), torch.ones(5, 2, dtype=torch.float64)
    sparse_gradients.write_sparse_gradient(place.area, place.values, gradient)
    assert place.area.tolist() == [5, 0, 1, 2, 3, 4]
    assert place.values.tolist() == [1.0] * 10


def test_single_worker_rows_are_not_copied() -> None:
    place = SlotBuffers(9, 2)
    sparse_gradients.write_sparse_gradient(
        place.area, place.values, sparse_gradient([4, 6], torch.ones(2, 2, dtype=torch.float64), 9)
    )
    indices, values, *_ = read_rows(place.area, place.values, 2, 0, 9)
    gradient = sparse_gradients.to_sparse_tensor(sparse_gradients.SparseGradient(indices, values), (9, 2))
    assert gradient.is_coalesced()
    assert gradient.values().data_ptr() == place.values.data_ptr()
    assert gradient.indices().data_ptr() == place.area[1:].data_ptr()


@settings(max_examples=50)
@given(st.integers(1, 5), st.integers(1, 30), st.integers(0, 2**30))
def test_average_is_weighted_sum_per_row(workers: int, count: int, seed: int) -> None:
    chance, generator = random.Random(seed), torch.Generator().manual_seed(seed)
    dense = torch.randn(workers, count, 3, generator=generator, dtype=torch.float64)
    sources = []
    for own in dense:
        there = sorted(chance.sample(range(count), chance.randint(0, count)))
        own[[row for row in range(count) if row not in there]] = 0
        sources.append(sparse_gradients.SparseGradient(torch.tensor(there, dtype=torch.int64), own[there]))
    shares = [chance.random() for _ in range(workers)]
    indices, values, *_ = sparse_gradients.weighted_sum(sources, shares, torch.float64)
    expected = torch.zeros(count, 3, dtype=torch.float64)
    for own, share in zip(dense, shares, strict=True):  # in their order: no bit depends on who else has a row
        expected.add_(own * share)
    assert torch.equal(
        sparse_gradients.to_sparse_tensor(sparse_gradients.SparseGradient(indices, values), (count, 3)).to_dense(),
        expected,
    )
    assert sorted({int(i) for source in sources for i in source.indices}) == indices.tolist()


def test_16_bit_rows_are_summed_in_float32() -> None:
    small = 2.0**-8
    own = [torch.full((1, 1), value, dtype=torch.bfloat16) for value in (1.0, small, small)]
    sources = [sparse_gradients.SparseGradient(torch.zeros(1, dtype=torch.int64), values) for values in own]
    assert own[0].add(own[1]).add(own[2]).item() == 1.0
    assert sparse_gradients.weighted_sum(sources, [1.0, 1.0, 1.0], torch.float32)[1].item() == 1 + 2 * small


def test_sparse_embedding_weights_are_found_in_nested_modules() -> None:
    inner = nn.ModuleList([nn.Embedding(4, 2, sparse=True), nn.Embedding(4, 2)])
    model = nn.Sequential(nn.Linear(2, 2), inner, nn.EmbeddingBag(3, 2, sparse=True), nn.Embedding(0, 2, sparse=True))
    other = nn.Embedding(4, 2, sparse=True)
    other.weight = nn.Parameter(torch.zeros(2, 4).t())
    found = sparse_gradients.sparse_parameter_ids([model, other])
    assert found == {id(inner[0].weight), id(model[2].weight)}
    assert sparse_gradients.sparse_parameter_ids([]) == set()


@pytest.mark.parametrize("kind", [nn.Embedding, nn.EmbeddingBag])
def test_tied_weight_is_sparse_if_any_module_is_sparse(kind: type) -> None:
    one, two = kind(4, 2, sparse=True), nn.Linear(2, 4)
    two.weight = one.weight
    assert sparse_gradients.sparse_parameter_ids([nn.ModuleList([two, one])]) == {id(one.weight)}


@pytest.mark.parametrize(("ids", "count"), [([1, 5, 1, 1], -2), ([1, 5, 2], -3)], ids=["often", "seldom"])
def test_frequent_duplicate_rows_are_coalesced_before_sending(ids: list[int], count: int) -> None:
    gradient = torch.sparse_coo_tensor([ids], torch.arange(3.0 * len(ids)).view(-1, 3), (8, 3), check_invariants=True)
    area, values = torch.zeros(9, dtype=torch.int64), torch.zeros(24)
    sparse_gradients.write_sparse_gradient(area, values, gradient, allow_duplicates=True, is_sent_remotely=True)
    assert int(area[0]) == count
    assert torch.equal(
        sparse_gradients.to_sparse_tensor(read_rows(area, values, 3, 0, 8), (8, 3)).to_dense(), gradient.to_dense()
    )
    sparse_gradients.write_sparse_gradient(area, values, gradient, allow_duplicates=True)
    assert int(area[0]) == -len(ids)


def bag_gradient(
    seed: int, count: int, row: int, dtype: torch.dtype = torch.float32
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """A gradient as of nn.EmbeddingBag, with its numbers and, for each, which bag it is of."""
    chance, generator = random.Random(seed), torch.Generator().manual_seed(seed)
    lengths = [chance.randint(1, 6) for _ in range(chance.randint(1, count))]
    which = torch.repeat_interleave(torch.arange(len(lengths)), torch.tensor(lengths))[:count]
    ids = torch.randint(count, (len(which),), generator=generator)
    values = torch.randn(len(lengths), row, generator=generator, dtype=dtype)
    gradient = torch.sparse_coo_tensor(ids[None], values[which], (count, row), check_invariants=True)
    return gradient, ids, which


@settings(max_examples=50)
@given(st.integers(2, 60), st.integers(1, 18), st.integers(0, 2**30), st.integers(1, 4), st.booleans())
def test_embedding_bag_values_are_sent_once(count: int, row: int, seed: int, parts: int, wide: bool) -> None:
    gradient, ids, which = bag_gradient(seed, count, row, torch.float64 if wide else torch.float32)
    place, chance = SlotBuffers(count, row, gradient.dtype), random.Random(seed)
    sparse_gradients.write_sparse_gradient(
        place.area, place.values, gradient, allow_duplicates=True, is_sent_remotely=True
    )
    again = sum(a == b for a, b in pairwise(which.tolist()))
    if 8 * again < len(ids) - 1 or len(ids) < 2:
        return  # hardly any: they are written as any others
    assert int(place.area[0]) == -len(ids)
    assert sparse_gradients.count_value_rows(place.area[1 : len(ids) + 1]) == len(ids) - again
    assert (place.values[(len(ids) - again) * row :] == UNTOUCHED).all()
    ends = [0, *sorted(chance.randrange(count + 1) for _ in range(parts - 1)), count]
    for start, stop in pairwise(ends):
        read = read_rows(place.area, place.values, row, start, stop)
        in_range = (ids >= start) & (ids < stop)
        assert torch.equal(read.indices, ids[in_range] - start)
        assert torch.equal(read.expanded_values, gradient._values()[in_range])


@pytest.mark.slow
@settings(max_examples=50)
@given(st.integers(1, 4), st.integers(2, 40), st.integers(0, 2**30))
def test_rows_with_shared_values_average_step_and_slice(workers: int, count: int, seed: int) -> None:
    sources, plain = [], []
    for own in range(workers):
        gradient, ids, _ = bag_gradient(seed + own, count, 8)
        place = SlotBuffers(count, 8, torch.float32)
        sparse_gradients.write_rows_to_buffers(
            place.area, place.values, sparse_gradients._deduplicate_values(ids, gradient._values())
        )
        sources.append(read_rows(place.area, place.values, 8, 0, count))
        plain.append(sparse_gradients.SparseGradient(ids, gradient._values(), sources[-1].is_coalesced))
    shares = [(own + 1) / workers for own in range(workers)]
    averaged, expected = (
        sparse_gradients.weighted_sum(sources, shares, torch.float32),
        sparse_gradients.weighted_sum(plain, shares, torch.float32),
    )
    assert torch.equal(averaged.indices, expected.indices)
    assert torch.equal(averaged.expanded_values, expected.expanded_values)
    tables = [torch.ones(count, 8) for _ in range(2)]
    for table, some in zip(tables, (averaged, expected), strict=True):
        sparse_gradients.add_to_table(table, some, -0.3)
    assert torch.equal(*tables)
    again = SlotBuffers(2 * len(averaged.indices) * workers, 8, torch.float32)
    sparse_gradients.write_rows_to_buffers(again.area, again.values, averaged)
    assert torch.equal(
        read_rows(again.area, again.values, 8, 0, len(again.area) - 1).expanded_values, expected.expanded_values
    )
    picked = torch.arange(0, len(averaged.indices), 3)
    some = averaged.select_rows(picked)
    assert torch.equal(some.expanded_values, expected.expanded_values[picked])
    assert some.value_index_per_row is None or some.value_index_per_row.unique().tolist() == list(
        range(len(some.values))
    )
    assert torch.equal(averaged.slice_rows(slice(1, 5)).expanded_values, expected.expanded_values[1:5])


def test_values_are_shared_only_if_bitwise_equal() -> None:
    values = torch.tensor([[0.0, 1], [-0.0, 1], [-0.0, 1], [float("nan"), 1], [float("nan"), 1], [2, 1], [2, 3]])
    place = SlotBuffers(9, 2, torch.float32)
    sparse_gradients.write_sparse_gradient(
        place.area,
        place.values,
        sparse_gradient([0, 1, 2, 3, 4, 5, 6], values, 9),
        allow_duplicates=True,
        is_sent_remotely=True,
    )
    assert place.area[:8].tolist() == [-7, 0, 1, ~2, 3, ~4, 5, 6]


@pytest.mark.parametrize(
    ("numbers", "unique", "wrong"),
    [
        ([3, 0, 7], True, None),
        ([3, 0, 8], True, 8),
        ([3, -1, 7], True, -1),
        ([3, ~7, ~0, 7], False, None),
        ([3, ~8, 7], False, ~8),
        ([~3, 7], False, ~3),
        ([8, ~3], False, 8),
        ([], False, None),
    ],
)
def test_out_of_range_indices_are_detected(numbers: list[int], unique: bool, wrong: int | None) -> None:
    for dtype in (torch.int32, torch.int64):
        assert sparse_gradients.find_invalid_index(torch.tensor(numbers, dtype=dtype), 8, is_coalesced=unique) == wrong


def test_compiled_step_matches_torch_bitwise() -> None:
    """Also in a range of the table, with rows that several have brought, and where it notes when they were stepped."""
    if compiled.c_library is None:
        pytest.skip("paceline was installed without a C compiler")
    for seed in range(40):
        row, dtype = 1 + seed % 19, (torch.float32, torch.float64)[seed % 2]
        places = [SlotBuffers(50, row, dtype) for _ in range(1 + seed % 3)]
        for worker, place in enumerate(places):
            gradient, *_ = bag_gradient(100 * seed + worker, 50, row, dtype)
            sparse_gradients.write_sparse_gradient(
                place.area, place.values, gradient, allow_duplicates=True, is_sent_remotely=True
            )
        shares, first, stop = [0.3, 0.5, 0.2][: len(places)], seed % 7, 50 - seed % 11
        table = torch.randn(50, row, dtype=dtype, generator=torch.Generator().manual_seed(seed))
        expected, stamps = table.clone(), torch.zeros(stop - first, dtype=torch.int64)
        read = [read_rows(place.area, place.values, row, first, stop) for place in places]
        averaged = read[0] if len(read) == 1 else sparse_gradients.weighted_sum(read, shares, dtype)
        sparse_gradients.add_to_table(expected[first:stop], averaged, -0.7)
        areas, values = [place.area for place in places], [place.values for place in places]
        pushed = compiled.UnaveragedSparseGradients(areas, values, shares if len(read) > 1 else [1.0], first, stop)
        kept, saved = (
            torch.zeros(pushed.max_changed_rows, dtype=torch.int64),
            torch.zeros(pushed.max_changed_rows, row, dtype=dtype),
        )
        count = pushed.back_up_rows(table[first:stop], kept, saved)
        assert torch.equal(kept[:count], averaged.indices)
        assert torch.equal(saved[:count], table[first:stop][averaged.indices])
        pushed.set_row_versions(stamps, 9)
        pushed.add_to_table(table[first:stop], -0.7)
        assert torch.equal(table, expected)
        assert stamps.nonzero()[:, 0].tolist() == sorted(set(averaged.indices.tolist()))


def test_compiled_step_never_writes_out_of_bounds() -> None:
    if compiled.c_library is None:
        pytest.skip("paceline was installed without a C compiler")
    area = torch.tensor([-4, 10**12, -(10**12), 3, -(2**62)])
    memory = torch.zeros(9, 2)
    pushed = compiled.UnaveragedSparseGradients([area], [torch.ones(8)], [1.0], 0, 5)
    pushed.add_to_table(memory[2:7], 1.0)
    assert memory.sum(1).tolist() == [0, 0, 0, 0, 0, 2, 0, 0, 0]
