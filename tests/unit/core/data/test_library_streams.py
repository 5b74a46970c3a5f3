"""Claims about streams of WebDataset and Hugging Face's ``datasets``. The oracle is the stream in one process."""

from __future__ import annotations

import gc
import random
import re
from argparse import Namespace
from collections import Counter
from functools import partial
from itertools import chain, islice
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, get_worker_info

from paceline.config import Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.filter_state import filter_stage
from paceline.core.data.repeatable_streams import make_streams_repeatable
from paceline.core.data.seeds import iter_with_isolated_rng
from paceline.core.data.shard_readers import unchanged
from paceline.core.data.sharded_stream import read_whole_reason, shard_source_of_loader
from tests.support.sharded_streams import SharedLog, read_by_shard, write_tar

pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")  # WebDataset closes none

NUM_SHARDS, SHARD_SIZE, BATCH = 36, 5, 4


def library(name: str):
    return pytest.importorskip(name, reason=f"{name} is not installed (make ci installs it)")


@pytest.fixture
def tars(tmp_path: Path):
    for start in range(0, NUM_SHARDS * SHARD_SIZE, SHARD_SIZE):
        write_tar(tmp_path / f"{start:03}", range(start, start + SHARD_SIZE))
    yield sorted(map(str, tmp_path.iterdir()))
    gc.collect()  # while the warnings of open files are ignored


def open_tars(tars: list[str], **options):
    return library("webdataset").WebDataset(tars, **{"shardshuffle": False} | options).map(parse_sample)


def parse_sample(sample):
    return {"x": int(sample["txt"])}


def open_rows(num_shards: int = NUM_SHARDS):
    rows = library("datasets").Dataset.from_dict({"x": range(num_shards * SHARD_SIZE)})
    return rows.to_iterable_dataset(num_shards=num_shards)


def new_duplicate_filter():
    seen = set()
    return lambda row: not (row["x"] // 7 in seen or seen.add(row["x"] // 7))


def repeat_each(samples):
    return chain.from_iterable([sample] * 2 for sample in samples)


WEBDATASET_STAGES = [
    lambda stream: stream.map(lambda row: {"x": row["x"] + 1000}),
    lambda stream: stream.map_dict(x=abs),
    lambda stream: stream.select(lambda row: row["x"] % 3),
    lambda stream: stream.select(new_duplicate_filter()),
    lambda stream: stream.shuffle(30, initial=10),
    lambda stream: stream.shuffle(7, seed=1),
    lambda stream: stream.listed(3).unlisted(),
    lambda stream: stream.slice(100),
    lambda stream: stream.compose(repeat_each),
]
HUGGING_FACE_STAGES = [
    lambda stream: stream.map(lambda row: {"x": row["x"] + 1000}),
    lambda stream: stream.map(lambda rows: {"x": [*repeat_each(rows["x"])]}, batched=True, batch_size=7),
    lambda stream: stream.map(lambda row, index: {"x": row["x"] + 1000 * index}, with_indices=True),
    lambda stream: stream.filter(lambda row: row["x"] % 3 > 0),
    lambda stream: stream.filter(new_duplicate_filter()),
    lambda stream: stream.shuffle(seed=1, buffer_size=30),
    lambda stream: stream.select_columns("x").with_format("numpy"),
    lambda stream: stream.skip(11),
    lambda stream: library("datasets").concatenate_datasets([stream, open_rows(4)]),
]


def numbers_in(batch) -> list[int]:
    return [int(row["x"]) for row in batch]


def reason_of(loader) -> str:
    return read_whole_reason(loader, shard_source_of_loader(loader), Job(name="x"))


def read_through_faults(loader, chance: random.Random) -> list[list[int]]:
    """Returns the batches that are trained on, while workers die and the epoch is divided anew."""
    log, trained, records = SharedLog(), [], ()
    for limit in (chance.randint(0, 12), 10**6):
        num_workers, claims = chance.randint(1, 3), chance.random() < 0.5
        shards = [
            DataShard(w, num_workers, "round_robin", 5, (records,), claims_shards=claims) for w in range(num_workers)
        ]
        running, done = {w: read_by_shard(loader, shards[w], log) for w in range(num_workers)}, [0] * num_workers
        while running and sum(done) < limit:
            worker = chance.choice([*running])
            if (batch := next(running[worker], None)) is None:
                del running[worker]
            elif chance.random() < 0.05:
                running[worker] = read_by_shard(loader, shards[worker], log, done[worker])
            else:
                trained.append(batch)
                done[worker] += 1
        records += (TrainedBatches(0, num_workers, "round_robin", 5, tuple(done)),)
    return trained


@pytest.mark.slow
@pytest.mark.parametrize("name", ["webdataset", "datasets"])
def test_random_pipelines_yield_the_samples_of_one_process(name: str, tars: list[str]) -> None:
    num_divided = 0
    for seed in range(40):
        chance = random.Random(seed)
        stages = chance.sample(WEBDATASET_STAGES if name == "webdataset" else HUGGING_FACE_STAGES, seed % 4)

        def make_loader(stages=stages, seed=seed):
            stream = open_tars(tars) if name == "webdataset" else open_rows()
            for stage in stages:
                stream = stage(stream)
            if name == "webdataset" and seed % 3:
                return DataLoader(stream.batched(BATCH, numbers_in), None)
            return DataLoader(stream, BATCH, collate_fn=numbers_in)

        if reason_of(make_loader()):
            copies = [make_loader(), make_loader()]
            for loader in copies:
                make_streams_repeatable(loader)
            first, second = ([*iter_with_isolated_rng(loader.__iter__, seed)] for loader in copies)
            assert first == second, seed
        else:
            num_divided += 1
            assert sorted(chain(*read_through_faults(make_loader(), chance))) == sorted(chain(*make_loader())), seed
    assert 15 < num_divided < 35


def read_on_workers(loader, num_workers: int) -> list[list]:
    assert not reason_of(loader)
    log = SharedLog()
    return [[*read_by_shard(loader, DataShard(w, num_workers, "round_robin", 3), log)] for w in range(num_workers)]


def pack(rows):
    return {"x": [rows["x"][start : start + 4] for start in range(0, len(rows["x"]) - 3, 4)]}


@pytest.mark.slow
def test_each_worker_drops_one_remainder(tars: list[str]) -> None:
    streams = [
        open_tars(tars).batched(16, numbers_in, partial=False),
        open_tars(tars).shuffle(9).batched(16, numbers_in, partial=False).map(list),
        open_rows().batch(16, drop_last_batch=True),
    ]
    for stream in streams:
        assert [*map(len, read_on_workers(stream, 2))] == [90 // 16] * 2


@pytest.mark.slow
def test_packing_spans_shards() -> None:
    blocks = chain(*read_on_workers(open_rows(40).map(pack, batched=True), 2))
    assert sorted(chain(*(block["x"] for block in blocks))) == [*range(40 * SHARD_SIZE)]


@pytest.mark.slow
def test_webdataset_batches_mix_files(tars: list[str]) -> None:
    for batches in read_on_workers(open_tars(tars).shuffle(40, initial=40).batched(10, numbers_in), 2):
        assert min(len({number // SHARD_SIZE for number in batch}) for batch in batches) >= 4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["webdataset", "datasets"])
def test_worker_holds_one_shuffle_buffer(name: str, tars: list[str]) -> None:
    read = []
    stream = (open_tars(tars) if name == "webdataset" else open_rows()).map(lambda row: read.append(row) or row)
    stream = stream.shuffle(4, initial=4) if name == "webdataset" else stream.shuffle(0, buffer_size=4)
    batches = read_by_shard(stream, DataShard(0, 1, "round_robin", 3), SharedLog())
    assert max(len(read) - num_yielded for num_yielded, _ in enumerate(batches, 1)) <= 4


def describe_process(row):
    info = get_worker_info()
    return {"x": (info.id, info.num_workers, info.dataset.opened_by)}


def open_in_process(index: int) -> None:
    get_worker_info().dataset.opened_by = index


@pytest.mark.slow
@pytest.mark.parametrize("name", ["webdataset", "datasets"])
def test_loader_processes_see_their_number_and_data_set(name: str, tars: list[str]) -> None:
    stream = (open_tars(tars) if name == "webdataset" else open_rows()).map(describe_process)
    loader = DataLoader(stream, None, num_workers=2, worker_init_fn=open_in_process, collate_fn=unchanged)
    assert Counter(tuple(row["x"]) for row in read_on_workers(loader, 1)[0]) == {(0, 2, 0): 90, (1, 2, 1): 90}


@pytest.mark.slow
def test_stages_that_need_the_whole_stream_are_named(tars: list[str]) -> None:
    datasets, webdataset = library("datasets"), library("webdataset")
    rows = open_rows()
    names = {
        "skip": rows.skip(3).map(dict),
        "take": rows.take(3),
        "interleave_datasets": datasets.interleave_datasets([rows, rows]),
        "with_indices=True": rows.map(lambda row, index: row, with_indices=True),
        "shuffle before concatenate_datasets": datasets.concatenate_datasets([rows.shuffle(0), rows]),
        "a filter that may remember samples in `seen`": rows.filter(new_duplicate_filter()),
        "slice": open_tars(tars).slice(3),
        f"{__name__}.repeat_each": open_tars(tars).compose(repeat_each),
        "resampled shards": open_tars(tars, resampled=True),
        "WebLoader": webdataset.WebLoader(open_tars(tars)),
    }
    assert [*map(reason_of, names.values())] == [f"it uses {name}" for name in names]


@pytest.mark.slow
def test_subclass_with_own_iteration_is_recognized(tars: list[str]) -> None:
    class Negated(library("datasets").IterableDataset):
        def __iter__(self):
            return ({"x": -row["x"]} for row in super().__iter__())

    class Uninitialized(Negated):
        def __init__(self): ...

    class Unchanged(library("datasets").IterableDataset): ...

    class Doubled(library("webdataset").WebDataset):
        def iterator(self):
            return repeat_each(super().iterator())

    steps = open_rows()._ex_iterable
    for stream in (Negated(steps), Uninitialized(), Doubled(tars, shardshuffle=False)):
        make_streams_repeatable(stream)
        assert shard_source_of_loader(stream).has_own_iteration
    assert reason_of(Uninitialized()) == "it uses an __iter__ of its own"
    assert not shard_source_of_loader(Unchanged(steps)).has_own_iteration


@pytest.mark.slow
def test_webdataset_shuffle_without_seed_parameter_gives_same_order(tars: list[str]) -> None:
    filters = library("webdataset").filters

    def _shuffle(data, bufsize=1000, initial=100, rng=None, handler=None):  # the signature in version 0.2.86
        return filters._shuffle(data, bufsize, initial, rng)

    _shuffle.__module__ = filters.__name__
    old = read_on_workers(open_tars(tars).compose(filters.pipelinefilter(_shuffle)(9)), 2)
    assert old == read_on_workers(open_tars(tars).shuffle(9), 2)


@pytest.mark.slow
def test_resampled_stream_within_other_streams_is_the_same_on_all_workers(tars: list[str]) -> None:
    loader = DataLoader(torch.utils.data.ChainDataset([open_tars(tars, resampled=True).shuffle(20)]), None)
    make_streams_repeatable(loader)
    first, second, other = ([*islice(iter_with_isolated_rng(loader.__iter__, seed), 50)] for seed in (1, 1, 2))
    assert first == second != other


@pytest.mark.slow
def test_fingerprint_covers_paths_below_the_common_folder() -> None:
    def fingerprint(root: str, days: range) -> int:
        return shard_source_of_loader(open_tars([f"{root}/day={day}/part-0.tar" for day in days])).fingerprint()

    assert fingerprint("/a", range(10, 22)) == fingerprint("/mnt/b", range(10, 22)) != fingerprint("/a", range(11, 23))


ARGS = Namespace(limit=3, unused=[])
SEEN = set()
WORD = re.compile("a")
count = 0


def is_new(row):
    return row not in SEEN


def is_every_other(row):
    global count
    count += 1
    return count % 2


@pytest.mark.parametrize(
    ("predicate", "variable"),
    [
        (bool, ""),
        (lambda row: len(row) < ARGS.limit and WORD.match(row) and random.random() < 0.5 and Path(row), ""),
        (partial(lambda limit, row: row < limit, 3), ""),
        (frozenset("ab").__contains__, ""),
        (lambda row: any(is_new(each) for each in row), "`SEEN`"),
        (lambda row: row in ARGS.unused, "`unused`"),
        (is_every_other, "`count`"),
        (partial(lambda seen, row: seen.add(row), set()), "its function"),
        (Counter().__getitem__, "its function"),
    ],
)
def test_filter_runs_for_each_shard_only_if_it_reaches_constants(predicate, variable: str) -> None:
    stage = filter_stage(predicate)
    assert (bool(stage.scope), stage.name.endswith(variable)) == (bool(variable), True)
