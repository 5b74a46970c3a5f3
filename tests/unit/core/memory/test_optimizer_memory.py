"""The memory of an exchange: regions apart from each other for any model, and slots that give back what was written."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory, size_bytes
from paceline.core.memory.worker_slot import WorkerSlot
from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.protocol.partition import ParamSlice, padded_size
from paceline.protocol.update_log import STEP
from paceline.system import segment
from tests.support.slot_specs import make_spec, make_table

FLOATS = ("float32", "float64", "bfloat16", "float16", "complex64", "complex128")


@st.composite
def specs(draw: st.DrawFn) -> OptimizerSpec:
    shapes = st.lists(st.integers(0, 9), max_size=3).map(tuple)
    parameters = draw(st.lists(st.tuples(shapes, st.sampled_from(FLOATS)), min_size=1, max_size=6))
    table = make_table(parameters, with_rows=draw(st.booleans()))
    items = []
    for number, entry in enumerate(table.entries):
        keys = draw(st.lists(st.sampled_from(["step", "mean", "square", "row", "count"]), unique=True, max_size=4))
        for key in keys:
            kind = draw(st.sampled_from(["like", "tensor", "int", "float"]))
            dtype = "float64" if kind in ("int", "float") else draw(st.sampled_from(["float32", entry.dtype, "int64"]))
            shape = {"like": entry.shape, "tensor": draw(shapes)}.get(kind, ())
            items.append(OptimizerStateItem(number, key, kind, dtype, shape))
    return make_spec(
        table,
        items,
        draw(st.integers(1, 5)),
        draw(st.integers(0, 3)),
        draw(st.integers(0, 300)),
        draw(st.integers(0, 7)),
        whole=draw(st.booleans()),
    )


class MappedMemory:
    """An exchange's memory, mapped ``views`` times."""

    def __init__(self, spec: OptimizerSpec, views: int = 1) -> None:
        fd = segment.create("test", size_bytes(spec))
        self.views = [OptimizerMemory(segment.attach(fd), spec) for _ in range(views)]
        os.close(fd)


COLUMNS = ("last_pushed_step", "last_applied_step", "last_norm_request", "last_norm_response")


def regions(memory: OptimizerMemory, spec: OptimizerSpec) -> Iterator[tuple[str, torch.Tensor]]:
    """Every range of bytes that has a meaning of its own, as uint8 over the shared memory."""
    for name in COLUMNS:
        yield name, words_as_bytes(getattr(memory, name))
    yield "clocks", words_as_bytes(memory.worker_clocks)
    if spec.num_async_shards:
        yield "log", words_as_bytes(memory.update_log.words)
        yield "applied", words_as_bytes(memory.last_applied_entry)
    for dtype, vector in memory.params.items():
        yield f"params {dtype}", as_bytes(vector)
    for runtime, undo in enumerate(memory.undo_buffers):
        yield f"undo header {runtime}", torch.frombuffer(undo._progress_counters, dtype=torch.uint8)
        yield f"undo {runtime}", undo.backup
    yield "present", memory.state.block_has_state
    for param, items in memory.state._items_by_param.items():
        for item, tensors in items:
            for start, tensor in tensors.items():
                yield f"state {param} {start} {item.key}", as_bytes(tensor)
    for worker, slot in enumerate(memory.worker_slots):
        yield f"header {worker}", words_as_bytes(slot._words)
        for name in ("gradient_mask", "norm_mask"):
            yield f"{name} {worker}", torch.frombuffer(getattr(slot, name), dtype=torch.uint8)
        if spec.max_hyperparameter_bytes:
            yield (
                f"settings {worker}",
                torch.frombuffer(slot._hyperparameter_buffer, dtype=torch.uint8, count=spec.max_hyperparameter_bytes),
            )
        for dtype, vector in slot.gradient.items():
            yield f"gradient {worker} {dtype}", as_bytes(vector)
        for param, rows in slot.sparse_indices.items():
            yield f"rows {worker} {param}", as_bytes(rows)
        for dtype, vector in slot.param_copy.items():
            yield f"copy {worker} {dtype}", as_bytes(vector)


def words_as_bytes(words: Any) -> torch.Tensor:
    return torch.frombuffer(getattr(words, "raw", words), dtype=torch.uint8)  # raw: off x86-64, see atomics.py


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    flat = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return flat.reshape(-1).view(torch.uint8)


@pytest.mark.slow
@settings(max_examples=50)
@given(specs())
def test_regions_do_not_overlap(spec: OptimizerSpec) -> None:
    """Every region is filled with a number of its own, then all are read through another mapping."""
    mapped = MappedMemory(spec, views=2)
    names = []
    for number, (name, region) in enumerate(regions(mapped.views[0], spec)):
        names.append(name)
        region.fill_(number % 251 + 1)
    for number, (name, region) in enumerate(regions(mapped.views[1], spec)):
        assert name == names[number]
        assert bool((region == number % 251 + 1).all()), f"{name} was overwritten in {spec}"


@pytest.mark.slow
@settings(max_examples=50)
@given(specs())
def test_regions_are_in_bounds_and_aligned(spec: OptimizerSpec) -> None:
    fd = segment.create("test", size_bytes(spec))
    memory = segment.attach(fd)
    os.close(fd)
    start, end = segment.mapped_address(memory), segment.mapped_address(memory) + size_bytes(spec)
    dist_optimizer = OptimizerMemory(memory, spec)
    for name, region in regions(dist_optimizer, spec):
        if region.numel():
            assert start <= region.data_ptr(), name
            assert region.data_ptr() + region.numel() <= end, name
    vectors = [
        dist_optimizer.params,
        *(slot.gradient for slot in dist_optimizer.worker_slots),
        *(slot.param_copy for slot in dist_optimizer.worker_slots),
    ]
    assert all(vector.data_ptr() % 64 == 0 for by_dtype in vectors for vector in by_dtype.values() if vector.numel())


def test_undersized_segment_is_rejected() -> None:
    spec = make_spec(make_table([((5000,), "float64")]), [], 2, 0, 0)
    fd = segment.create("test", size_bytes(spec) - 1 - segment.PAGE_BYTES)
    with pytest.raises(AssertionError, match="smaller than its spec"):
        OptimizerMemory(segment.attach(fd), spec)
    os.close(fd)


@pytest.mark.parametrize("is_allowed", [True, False])
def test_worker_pins_parameters_and_local_slot_once(is_allowed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """CUDA's runtime is imitated. If it refuses, training continues."""
    pinned: list[range] = []

    def register(start: int, size: int, flags: int) -> None:
        pinned.append(range(start, start + size))

    def check(result: None) -> None:
        if not is_allowed:
            raise RuntimeError("out of memory")

    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=lambda start: None)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "check_error", check)
    (memory,) = MappedMemory(make_spec(make_table([((5000,), "float32")]), [], 3, 0, 0)).views
    for _ in range(2):
        memory.pin_memory(1, torch.device("cpu"))
    vectors = [memory.params, *(slot.gradient for slot in memory.worker_slots)]
    found = [[vector["float32"].data_ptr() in part for vector in vectors] for part in pinned]
    assert found == [[True, False, False, False], [False, False, True, False]]


def test_sparse_tables_have_indices_per_slot_and_no_copies() -> None:
    table = make_table([((5, 3), "float32"), ((7,), "float32"), ((4, 2), "float64")], with_rows=True)
    spec = msgspec.structs.replace(make_spec(table, [], 2, 0, 0), num_async_shards=2)
    (memory,) = MappedMemory(spec).views
    for slot in memory.worker_slots:
        assert {param: len(rows) for param, rows in slot.sparse_indices.items()} == {0: 6, 2: 5}
        assert list(slot.gradient) == ["float32 rows", "float32", "float64 rows"]
        assert list(slot.param_copy) == ["float32"]
    assert list(memory.params) == ["float32 rows", "float32", "float64 rows"]


def test_columns_have_one_cell_per_member() -> None:
    (memory,) = MappedMemory(make_spec(make_table([((3,), "float32")]), [], 3, 2, 0)).views
    lengths = [len(getattr(memory, name)) for name in COLUMNS]
    assert lengths == [3, 5, 3, 3]
    assert len(memory.worker_slots) == 3


def test_log_and_copies_exist_only_with_param_ranges() -> None:
    table = make_table([((3,), "float32"), ((200,), "float64")])
    (without,) = MappedMemory(make_spec(table, [], 3, 2, 0)).views
    assert (list(without.last_applied_entry), len(without.worker_clocks)) == ([], 3)
    assert all(slot.param_copy == {} for slot in without.worker_slots)
    (memory,) = MappedMemory(make_spec(table, [], 3, 2, 0, 4)).views
    assert (list(memory.last_applied_entry), len(memory.worker_clocks)) == ([0] * 4, 3)
    for slot in memory.worker_slots:
        assert {dtype: vector.numel() for dtype, vector in slot.param_copy.items()} == table.vector_sizes
    assert memory.update_log.last_appended_seq == 0


@pytest.mark.slow
@given(specs())
def test_param_ranges_cover_all_values_once(spec: OptimizerSpec) -> None:
    for parts in (1, 2, 5):
        cut = spec.split_into_shards(parts)
        assert len(cut) == parts
        for param, entry in enumerate(spec.param_layout.entries):
            pieces = sorted((piece.start, piece.stop) for part in cut for piece in part if piece.param_index == param)
            assert [stop for _, stop in pieces] == [*[start for start, _ in pieces[1:]], padded_size(entry.numel)][
                : len(pieces)
            ]
            assert not spec.keep_params_whole or len(pieces) <= 1
            assert sum(stop - start for start, stop in pieces) == padded_size(entry.numel)


def test_log_entry_is_visible_to_other_process() -> None:
    mapped = MappedMemory(make_spec(make_table([((3,), "float32")]), [], 70, 0, 0, 2), views=2)
    writer, reader = mapped.views
    entry = writer.update_log.append(STEP, 69, (0, 68, 69), 5)
    assert (reader.update_log.last_appended_seq, reader.update_log.param_version, reader.update_log.read_entry(1)) == (
        1,
        1,
        entry,
    )
    assert reader.update_log.last_entry_of_worker(68).seq == 1
    writer.last_applied_entry[1] = 1
    writer.worker_clocks[69] = 7
    assert (list(reader.last_applied_entry), reader.worker_clocks[69], reader.worker_clocks[68]) == ([0, 1], 7, 0)


# --- one slot ---


@pytest.fixture
def slot_views() -> tuple[WorkerSlot, WorkerSlot]:
    """Worker 1's slot, as two processes see it."""
    mapped = MappedMemory(make_spec(make_table([((3, 2), "float32"), ((), "float64")]), [], 2, 0, 64), views=2)
    return mapped.views[0].worker_slots[1], mapped.views[1].worker_slots[1]


NUMBERS = st.floats(allow_nan=False)


@given(NUMBERS, NUMBERS, NUMBERS, st.integers(0, 2), NUMBERS, st.integers(1, 2**53))
def test_slot_header_round_trips(
    weight: float, loss: float, samples: float, then: int, norm: float, steps: int
) -> None:
    mapped = MappedMemory(make_spec(make_table([((1,), "float32")]), [], 1, 0, 64), views=2)
    writer, reader = mapped.views[0].worker_slots[0], mapped.views[1].worker_slots[0]
    writer.write_hyperparameters(b"lr")
    writer.write_partial_norm(norm)
    writer.write_header(7, weight, (loss, samples), then, steps)
    writer.write_header(8, 0.5, (1.5, 2.5), 2 - then)
    assert (
        reader.averaging_weight(7),
        reader.loss_and_samples(7),
        reader.action_after_step(7),
        reader.partial_grad_norm,
    ) == (weight, (loss, samples), then, norm)
    assert (reader.num_local_steps(7), reader.num_local_steps(8)) == (steps, 1)
    assert reader.has_pushed_gradient(7)
    assert reader.has_pushed_gradient(8)
    assert not reader.has_pushed_gradient(6)
    assert reader.hyperparameters == b"lr"


def test_clip_coef_defaults_to_one(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    writer, reader = slot_views
    writer.write_header(7, 1.0, (0.0, 0.0), 0, clip_coef=0.25)
    writer.write_header(8, 1.0, (0.0, 0.0), 0)
    assert [(reader.clip_coef(n), reader.was_norm_computed(n)) for n in (7, 8)] == [(0.25, True), (1.0, False)]
    writer.write_header(9, 1.0, (0.0, 0.0), 0)
    assert (reader.clip_coef(9), reader.was_norm_computed(9)) == (1.0, False)


def test_withdrawn_gradient_is_not_counted_as_previous(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    """A worker dies in step 6, and its replacement in step 7: the data counts as trained on up to step 5."""
    slot, _ = slot_views
    slot.write_header(5, 1.0, (0.0, 0.0), 0, data_position=(1, 4))
    for number in (6, 7):
        slot.write_header(number, 1.0, (0.0, 0.0), 0, data_position=(1, 5))
        assert slot.withdraw_gradient(number) == 5
        slot.drop_later_data_positions(5)
    assert slot.data_position(5) == (1, 4)


def test_new_slot_is_empty(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    _, reader = slot_views
    assert (
        reader.averaging_weight(1),
        reader.loss_and_samples(1),
        reader.action_after_step(1),
        reader.hyperparameters,
        reader.hyperparameters_version,
    ) == (0, (0, 0), 0, b"", 0)
    assert bytes(reader.gradient_mask) == bytes(2) == bytes(reader.norm_mask)


def test_settings_round_trip_with_new_version(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    writer, reader = slot_views
    for version, data in enumerate([b"x" * 64, b"short", b"", b"y" * 63], start=1):
        writer.write_hyperparameters(data)
        assert (reader.hyperparameters, reader.hyperparameters_version) == (data, version)


def test_oversized_settings_are_rejected(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    with pytest.raises(AssertionError, match="hyperparameters of 65 bytes; the limit is 64"):
        slot_views[0].write_hyperparameters(bytes(65))


def test_masks_and_gradients_round_trip(slot_views: tuple[WorkerSlot, WorkerSlot]) -> None:
    writer, reader = slot_views
    writer.gradient_mask[:] = b"\x01\x00"
    writer.norm_mask[:] = b"\x00\x01"
    writer.gradient["float32"][:6] = torch.arange(6.0)
    writer.gradient["float64"][0] = 7.0
    assert (bytes(reader.gradient_mask), bytes(reader.norm_mask)) == (b"\x01\x00", b"\x00\x01")
    assert reader.gradient["float32"][:7].tolist() == [0, 1, 2, 3, 4, 5, 0]
    assert reader.gradient["float64"][0].item() == 7.0


def test_slots_do_not_overlap() -> None:
    (memory,) = MappedMemory(make_spec(make_table([((3,), "float32")]), [], 3, 0, 64)).views
    for worker, slot in enumerate(memory.worker_slots):
        slot.write_header(1, float(worker), (0.0, 0.0), False)
        slot.gradient["float32"].fill_(worker)
    assert [slot.averaging_weight(1) for slot in memory.worker_slots] == [0.0, 1.0, 2.0]
    assert [slot.gradient["float32"].sum().item() for slot in memory.worker_slots] == [0.0, 64.0, 128.0]


@pytest.mark.parametrize("dtype", FLOATS)
def test_optimizer_state_is_visible_to_other_process(dtype: str) -> None:
    table = make_table([((2, 3), dtype), ((4,), dtype)])
    items: list[OptimizerStateItem] = []
    for param, entry in enumerate(table.entries):
        items.append(OptimizerStateItem(param, "mean", "like", dtype, entry.shape))
        items.append(OptimizerStateItem(param, "step", "tensor", "float32", ()))
    mapped = MappedMemory(make_spec(table, items, 1, 0, 0), views=2)
    writer, reader = (view.state for view in mapped.views)
    state: dict[str, Any] = {"mean": torch.full((2, 3), 2.5).to(DTYPES_BY_NAME[dtype]), "step": torch.tensor(3.0)}
    writer.save_block_state(ParamSlice(0, 0, 64), state, keep_shapes=True)
    loaded = reader.param_state(0)
    assert torch.equal(loaded["mean"], torch.full((2, 3), 2.5).to(DTYPES_BY_NAME[dtype]))
    assert loaded["step"].item() == 3.0
    assert reader.param_state(1) == {}


def test_pinned_memory_is_unregistered_before_unmap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other memory may be mapped at the same addresses later."""
    pinned: list[int] = []
    runtime = SimpleNamespace(
        cudaHostRegister=lambda start, size, flags: pinned.append(start), cudaHostUnregister=pinned.remove
    )
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "check_error", lambda result: None)
    monkeypatch.setattr(torch.cuda, "device", lambda device: nullcontext())
    spec = make_spec(make_table([((1000, 100), "float32")]), [], 2, 0, 0)
    memory = OptimizerMemory.create_private(spec)
    memory.pin_memory(1, torch.device("cuda", 0))
    assert len(pinned) == 2  # the parameters, and the worker's slot
    del memory
    assert not pinned
    memory = OptimizerMemory.create_private(msgspec.structs.replace(spec, process_group_backend="nccl"))
    memory.pin_memory(1, torch.device("cuda", 0))
    assert not pinned  # nothing is copied there in a step
