"""A ``RowStore`` steps as torch does, and its bits do not depend on how ids are divided among stores."""

import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import optim

from paceline.errors import ConfigError
from paceline.extensions.embeddings import admission, lookup_kernels
from paceline.extensions.embeddings.row_adagrad import RowAdagrad
from paceline.extensions.embeddings.row_records import encode_head
from paceline.extensions.embeddings.row_store import (
    OPTIMIZERS,
    RowGradient,
    RowOptimizer,
    RowStore,
    decode_records,
    describe_head,
    mean_of,
)
from paceline.extensions.embeddings.table_spec import mixed, owners
from tests.support.embeddings.stores import (
    ADAGRAD,
    POOL,
    SPARSE_ADAM,
    SPEC,
    batch,
    contents,
    gradient_of,
    restored,
    saved,
    train,
)

CASES = [RowOptimizer(kind, {"lr": 0.01}) for kind in OPTIMIZERS] + [
    RowOptimizer(optim.SGD, {"lr": 0.01, "momentum": 0.9, "dampening": 0.3, "weight_decay": 0.1}),
    RowOptimizer(optim.SGD, {"lr": 0.01, "maximize": True}),
    RowOptimizer(optim.Adagrad, {"lr": 0.1, "lr_decay": 0.1, "initial_accumulator_value": 0.2, "maximize": True}),
    RowOptimizer(optim.Adagrad, {"lr": 0.1, "weight_decay": 0.1, "initial_accumulator_value": 0.2}),
    RowOptimizer(optim.SparseAdam, {"lr": 0.01, "betas": (0.8, 0.9), "maximize": True}),
    RowOptimizer(optim.Adam, {"lr": 0.01, "amsgrad": True, "foreach": True}),
    RowOptimizer(optim.RMSprop, {"lr": 0.01, "momentum": 0.5, "centered": True}),
]
FORMULAS = [RowOptimizer(optim.SGD, {"lr": 0.1}), ADAGRAD, SPARSE_ADAM, RowOptimizer(RowAdagrad, {"lr": 0.1})]


def name_of(optimizer: RowOptimizer) -> str:
    return "-".join([optimizer.kind.__name__, *optimizer.group])


@pytest.mark.parametrize("optimizer", CASES, ids=name_of)
def test_a_step_equals_torchs_on_the_rows_that_it_uses(optimizer: RowOptimizer) -> None:
    spec, ids = replace(SPEC, dtype="float64"), POOL[:40].sort().values
    store = RowStore(spec, None)
    weight = store.read(ids)[0]
    theirs = optimizer.kind([weight], **optimizer.group)
    start = optimizer.group.get("initial_accumulator_value", 0.0)
    for number in range(1, 9):
        gradient = gradient_of(batch(number, 0 if number == 4 else 15, 40), spec, number)
        store.step(3 * number, gradient, optimizer)
        is_used = torch.isin(ids, gradient.ids)
        before = {name: one.clone() for name, one in theirs.state[weight].items() if np.ndim(one) == 2}
        values, dense = weight.clone(), torch.zeros_like(weight).index_put_((is_used,), gradient.values)
        weight.grad = dense.to_sparse(1) if optimizer.kind is optim.SparseAdam else dense
        theirs.step()
        weight[~is_used] = values[~is_used]
        for name, state in theirs.state[weight].items():
            if np.ndim(state) == 2:
                state[~is_used] = before[name][~is_used] if name in before else start
    torch.testing.assert_close(store.read(ids)[0], weight, rtol=0, atol=1e-12)
    assert (store.applied, store.steps) == (24, 8)


@pytest.mark.sampled
@pytest.mark.parametrize("optimizer", CASES, ids=name_of)
def test_the_bits_do_not_depend_on_the_number_of_stores(optimizer: RowOptimizer) -> None:
    one, three = [RowStore(SPEC, None)], [RowStore(SPEC, None) for _ in range(3)]
    for stores in (one, three):
        train(stores, [1, 2], optimizer, size=12_000, pool=20_000)  # more values than torch gives to one thread
        train(stores, [3, 4], optimizer, size=1)  # two stores have no ids
        train(stores, [5], optimizer)
    assert contents(*one) == contents(*three)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("optimizer", [ADAGRAD, RowOptimizer(optim.Adam, {"lr": 0.01, "eps": 0.1})], ids=name_of)
def test_rows_of_16_bits_follow_those_of_32(dtype: str, optimizer: RowOptimizer) -> None:
    spec = replace(SPEC, dtype=dtype)
    wide, one, two = [RowStore(SPEC, None)], [RowStore(spec, None)], [RowStore(spec, None) for _ in range(2)]
    for stores in (wide, one, two):
        train(stores, [1, 2, 3], optimizer)
    assert contents(*one) == contents(*two)
    torch.testing.assert_close(one[0].read(POOL[:500])[0].float(), wide[0].read(POOL[:500])[0], rtol=0, atol=4e-3)


@pytest.mark.skipif(lookup_kernels.native is None, reason="not compiled")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("optimizer", FORMULAS, ids=name_of)
def test_numpy_has_the_bits_of_c(dtype: str, optimizer: RowOptimizer, monkeypatch: pytest.MonkeyPatch) -> None:
    compiled, plain = (RowStore(replace(SPEC, width=19, dtype=dtype), None) for _ in range(2))
    train([compiled], [1, 2, 3], optimizer, size=1500, pool=4000)
    monkeypatch.setattr(lookup_kernels, "native", None)
    train([plain], [1, 2, 3], optimizer, size=1500, pool=4000)
    assert contents(compiled) == contents(plain)
    assert torch.equal(compiled.read(POOL)[0], plain.read(POOL)[0])


@pytest.mark.parametrize("is_compiled", [True, False])
def test_ids_with_the_same_hash_bits_have_their_own_rows(is_compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_compiled:
        monkeypatch.setattr(lookup_kernels, "native", None)
    hashes = mixed(np.arange(1 << 20, dtype=np.uint64))
    keys = (hashes >> np.uint64(40) << np.uint64(11)) | (hashes & np.uint64(2047))  # a new index has 2,048 entries
    order = np.argsort(keys)
    same = np.flatnonzero(np.diff(keys[order]) == 0)
    assert len(same) > 3
    store = RowStore(SPEC, None)
    for number, ids in enumerate(torch.from_numpy(order[[same, same + 1]]), 1):
        gradient = gradient_of(ids, seed=number)
        before = store.read(gradient.ids)[0]
        assert torch.equal(before, RowStore(SPEC, None).read(gradient.ids)[0])
        store.step(number, gradient, RowOptimizer(optim.SGD, {"lr": 1.0}))
        assert torch.equal(store.read(gradient.ids)[0], before - gradient.values)
    assert len(store) == 2 * len(same)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 3), (2, 1), (3, 2)])
def test_training_resumes_with_another_number_of_stores(before: int, after: int) -> None:
    spec = replace(SPEC, admit=3, expire_steps=4)
    whole, old = RowStore(spec, None), [RowStore(spec, None) for _ in range(before)]
    train([whole], range(1, 13), SPARSE_ADAM)
    train(old, range(1, 7), SPARSE_ADAM)
    new = [RowStore(replace(spec, seed=99), None) for _ in range(after)]
    restored(old, restored(old, new))
    assert {(store.steps, store.applied, store.spec) for store in new} == {(6, 0, spec)}
    train(new, range(7, 13), SPARSE_ADAM)
    assert contents(*new) == contents(whole)


def test_a_step_is_applied_once() -> None:
    once, twice = RowStore(SPEC, None), RowStore(SPEC, None)
    train([once], [2, 5])
    train([twice], [2, 2, 5, 3, 5])
    assert contents(once) == contents(twice)


def test_the_mean_of_a_row_does_not_depend_on_other_ids() -> None:
    gradients, shares = [gradient_of(batch(seed), seed=seed) for seed in range(3)], [0.3, 0.1, 0.6]
    gradients[1] = gradients[1]._replace(ids=gradients[1].ids[::2], values=gradients[1].values[::2])
    mean = mean_of(gradients, shares)
    used, counts = torch.cat([batch(seed) for seed in range(3)]).unique(return_counts=True)
    assert (mean.used.tolist(), mean.counts.tolist()) == (used.tolist(), counts.tolist())
    for one, row in zip(mean.ids, mean.values, strict=True):
        terms = [its.values[its.ids == one].sum(0) * share for its, share in zip(gradients, shares, strict=True)]
        assert torch.equal(row, terms[0] + terms[1] + terms[2])


def test_owners_are_even_and_need_no_torch() -> None:
    assert np.bincount(owners(np.arange(30_000) << 20, 3)).min() > 9_500
    code = "import sys, paceline.extensions.embeddings.table_spec; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_snapshots_equal_copies_made_at_their_borders() -> None:
    store = RowStore(replace(SPEC, expire_steps=3), None)
    opened: list[tuple[Any, Any, list[Any]]] = []
    for number in range(1, 25):  # the table grows, drops expired rows, and gets other columns
        train([store], [number], ADAGRAD if number < 9 else SPARSE_ADAM, size=400, pool=3000)
        if number % 3 == 0:
            opened.append((store.snapshot(), saved(store.snapshot()), []))
        for snapshot, _, pieces in opened:
            pieces.append(snapshot.take(70))
    assert store.table.state.dropped_at
    for snapshot, (head, records), pieces in opened:
        assert snapshot.head == head
        assert np.array_equal(np.concatenate([*pieces, snapshot.take(10**6)]), records)
        assert snapshot.take(1).shape == (0, snapshot.record_bytes)


def test_an_id_is_admitted_at_its_kth_occurrence() -> None:
    store, seen, ids = RowStore(replace(SPEC, admit=4), None), torch.zeros(500, dtype=torch.int64), POOL[:500]
    initial = store.read(ids)[0]
    for number in range(1, 12):
        had_row = seen >= 4
        train([store], [number])
        seen += (ids[:, None] == batch(number)).sum(1)
        values, is_rare = store.read(ids)
        assert torch.equal(is_rare, seen < 4)
        assert torch.equal(values[~had_row], initial[~had_row])
    rows = decode_records(*saved(store.snapshot()))
    assert rows["count"][rows["ids"].argsort()].tolist() == seen[seen >= 4][ids[seen >= 4].argsort()].tolist()


def test_a_gradient_may_be_unsorted_and_have_ids_that_are_not_admitted() -> None:
    store, ids = RowStore(replace(SPEC, admit=2), None), torch.tensor([9, 3, 5, 7])
    before = store.read(ids)[0]
    gradient = RowGradient(torch.tensor([5, 3]), torch.ones(2, 5), ids, torch.tensor([1000, 2, 1, 1]))
    store.step(1, gradient, RowOptimizer(optim.SGD, {"lr": 1.0}))
    before[1] -= 1
    assert torch.equal(store.read(ids)[0], before)
    assert store.read(ids)[1].tolist() == [False, False, True, True]


def test_a_full_sketch_is_saved_too() -> None:
    sketch, merged = np.resize(np.arange(7, dtype=np.uint8), 1 << 20), np.ones(1 << 20, np.uint8)
    admission.merge(merged, admission.encode(sketch))
    assert np.array_equal(merged, np.maximum(sketch, 1))


@pytest.mark.parametrize("admit", [0, 2])
def test_changed_names_every_row_that_reads_otherwise(admit: int) -> None:
    store, ids = RowStore(replace(SPEC, admit=admit, expire_steps=3), None), POOL[:3000]
    reads = [store.read(ids)]
    for number in range(1, 20):
        train([store], [number], size=400, pool=3000)
        reads.append(now := store.read(ids))
        for since, then in enumerate(reads):
            differs = (then[0] != now[0]).any(1) | (then[1] != now[1] if admit else False)
            changed = store.read_changed(ids, since)[0]
            assert not (differs & ~changed).any()
            if since >= max(number - 1, store.table.state.dropped_at):
                assert changed.sum() <= 800 * (number - since)
    assert store.table.state.dropped_at


def test_an_expired_row_begins_anew() -> None:
    store, fresh, one = RowStore(replace(SPEC, expire_steps=2), None), RowStore(SPEC, None), gradient_of(POOL[:3])
    store.step(1, one, ADAGRAD)
    for number in (2, 3):
        assert not torch.equal(store.read(one.ids)[0], fresh.read(one.ids)[0])
        store.step(number, gradient_of(POOL[:0]), ADAGRAD)
    assert torch.equal(store.read(one.ids)[0], fresh.read(one.ids)[0])
    assert len(restored([store], [RowStore(SPEC, None)])[0]) == 0
    for each in (store, fresh):
        each.step(4, one, ADAGRAD)
    assert contents(store) | {"last_step": b""} == contents(fresh) | {"last_step": b""}


def test_rows_expire_by_the_time_of_the_last_step(monkeypatch: pytest.MonkeyPatch) -> None:
    store = RowStore(replace(SPEC, expire_s=100.0), None)
    for number, (now_s, live) in enumerate([(1000.0, [1]), (1099.0, [1, 2]), (1100.0, [2, 3]), (900.0, [2, 3, 4])], 1):
        monkeypatch.setattr(time, "time", lambda now_s=now_s: now_s)
        store.step(number, gradient_of(torch.tensor([number])), ADAGRAD)
        assert decode_records(*saved(store.snapshot()))["ids"].tolist() == live
    assert store.read_changed(torch.tensor([1, 2]), 2)[0].tolist() == [True, False]


def test_the_space_of_expired_rows_is_used_again(tmp_path: Path) -> None:
    store, sizes = RowStore(replace(SPEC, expire_steps=3), tmp_path), []
    for number in range(1, 61):
        store.step(number, gradient_of(torch.arange(1000) + 1000 * number), ADAGRAD)
        sizes.append(sum(path.stat().st_size for path in tmp_path.iterdir()))
    assert len(store) <= 7000
    assert max(sizes[30:]) <= 1.3 * max(sizes[:10])
    assert decode_records(*saved(store.snapshot()))["ids"].tolist() == [*range(58_000, 61_000)]


def test_damaged_or_unfitting_snapshots_are_refused() -> None:
    store = RowStore(replace(SPEC, admit=2), None)
    train([store], [1], size=3, pool=2)
    head, records = saved(store.snapshot())
    described, new = describe_head(head), RowStore(store.spec, None)
    heads = [head[:size] for size in range(len(head))] + [head + b"1234"]
    heads += [head[:at] + bytes([head[at] ^ 1]) + head[at + 1 :] for at in range(len(head))]
    heads += [encode_head(replace(described, **wrong)) for wrong in ({"steps": -1}, {"spec": replace(SPEC, width=6)})]
    for damaged in [*heads, encode_head(described, b"123")]:
        with pytest.raises(ConfigError, match="damaged"):
            new.restore(damaged, records)
    with pytest.raises(ConfigError, match="damaged"):
        new.restore(head, records[:, :-8])
    assert (len(new), new.steps) == (0, 0)
    for other in (replace(SPEC, width=6), replace(SPEC, dtype="float64")):
        with pytest.raises(ConfigError, match="5 values of float32"):
            RowStore(other, None).restore(head, records)
