"""A store with little memory has the same rows as one with much, and writes little more than what has changed."""

import numpy as np
import psutil
import pytest
import torch
from msgspec.structs import replace

import paceline
from paceline.extensions.embeddings import lookup_kernels, row_store
from paceline.extensions.embeddings.memory_budget import MemoryBudget
from paceline.extensions.embeddings.record_log import SEGMENT_RECORDS
from paceline.extensions.embeddings.row_records import decode_records
from tests.support.embeddings.stores import (
    ADAGRAD,
    ID_POOL,
    SPEC,
    OneTable,
    live_row_bytes,
    random_gradient,
    snapshot_records,
    train,
)

RECORD_BYTES = 72  # of SPEC with Adagrad


@pytest.mark.slow
@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize("spec", [SPEC, replace(SPEC, admission_threshold=2, expire_steps=9)], ids=["plain", "admit"])
def test_spilled_store_equals_store_in_memory(spec, is_compiled, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_compiled:
        monkeypatch.setattr(lookup_kernels, "native_library", None)
    roomy, tight = OneTable(spec), OneTable(spec, memory_bytes=600_000)
    for store in (roomy, tight):
        train([store], range(1, 30), size=2500, pool=20_000)
    assert (roomy.store.files.state.has_spilled, tight.store.files.state.has_spilled) == (False, True)
    assert torch.equal(tight.read(ID_POOL)[0], roomy.read(ID_POOL)[0])
    assert live_row_bytes(tight) == live_row_bytes(roomy)


@pytest.mark.long
@pytest.mark.parametrize("is_zipf", [True, False], ids=["zipf", "uniform"])
def test_table_beyond_memory_writes_at_most_twice_the_changes(is_zipf: bool) -> None:
    num_rows, random = 400_000, np.random.default_rng(0)
    index_bytes, memory_bytes = 8 * 2**20 + num_rows, num_rows * RECORD_BYTES // 10
    store = OneTable(SPEC, memory_bytes=index_bytes + memory_bytes)
    for step, ids in enumerate(torch.arange(num_rows).split(20_000), 1):
        store.apply_step(step, random_gradient(ids), ADAGRAD)
    written_before, changed_bytes = psutil.Process().io_counters().write_chars, 0
    for step in range(100, 300):
        draws = random.random(8000)
        gradient = random_gradient(torch.from_numpy(num_rows**draws if is_zipf else num_rows * draws).long())
        store.apply_step(step, gradient, ADAGRAD)
        changed_bytes += len(gradient.ids) * RECORD_BYTES
        assert store.store.files.record_memory_bytes <= memory_bytes + 2 * SEGMENT_RECORDS * RECORD_BYTES
    assert 0 < psutil.Process().io_counters().write_chars - written_before <= 2 * changed_bytes
    assert len(store.store.files.log.used_segments()[0]) * SEGMENT_RECORDS <= 2.1 * num_rows


@pytest.mark.parametrize("memory_bytes", [1, 2**40])
def test_snapshots_since_earlier_ones_add_up_to_the_table(memory_bytes: int) -> None:
    store, restored, positions = OneTable(SPEC, memory_bytes=memory_bytes), OneTable(SPEC), [0]
    for step in range(1, 13):
        train([store], [step], size=40_000 if step == 1 else 300, pool=20_000)
        (snapshot := store.snapshot()).restart_since(positions)
        head, records = snapshot_records(snapshot)
        assert len(records) == snapshot.num_rows == len(decode_records(head, records)["ids"].unique())
        assert step == 1 or 0 < snapshot.num_rows <= 300 < snapshot.num_table_rows
        restored.restore(head, records)
        positions = snapshot.positions
    assert live_row_bytes(restored) == live_row_bytes(store)


def test_space_is_kept_for_an_open_snapshot_and_reused_after_it() -> None:
    store = OneTable(SPEC)

    def rewrite_all_rows(steps: range) -> int:
        for step in steps:
            store.apply_step(step, random_gradient(ID_POOL[:5000], seed=step), ADAGRAD)
            store.snapshot()
        return len(store.store.files.log.used_segments()[0])

    rewrite_all_rows(range(1, 2))
    snapshot, expected = store.snapshot(), snapshot_records(store.snapshot())[1]
    assert rewrite_all_rows(range(2, 12)) > 20
    assert np.array_equal(snapshot_records(snapshot)[1], expected)
    snapshot.close()
    assert rewrite_all_rows(range(12, 14)) <= 7


@pytest.mark.filterwarnings("ignore:.*outgrowing the memory")
def test_loaded_optimizer_state_fits_after_load_rows_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The state is matched to the rows by their order."""
    monkeypatch.setattr(row_store, "_budget_of_process", MemoryBudget(1))
    ids, tables = torch.arange(6000), [paceline.Embedding(2) for _ in range(2)]
    optimizers = [torch.optim.Adagrad(table.parameters()) for table in tables]
    (tables[0](ids) * ids[:, None]).sum().backward()
    optimizers[0].step()
    tables[1].load_state_dict(tables[0].state_dict())
    tables[1].load_rows(ids[::7].flip(0), torch.ones(len(ids[::7]), 2))
    optimizers[1].load_state_dict(optimizers[0].state_dict())
    (0 * tables[1](ids[:1])).sum().backward()
    optimizers[1].step()
    saved = tables[1].state_dict()
    assert torch.equal(optimizers[1].state_dict()["state"][0]["sum"][:, 0], saved["ids"].float().square())
    assert torch.equal((saved["weight"] == 1).all(1), saved["ids"] % 7 == 0)
