"""Claims about a stream that is divided by shard. The oracle is the stream itself, or a run without the fault."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import chain, islice

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from paceline.config import Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.shard_positions import MAX_OPEN_SHARDS
from paceline.core.data.sharded_stream import read_whole_reason, shard_source_of_loader
from paceline.protocol.sharding import ALL_BATCHES
from paceline.protocol.stream_log import ReadersStarted
from tests.support.sharded_streams import SharedLog, read_by_shard


class Stream(IterableDataset):
    def __init__(self, shards, opened=None):
        self.shards, self.num_shards, self.opened = shards, len(shards), Counter() if opened is None else opened

    def shard(self, num_shards, index):
        self.opened[index] += 1
        return Stream([self.shards[index]], self.opened)

    def __iter__(self):
        for shard in self.shards:
            yield from random.sample(shard, len(shard))


def ranges(lengths):
    return [range(sum(lengths[:index]), sum(lengths[: index + 1])) for index in range(len(lengths))]


def batches_of(loader, data_shard, log, skip=0):
    return (batch.tolist() for batch in read_by_shard(loader, data_shard, log, skip))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_each_sample_counts_once_through_kills_and_new_shardings(seed: int) -> None:
    chance, log, trained, records = random.Random(seed), SharedLog(), [], ()
    shards = ranges([chance.choice((0, 1, 3, 8, 20)) for _ in range(chance.randint(1, 40))])
    for sharding in range(3):
        num_workers, claims = chance.randint(1, 4), chance.random() < 0.5
        loader = DataLoader(Stream(shards), chance.randint(1, 7))
        data_shards = [
            DataShard(w, num_workers, "round_robin", 5, (records,), claims_shards=claims) for w in range(num_workers)
        ]
        log.entries += [ReadersStarted(sharding, w, chance.randint(1, 3), 1, False, claims) for w in range(num_workers)]
        running, done = {w: batches_of(loader, data_shards[w], log) for w in range(num_workers)}, [0] * num_workers
        for _ in range(chance.randint(0, 30) if sharding < 2 else 10**6):
            if not running:
                break
            worker = chance.choice([*running])
            if (batch := next(running[worker], None)) is None:
                del running[worker]
                done[worker] = chance.choice((done[worker], ALL_BATCHES))
            elif chance.random() < 0.1:  # dies after it has read ahead
                list(islice(running[worker], chance.randint(0, 5)))
                running[worker] = batches_of(loader, data_shards[worker], log, done[worker])
            else:
                trained += batch
                done[worker] += 1
        records += (TrainedBatches(0, num_workers, "round_robin", 5, tuple(done)),)
    assert sorted(trained) == [*range(shards[-1].stop)]


@pytest.mark.slow
@pytest.mark.parametrize("drop_last", [False, True])
def test_replacement_gets_the_batches_of_the_undisturbed_worker(drop_last: bool) -> None:
    stream, log, data_shard = Stream(ranges([7, 12, 0, 30, 5] * 8)), SharedLog(), DataShard(1, 2, "round_robin", 3)
    loader = DataLoader(stream, 5, drop_last=drop_last)
    log.entries.append(ReadersStarted(0, 1, 2, 5, drop_last, False))
    expected = [*batches_of(loader, data_shard, log)]
    for skip in range(1, len(expected) + 1, 3):
        assert [*batches_of(loader, data_shard, log, skip)] == expected[skip:]


@pytest.mark.slow
def test_replacement_opens_only_unfinished_shards() -> None:
    stream, log, data_shard = Stream(ranges([10] * 100)), SharedLog(), DataShard(0, 1, "round_robin", 3)
    loader = DataLoader(stream, 10)
    list(islice(batches_of(loader, data_shard, log), 90))
    replacement = batches_of(loader, data_shard, log, 90)
    stream.opened.clear()
    next(replacement)
    assert len(stream.opened) <= MAX_OPEN_SHARDS


def test_reading_leaves_the_random_numbers_of_the_script_alone() -> None:
    before = random.getstate(), torch.get_rng_state().tolist()
    list(batches_of(DataLoader(Stream(ranges([5] * 4)), 3), DataShard(0, 1, "round_robin", 3), SharedLog()))
    assert (random.getstate(), torch.get_rng_state().tolist()) == before


@pytest.mark.long
def test_memory_does_not_grow_with_the_shards() -> None:
    class Blocks(Stream):
        def shard(self, num_shards, index):
            return (len(bytes(100_000)) for _ in self.shards[index])

    peaks = []
    for length in (20, 200):
        tracemalloc.start()
        for _ in batches_of(
            DataLoader(Blocks([range(length)] * 20), 32), DataShard(0, 1, "round_robin", 3), SharedLog()
        ):
            pass
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.2 * peaks[0]


def loss_after_an_epoch(inputs, labels, batches) -> float:
    torch.manual_seed(0)
    model, batches = torch.nn.Linear(16, 10), [*batches]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(batches))
    for batch in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
        schedule.step()
    return torch.nn.functional.cross_entropy(model(inputs), labels).item()


@pytest.mark.slow
def test_shards_of_one_class_each_train_like_shuffled_data() -> None:
    torch.manual_seed(1)
    labels = torch.arange(10).repeat_interleave(800)
    inputs = 0.5 * torch.randn(10, 16)[labels] + torch.randn(len(labels), 16)
    loader, log, first = DataLoader(Stream(ranges([100] * 80)), 16), SharedLog(), DataShard(0, 2, "round_robin", 3)
    steps = zip(batches_of(loader, first, log), batches_of(loader, replace(first, rank=1), log), strict=True)
    mixed = loss_after_an_epoch(inputs, labels, (left + right for left, right in steps))
    shuffled = loss_after_an_epoch(inputs, labels, torch.randperm(len(labels)).split(32))
    assert mixed < 1.05 * shuffled < loss_after_an_epoch(inputs, labels, torch.arange(len(labels)).split(32))


def reason_of(dataset) -> str:
    loader = DataLoader(dataset, 4)
    return read_whole_reason(loader, shard_source_of_loader(loader), Job(name="x"))


def test_stream_with_a_length_is_read_whole() -> None:
    class Sized(Stream):
        def __len__(self):
            return 8

    assert (reason_of(Stream(ranges([4, 4]))), "length" in reason_of(Sized(ranges([4, 4])))) == ("", True)


def test_stream_with_worker_init_fn_is_read_whole() -> None:
    """The hook of torch's manual gives each process a range of the data set."""
    loader = DataLoader(Stream(ranges([4, 4])), num_workers=2, worker_init_fn=print)
    assert "worker_init_fn" in read_whole_reason(loader, shard_source_of_loader(loader), Job(name="x"))


class DividingStream(Stream):
    def shard(self, num_shards, index):
        return DividingStream([self.shards[index]])

    def __iter__(self):
        info = get_worker_info()
        yield from [*chain(*self.shards)][info.id :: info.num_workers]


def collate_with_process(samples):
    info = get_worker_info()
    return samples, (info.id, info.num_workers, type(info.dataset).__name__, info.seed == torch.initial_seed())


@pytest.mark.slow
def test_shard_is_not_divided_by_process_while_collate_gets_worker_info() -> None:
    loader = DataLoader(DividingStream(ranges([5] * 6)), 4, num_workers=2, collate_fn=collate_with_process)
    samples, infos = zip(*read_by_shard(loader, DataShard(0, 1, "round_robin", 3), SharedLog()), strict=True)
    assert sorted(chain(*samples)) == [*range(30)]
    assert {*map(tuple, infos)} == {(0, 2, "DividingStream", True), (1, 2, "DividingStream", True)}
