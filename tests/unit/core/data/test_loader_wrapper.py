"""The parts of workers together are the epoch: every sample once, in one order that all agree on."""

from __future__ import annotations

import gc
import itertools
import queue
import random
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from paceline.config import ASSIGN_MODES, Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.loader_wrapper import enlarge_batches, wrap_loader
from paceline.core.data.sample_count import count_samples
from paceline.errors import ConfigError
from tests.support.loader_epochs import EpochRecorder, numbers

Batches = list[list[int]]


def wrap(source: Any, rank: int = 0, workers: int = 1, *, passes: EpochRecorder | None = None, **options: Any) -> Any:
    part = DataShard(rank, workers, options.pop("assign", "round_robin"), options.pop("seed", 0))
    return wrap_loader(source, options.pop("index", 0), part, passes or EpochRecorder(), options.pop("count", None))


def read_epoch(loader: Iterable[Any]) -> Batches:
    with torch.no_grad():  # else a source that keeps its batches looks like a script that does, to train later
        return [numbers(batch) for batch in loader]


def sharded_epochs(make: Callable[[], Any], workers: int, epochs: int = 1, **options: Any) -> list[list[Batches]]:
    """``[epoch][rank]`` -> that worker's batches. Every worker has random numbers of its own behind it."""
    loaders = []
    for rank in range(workers):
        random.seed(rank)
        np.random.seed(rank)
        torch.manual_seed(rank)
        loaders.append(wrap(make(), rank, workers, **options))
    return [[read_epoch(loader) for loader in loaders] for _ in range(epochs)]


def flatten(batches: Iterable[Iterable[Any]]) -> list[Any]:
    return list(itertools.chain.from_iterable(batches))


def all_samples(by_rank: list[Batches]) -> list[int]:
    return flatten(flatten(by_rank))


def interleave(by_rank: list[Batches]) -> Batches:
    """The batches in the order they are dealt: the first of each worker, then the second ..."""
    return [batch for round_ in itertools.zip_longest(*by_rank) for batch in round_ if batch is not None]


# --- what a plain loader's epoch is made of ---

SIZES = st.integers(0, 60)
BATCH = st.integers(1, 8)
WORKERS = st.integers(1, 5)
SEEDS = st.integers(0, 2**63 - 1)


@pytest.mark.slow
@settings(max_examples=50)
@given(SIZES, BATCH, WORKERS, st.booleans(), SEEDS)
def test_round_robin_matches_single_worker_until_last_step(
    size: int, batch: int, workers: int, drop_last: bool, seed: int
) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(range(size), batch_size=batch, shuffle=size > 0, drop_last=drop_last)

    alone = sharded_epochs(make, 1, epochs=2, seed=seed)
    together = sharded_epochs(make, workers, epochs=2, seed=seed)
    for (one,), by_rank in zip(alone, together, strict=True):
        whole = len(one) // workers * workers
        assert interleave(by_rank)[:whole] == one[:whole]
        # Then come the same samples, if possible in smaller batches, so that all workers have equally many.
        rest = flatten(one[whole:])
        assert flatten(interleave(by_rank)) == flatten(one)
        if not whole:
            assert [len(batches) for batches in by_rank] == [int(rank < len(rest)) for rank in range(workers)]
        elif len(rest) >= 2 * workers and not drop_last:
            assert {len(batches) for batches in by_rank} == {whole // workers + 1}


@pytest.mark.slow
@settings(max_examples=75)
@given(st.sampled_from(ASSIGN_MODES), SIZES, BATCH, WORKERS, st.booleans(), st.booleans(), SEEDS)
def test_epoch_has_each_sample_once(
    assign: str, size: int, batch: int, workers: int, shuffle: bool, drop_last: bool, seed: int
) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(range(size), batch_size=batch, shuffle=shuffle and size > 0, drop_last=drop_last)

    for by_rank in sharded_epochs(make, workers, epochs=2, assign=assign, seed=seed):
        found = all_samples(by_rank)
        assert len(set(found)) == len(found)
        sizes = [[len(one) for one in batches] for batches in by_rank]
        assert all(length == batch for batches in sizes for length in batches[:-1])
        if not drop_last:
            assert sorted(found) == list(range(size))
        elif assign == "round_robin":
            assert len(found) == size // batch * batch
        else:  # each worker drops what does not fill a batch of its own
            assert all(length == batch for batches in sizes for length in batches)
            assert size - len(found) <= workers * (batch - 1)


@pytest.mark.slow
@settings(max_examples=50)
@given(st.sampled_from(["hash", "block"]), SIZES, BATCH, WORKERS, st.booleans())
def test_hash_and_block_owners_are_stable_across_epochs(
    assign: str, size: int, batch: int, workers: int, shuffle: bool
) -> None:
    epochs = sharded_epochs(
        lambda: DataLoader(range(size), batch_size=batch, shuffle=shuffle and size > 0),
        workers,
        epochs=3,
        assign=assign,
    )
    held = [[sorted(flatten(batches)) for batches in by_rank] for by_rank in epochs]
    assert held[0] == held[1] == held[2]


@pytest.mark.parametrize("assign", ASSIGN_MODES)
def test_order_depends_on_seed_and_epoch(assign: str) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(range(200), batch_size=8, shuffle=True)

    first, again, other = (sharded_epochs(make, 3, epochs=3, assign=assign, seed=seed) for seed in (5, 5, 6))
    assert first == again
    assert first != other
    orders = [all_samples(by_rank) for by_rank in first]
    assert orders[0] != orders[1] != orders[2] != orders[0]


@pytest.mark.parametrize("assign", ASSIGN_MODES)
def test_unshuffled_shard_is_read_in_order(assign: str) -> None:
    for by_rank in sharded_epochs(lambda: DataLoader(range(50), batch_size=4), 3, epochs=2, assign=assign):
        for batches in by_rank:
            assert flatten(batches) == sorted(flatten(batches))


# --- len ---


@settings(max_examples=50)
@given(SIZES, BATCH, WORKERS, st.booleans())
def test_len_is_equal_on_all_workers_with_round_robin(size: int, batch: int, workers: int, drop_last: bool) -> None:
    source = DataLoader(range(size), batch_size=batch, drop_last=drop_last)
    loaders = [wrap(source, rank, workers) for rank in range(workers)]
    lengths = [len(read_epoch(loader)) for loader in loaders]
    assert {len(loader) for loader in loaders} == {-(-len(source) // workers)} == {max(lengths)}


@pytest.mark.slow
@settings(max_examples=50)
@given(st.sampled_from(["hash", "random", "block"]), SIZES, BATCH, WORKERS, st.booleans(), st.booleans())
def test_len_is_exact_when_samples_have_owners(
    assign: str, size: int, batch: int, workers: int, shuffle: bool, drop_last: bool
) -> None:
    source = DataLoader(range(size), batch_size=batch, shuffle=shuffle and size > 0, drop_last=drop_last)
    for rank in range(workers):
        loader = wrap(source, rank, workers, assign=assign)
        for _ in range(2):
            assert len(loader) == len(read_epoch(loader))


@given(st.sampled_from(ASSIGN_MODES), SIZES, BATCH, WORKERS)
def test_len_before_training_is_equal_on_all_workers(assign: str, size: int, batch: int, workers: int) -> None:
    source = DataLoader(range(size), batch_size=batch)
    for rank in range(workers):
        loader = wrap(source, rank, workers, assign=assign)
        loader._paceline._epoch_tracker.num_steps = 0
        assert len(loader) == -(-len(source) // workers)


@pytest.mark.slow
@settings(max_examples=50)
@given(st.sampled_from(ASSIGN_MODES), SIZES, BATCH, WORKERS, st.booleans())
def test_len_during_epoch_equals_batches_yielded(
    assign: str, size: int, batch: int, workers: int, drop_last: bool
) -> None:
    source = DataLoader(range(size), batch_size=batch, drop_last=drop_last)
    for rank in range(workers):
        loader = wrap(source, rank, workers, assign=assign)
        between = len(loader)
        lengths = [len(loader) for _ in loader]
        assert lengths == [len(lengths)] * len(lengths)
        assert len(loader) == between or assign != "round_robin"  # the next epoch may be dealt otherwise


def test_len_is_nominal_after_break() -> None:
    loader = wrap(DataLoader(range(10), batch_size=2), 1, 2)
    for _ in loader:
        assert len(loader) == 2
        break
    assert len(loader) == 3


# --- samplers, batch samplers and streams ---


class GlobalRngSampler(Sampler[int]):
    """All numbers, in an order drawn from any of the three global random sources."""

    def __init__(self, size: int, kind: str) -> None:
        self._size, self._kind = size, kind

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[int]:
        order = list(range(self._size))
        if self._kind == "python":
            random.shuffle(order)
        elif self._kind == "numpy":
            order = np.random.permutation(self._size).tolist()
        elif self._kind == "numpy integers":
            return iter(np.random.permutation(self._size))
        else:
            order = torch.randperm(self._size).tolist()
        return iter(order)


class PairBatchSampler(Sampler[list[int]]):
    """A batch sampler of the user's own: neighbours together, the pairs in a drawn order."""

    def __init__(self, size: int) -> None:
        self._size = size

    def __len__(self) -> int:
        return -(-self._size // 2)

    def __iter__(self) -> Iterator[list[int]]:
        starts = list(range(0, self._size, 2))
        random.shuffle(starts)
        return (list(range(start, min(start + 2, self._size))) for start in starts)


class Stream(IterableDataset[int]):
    def __init__(self, size: int) -> None:
        self._size = size

    def __iter__(self) -> Iterator[int]:
        return iter(range(self._size))


class SizedStream(Stream):
    def __len__(self) -> int:
        return self._size


class PrebatchedDataset(Dataset[torch.Tensor]):
    """Its items are batches already."""

    def __init__(self, size: int) -> None:
        self._size = size

    def __len__(self) -> int:
        return -(-self._size // 4)

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.arange(index * 4, min(index * 4 + 4, self._size))


class PlainIterable:
    """Iterable anew each time, with attributes of its own; not a DataLoader."""

    def __init__(self, size: int) -> None:
        self.classes = 10
        self._batches = [torch.arange(start, min(start + 4, size)) for start in range(0, size, 4)]

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(self._batches)


class ShuffledStream(IterableDataset[int]):
    """A stream that shuffles by itself, from any of the three global random sources."""

    def __init__(self, size: int, kind: str) -> None:
        self._sampler = GlobalRngSampler(size, kind)

    def __iter__(self) -> Iterator[int]:
        return iter(self._sampler)


class ShuffledIterable(PlainIterable):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(random.sample(self._batches, len(self._batches)))


class NegatingLoader(DataLoader[Any]):
    """Changes what it reads, as loaders do that normalise images."""

    def __iter__(self) -> Any:
        return (-batch for batch in super().__iter__())


class PrefetchingLoader(DataLoader[Any]):
    """Reads in a thread, as with prefetch_generator's ``BackgroundGenerator``."""

    def __iter__(self) -> Any:
        batches: queue.Queue[Any] = queue.Queue(3)
        source = super().__iter__()
        thread = threading.Thread(target=lambda: [batches.put(batch) for batch in itertools.chain(source, [None])])
        thread.start()
        yield from iter(batches.get, None)
        thread.join()


class RepeatingSampler:
    """A sampler that begins again at its end."""

    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.sampler


class PersistentLoader(DataLoader[Any]):
    """Reads all epochs with one iterator, so that its processes stay: a class that is in many projects."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        object.__setattr__(self, "batch_sampler", RepeatingSampler(self.batch_sampler))
        self.iterator = super().__iter__()

    def __len__(self) -> int:
        return len(self.batch_sampler.sampler)  # type: ignore[union-attr]

    def __iter__(self) -> Any:
        for _ in range(len(self)):
            yield next(self.iterator)


# Sources of batches over ``size`` samples, each of which every epoch has once.
SOURCES: dict[str, Callable[[int], Any]] = {
    "python's random": lambda size: DataLoader(range(size), batch_size=3, sampler=GlobalRngSampler(size, "python")),
    "numpy's random": lambda size: DataLoader(range(size), batch_size=3, sampler=GlobalRngSampler(size, "numpy")),
    "numpy's integers": lambda size: DataLoader(
        range(size), batch_size=3, sampler=GlobalRngSampler(size, "numpy integers")
    ),
    "torch's random": lambda size: DataLoader(range(size), batch_size=3, sampler=GlobalRngSampler(size, "torch")),
    "a subset of all": lambda size: DataLoader(range(size), batch_size=3, sampler=SubsetRandomSampler(range(size))),
    "a list of numbers": lambda size: DataLoader(range(size), batch_size=3, sampler=list(range(size))),
    "a generator of the user's": lambda size: DataLoader(
        range(size), batch_size=3, shuffle=True, generator=torch.Generator().manual_seed(7)
    ),
    "a batch sampler": lambda size: DataLoader(range(size), batch_sampler=PairBatchSampler(size)),
    "a list of lists of numbers": lambda size: DataLoader(range(size), batch_sampler=[[n] for n in range(size)]),
    "batches as items": lambda size: DataLoader(PrebatchedDataset(size), batch_size=None),
    "batches as items, shuffled": lambda size: DataLoader(PrebatchedDataset(size), batch_size=None, shuffle=True),
    "a class that reads ahead": lambda size: PrefetchingLoader(range(size), batch_size=3, shuffle=True),
    "a class that keeps its iterator": lambda size: PersistentLoader(range(size), batch_size=3, shuffle=True),
    "a stream": lambda size: DataLoader(Stream(size), batch_size=3),
    "a stream shuffled by python": lambda size: DataLoader(ShuffledStream(size, "python"), batch_size=3),
    "a stream shuffled by numpy": lambda size: DataLoader(ShuffledStream(size, "numpy"), batch_size=3),
    "a stream shuffled by torch": lambda size: DataLoader(ShuffledStream(size, "torch"), batch_size=3),
    "a stream with a length": lambda size: DataLoader(SizedStream(size), batch_size=3),
    "a list of batches": lambda size: list(PlainIterable(size)),
    "any iterable": PlainIterable,
    "any iterable that shuffles": ShuffledIterable,
}
UNSIZED = [name for name, make in SOURCES.items() if name.startswith(("a stream", "any")) and "length" not in name]


@pytest.mark.sampled
@pytest.mark.parametrize("size", [1, 7, 24])
@pytest.mark.parametrize("assign", ASSIGN_MODES)
@pytest.mark.parametrize("name", SOURCES)
def test_any_source_yields_each_sample_once(name: str, assign: str, size: int) -> None:
    for workers in (1, 2, 3):
        for by_rank in sharded_epochs(lambda: SOURCES[name](size), workers, epochs=2, assign=assign):
            assert sorted(all_samples(by_rank)) == list(range(size))


@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_any_source_round_robin_matches_single_worker(name: str) -> None:
    alone = sharded_epochs(lambda: SOURCES[name](26), 1, epochs=2)
    together = sharded_epochs(lambda: SOURCES[name](26), 3, epochs=2)
    assert [interleave(by_rank) for by_rank in together] == [by_rank[0] for by_rank in alone]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("assign", ASSIGN_MODES)
@pytest.mark.parametrize("name", SOURCES)
def test_len_is_upper_bound_on_batches(name: str, assign: str) -> None:
    """Scripts size schedules by it (OneCycleLR raises at the first step past its total)."""
    for workers, rank, size in itertools.product((1, 2, 3), range(3), (1, 10, 40)):
        if rank >= workers:
            continue
        loader = wrap(SOURCES[name](size), rank, workers, assign=assign)
        for _ in range(2):
            try:
                length = len(loader)
            except TypeError:
                assert name in UNSIZED
                continue
            assert len(read_epoch(loader)) <= length


@pytest.mark.sampled
@pytest.mark.parametrize("assign", ASSIGN_MODES)
@pytest.mark.parametrize("name", SOURCES)
def test_len_during_epoch_is_exact_for_sized_sources(name: str, assign: str) -> None:
    if name in UNSIZED:
        return
    for rank in range(3):
        loader = wrap(SOURCES[name](26), rank, 3, assign=assign)
        for _ in range(2):
            lengths = [len(loader) for _ in loader]
            assert lengths == [len(lengths)] * len(lengths)


@pytest.mark.parametrize("assign", ["hash", "block"])
@pytest.mark.parametrize("name", list(SOURCES)[: list(SOURCES).index("a batch sampler")])
def test_samples_keep_owners_with_any_sampler(name: str, assign: str) -> None:
    epochs = sharded_epochs(lambda: SOURCES[name](40), 3, epochs=3, assign=assign)
    held = [[sorted(flatten(batches)) for batches in by_rank] for by_rank in epochs]
    assert held[0] == held[1] == held[2]
    expected = sharded_epochs(lambda: DataLoader(range(40), batch_size=3), 3, assign=assign)
    assert held[0] == [sorted(flatten(batches)) for batches in expected[0]]


@pytest.mark.parametrize("assign", ASSIGN_MODES)
@pytest.mark.parametrize(
    "sampler",
    [
        lambda: RandomSampler(range(20), replacement=True, num_samples=50),
        lambda: WeightedRandomSampler([1.0] * 19 + [30.0], 50),
        lambda: SubsetRandomSampler([1, 3, 5, 7, 9, 11]),
    ],
    ids=["with replacement", "weighted", "a part of the data"],
)
def test_non_permutation_sampler_is_sharded_unchanged(sampler: Callable[[], Any], assign: str) -> None:
    """What one worker would draw in the epoch is what all draw together, repetitions included."""
    alone = sharded_epochs(lambda: DataLoader(range(20), batch_size=4, sampler=sampler()), 1, epochs=2, assign=assign)
    together = sharded_epochs(
        lambda: DataLoader(range(20), batch_size=4, sampler=sampler()), 3, epochs=2, assign=assign
    )
    for one, by_rank in zip(alone, together, strict=True):
        assert Counter(all_samples(by_rank)) == Counter(all_samples(one))


def test_sampler_preserves_script_rng_state() -> None:
    loader = wrap(DataLoader(range(20), batch_size=4, sampler=GlobalRngSampler(20, "python")))
    random.seed(1)
    np.random.seed(1)
    before = random.getstate(), np.random.get_state()[1].tolist()
    iterator = iter(loader)
    next(iterator)
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before
    torch.manual_seed(1)
    read_epoch(wrap(DataLoader(range(20), batch_size=4, sampler=GlobalRngSampler(20, "torch"))))
    after = torch.random.get_rng_state()
    torch.manual_seed(1)
    read_epoch(DataLoader(range(20), batch_size=4))  # a plain loader draws a seed for its own processes
    assert torch.equal(torch.random.get_rng_state(), after)


@pytest.mark.parametrize("kind", ["generator", "global"])
def test_endless_sampler_is_read_lazily(kind: str) -> None:
    """Training by steps: the workers together see what one would, and nobody lists what has no end."""

    def steps(rank: int, workers: int) -> Batches:
        random.seed(rank)
        torch.manual_seed(rank)
        generator = torch.Generator().manual_seed(3) if kind == "generator" else None
        sampler = RandomSampler(range(50), replacement=True, num_samples=10**12, generator=generator)
        loader = wrap(DataLoader(range(50), batch_size=4, sampler=sampler), rank, workers)
        batches = []
        for batch in itertools.islice(loader, 60 // workers):
            torch.rand(1 + rank)
            batches.append(numbers(batch))
        return batches

    assert interleave([steps(rank, 3) for rank in range(3)]) == steps(0, 1)


@pytest.mark.slow
def test_endless_batch_sampler_without_len_works() -> None:
    loaders = [
        wrap(DataLoader(range(9), batch_sampler=RepeatingSampler(PairBatchSampler(9))), rank, 2) for rank in (0, 1)
    ]
    by_rank = [[numbers(batch) for batch in itertools.islice(loader, 500)] for loader in loaders]
    assert Counter(all_samples(by_rank)) == dict.fromkeys(range(9), 200)
    with pytest.raises(TypeError):
        len(loaders[0])


def test_shared_generator_keeps_same_order_on_all_workers() -> None:
    """Worker 0 evaluates alone, which draws from the generator; its next epoch is the others' all the same."""

    def read(rank: int) -> list[Batches]:
        generator = torch.Generator().manual_seed(0)
        train = wrap(DataLoader(range(40), batch_size=4, shuffle=True, generator=generator), rank, 2)
        valid = DataLoader(range(10), batch_size=4, shuffle=True, generator=generator)
        epochs = []
        for _ in range(3):
            epochs.append(read_epoch(train))
            if rank == 0:
                read_epoch(valid)
        return epochs

    for by_rank in zip(read(0), read(1), strict=True):
        assert sorted(all_samples(list(by_rank))) == list(range(40))


def test_generator_seed_determines_order() -> None:
    def epoch(seed: int) -> Batches:
        generator = torch.Generator().manual_seed(seed)
        return read_epoch(wrap(DataLoader(range(40), batch_size=4, shuffle=True, generator=generator)))

    assert epoch(1) == epoch(1) != epoch(2)


def shuffled_order(index: int, generator: torch.Generator | None = None) -> list[int]:
    loaders = [
        wrap(DataLoader(range(40), 4, shuffle=True, generator=generator), rank, 2, index=index) for rank in (0, 1)
    ]
    order = all_samples([read_epoch(loader) for loader in loaders])
    assert sorted(order) == list(range(40))
    return order


def test_loaders_are_shuffled_independently() -> None:
    """A script may make a new loader for each epoch, or pair the samples of two at random."""
    orders = [shuffled_order(index) for index in range(4)]
    assert all(one != other for one, other in itertools.combinations(orders, 2))
    generator = torch.Generator().manual_seed(3)
    assert shuffled_order(0, generator) != shuffled_order(1, generator)


def test_equal_generator_seeds_shuffle_identically() -> None:
    """So scripts shuffle two data sets that belong together."""
    assert shuffled_order(0, torch.Generator().manual_seed(3)) == shuffled_order(1, torch.Generator().manual_seed(3))


def test_epoch_started_by_v0_1_0_keeps_order() -> None:
    """It gave all loaders the same order. The checkpoint says how many batches of that order are done."""
    job, begun = Job(name="test", workers=2), TrainedBatches(5, 2, "round_robin", 0, has_legacy_shuffle=True)
    part = DataShard.for_worker(job, 0, ((), (begun,)))
    assert part.shuffle_seed(1, 5) == part.shuffle_seed(0, 5)
    assert part.shuffle_seed(1, 6) != part.shuffle_seed(0, 6)


class AugmentedDataset(Dataset[float]):
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> float:
        return float(torch.rand(()))


def test_augmentation_differs_across_workers_with_generator() -> None:
    def drawn(rank: int) -> set[float]:
        torch.manual_seed(rank)  # as behind run.wrap
        generator = torch.Generator().manual_seed(0)
        loader = wrap(DataLoader(AugmentedDataset(), num_workers=1, generator=generator), rank, 2)
        return {float(value) for value in loader}

    assert len(drawn(0) | drawn(1)) == 8


def test_sampler_does_not_seed_cuda_generators(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds: list[int] = []
    monkeypatch.setattr(torch.cuda, "manual_seed_all", seeds.append)
    read_epoch(wrap(DataLoader(range(20), batch_size=4, sampler=GlobalRngSampler(20, "torch"))))
    assert not seeds


class EvaluationTracker(EpochRecorder):
    """Evaluations do not count, so all have the epoch's number."""

    def current_epoch(self, loader: int) -> int:
        return 0


@pytest.mark.parametrize("shuffle", [False, True])
def test_dataset_may_grow_between_evaluations(shuffle: bool) -> None:
    data = list(range(10))
    loaders = [wrap(DataLoader(data, 4, shuffle=shuffle), rank, 2, passes=EvaluationTracker()) for rank in (0, 1)]
    for size in (10, 13, 30):
        data += range(len(data), size)
        assert sorted(all_samples([read_epoch(loader) for loader in loaders])) == list(range(size))


class PrefixSampler(Sampler[int]):
    count = 0

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.count))


@pytest.mark.parametrize("change", ["a number", "a list", "weights"])
def test_sampler_may_change_after_evaluation(change: str) -> None:
    """Worker 0 alone has evaluated before, so only it has drawn an order for this epoch."""
    samplers: list[Any] = []
    for _ in range(2):
        kinds = PrefixSampler(), SubsetRandomSampler([1]), WeightedRandomSampler(torch.eye(10)[1], 9)
        samplers.append(kinds[["a number", "a list", "weights"].index(change)])
    loaders = [
        wrap(DataLoader(range(10), 3, sampler=one), r, 2, passes=EvaluationTracker()) for r, one in enumerate(samplers)
    ]
    read_epoch(loaders[0])
    for sampler in samplers:
        if change == "a number":
            sampler.count = 9
        elif change == "a list":
            sampler.indices += [2, 3, 4, 5, 6]
        else:
            sampler.weights[:] = torch.eye(10)[7]
    expected = {"a number": list(range(9)), "a list": list(range(1, 7)), "weights": [7] * 9}[change]
    assert sorted(all_samples([read_epoch(loader) for loader in loaders])) == expected


# --- the loader that comes back ---


def test_batch_sampler_can_be_changed_through_wrapper() -> None:
    class Numbered(PairBatchSampler):
        epoch = 0

        def set_epoch(self, epoch: int) -> None:
            self.epoch = epoch

    sampler = Numbered(10)
    wrap(DataLoader(range(10), batch_sampler=sampler)).batch_sampler.set_epoch(3)
    assert sampler.epoch == 3
    loader = wrap(DataLoader(range(12), batch_size=3), 0, 2)
    assert read_epoch(loader) == [[0, 1, 2], [6, 7, 8]]
    loader.batch_sampler.batch_size *= 2
    assert (read_epoch(loader), len(loader)) == ([[0, 1, 2, 3, 4, 5]], 1)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("assign", ["round_robin", "hash"])
@pytest.mark.parametrize("persistent", [False, pytest.param(True, marks=pytest.mark.long)])
def test_num_workers_does_not_change_batches(assign: str, persistent: bool) -> None:
    def make(processes: int) -> DataLoader[Any]:
        options: dict[str, Any] = {"persistent_workers": persistent, "prefetch_factor": 4} if processes else {}
        return DataLoader(range(41), batch_size=4, shuffle=True, num_workers=processes, **options)

    assert sharded_epochs(lambda: make(2), 2, epochs=2, assign=assign) == sharded_epochs(
        lambda: make(0), 2, epochs=2, assign=assign
    )


@pytest.mark.slow
def test_sample_counts_are_correct_with_prefetch() -> None:
    passes = EpochRecorder()
    loader = wrap(DataLoader(range(21), batch_size=4, num_workers=2), 1, 2, passes=passes)
    next(iter(loader))
    read_epoch(loader)
    assert passes.samples == [4, 4, 4, 1]


def test_loader_settings_are_preserved() -> None:
    generator = torch.Generator()
    source = DataLoader(
        range(10),
        batch_size=4,
        collate_fn=tuple,
        generator=generator,
        timeout=0,
        worker_init_fn=print,
    )
    loader = wrap(source, 0, 2)
    assert isinstance(loader, DataLoader)
    assert loader.dataset is source.dataset
    assert (loader.batch_size, loader.collate_fn, loader.generator) == (4, tuple, generator)
    assert (loader.num_workers, loader.pin_memory, loader.worker_init_fn) == (0, False, print)
    assert [*loader] == [(0, 1, 2, 3), (8, 9)]


@pytest.mark.parametrize("drop_last", [False, True])
def test_drop_last_is_exposed(drop_last: bool) -> None:
    assert wrap(DataLoader(range(10), batch_size=4, drop_last=drop_last), 0, 2).drop_last is drop_last


def test_iterable_attributes_are_forwarded() -> None:
    source = PlainIterable(10)
    loader = wrap(source, 0, 2)
    assert loader.classes == 10
    with pytest.raises(AttributeError):
        loader.no_such_thing
    loader.classes = 5
    assert source.classes == 5


def test_loader_subclass_keeps_iter_and_attributes() -> None:
    source = NegatingLoader(range(10), batch_size=3, sampler=GlobalRngSampler(10, "python"))
    source.note = "mine"  # type: ignore[attr-defined]
    loaders = [wrap(source, rank, 2) for rank in (0, 1)]
    assert all(isinstance(loader, NegatingLoader) and loader.note == "mine" for loader in loaders)
    assert loaders[0].sampler is source.sampler
    assert sorted(all_samples([read_epoch(loader) for loader in loaders])) == list(range(-9, 1))


def test_fully_custom_loader_is_sharded_by_batch() -> None:
    class Own(DataLoader[Any]):
        def __init__(self, size: int) -> None:  # not even torch's
            self.bag = PlainIterable(size)

        def __iter__(self) -> Any:
            return iter(self.bag)

    class Topology(Own):
        def __init__(self, size: int) -> None:
            DataLoader.__init__(self, range(size))
            self.bag = PlainIterable(size)

    for kind in (Own, Topology):
        by_rank = [read_epoch(wrap(kind(30), rank, 2)) for rank in (0, 1)]
        assert interleave(by_rank) == [batch.tolist() for batch in PlainIterable(30)]


def test_iterator_supports_next() -> None:
    loader = wrap(iter(PlainIterable(20)), 1, 2)
    assert [numbers(next(loader)), *map(numbers, loader)] == [[4, 5, 6, 7], [12, 13, 14, 15]]
    with pytest.raises(StopIteration):
        next(loader)


# --- what an epoch tells ---


def test_epoch_reports_length_samples_and_end() -> None:
    passes = EpochRecorder()
    loader = wrap(DataLoader(range(21), batch_size=4), 1, 2, passes=passes, index=3)
    read_epoch(loader)
    read_epoch(loader)
    once = [("begin", 3, 3), ("drawn", 4), ("drawn", 4), ("drawn", 1), ("end", 3)]
    assert passes.calls == once + once


@pytest.mark.parametrize(
    ("source", "expected_calls"),
    [
        (lambda: DataLoader(Stream(5), batch_size=2), [("begin", 0, None), ("drawn", 2), ("drawn", 2), ("drawn", 1)]),
        (lambda: DataLoader(SizedStream(5), batch_size=4), [("begin", 0, 2), ("drawn", 4), ("drawn", 1)]),
        (lambda: PlainIterable(6), [("begin", 0, None), ("drawn", 4), ("drawn", 2)]),
        (list, [("begin", 0, 0)]),
        (lambda: iter([torch.zeros(3)]), [("begin", 0, None), ("drawn", 3)]),
        (lambda: DataLoader(PrebatchedDataset(6), batch_size=None), [("begin", 0, 2), ("drawn", 4), ("drawn", 2)]),
    ],
)
def test_epoch_over_other_sources_reports_known_counts(source: Callable[[], Any], expected_calls: list[Any]) -> None:
    passes = EpochRecorder()
    read_epoch(wrap(source(), passes=passes))
    assert passes.calls == [*expected_calls, ("end", 0)]


def test_batch_is_counted_before_yield() -> None:
    passes = EpochRecorder()
    for batch in wrap(DataLoader(range(7), batch_size=4), passes=passes):
        assert passes.calls[-1] == ("drawn", len(batch))


def test_break_is_reported_immediately() -> None:
    passes = EpochRecorder()
    for _ in wrap(DataLoader(range(20), batch_size=4), passes=passes):
        break
    assert passes.calls == [("begin", 0, 5), ("drawn", 4), ("leave", 0)]


def test_epoch_after_break_has_next_order() -> None:
    def make() -> Any:
        return wrap(DataLoader(range(50), batch_size=4, shuffle=True), 0, 2)

    whole, broken = make(), make()
    read_epoch(whole)
    next(iter(broken))
    assert read_epoch(broken) == read_epoch(whole)


def test_data_error_propagates_and_is_reported_as_break() -> None:
    class Faulty(Dataset[int]):
        def __len__(self) -> int:
            return 10

        def __getitem__(self, index: int) -> int:
            if index == 5:
                raise ValueError("sample 5 is torn")
            return index

    passes = EpochRecorder()
    with pytest.raises(ValueError, match="sample 5 is torn"):
        read_epoch(wrap(DataLoader(Faulty(), batch_size=2), passes=passes))
    assert passes.calls == [("begin", 0, 5), ("drawn", 2), ("drawn", 2), ("leave", 0)]


def test_finished_training_yields_one_dummy_batch() -> None:
    """An epoch without any batch breaks ``total / n`` in scripts."""
    passes = EpochRecorder(training=False)
    batches = read_epoch(wrap(DataLoader(range(20), batch_size=4), 0, 2, passes=passes))
    assert batches == [[0, 1, 2, 3]]
    assert passes.calls == [("begin", 0, 3), ("end", 0)]


def test_epoch_ends_with_last_trained_batch() -> None:
    passes = EpochRecorder(over_after=2)
    assert len(read_epoch(wrap(DataLoader(range(20), batch_size=4), passes=passes))) == 2
    assert passes.calls[-1] == ("end", 0)


def test_user_count_is_used_for_batch_without_indices() -> None:
    passes = EpochRecorder()
    words = [["a", "b", "c"], ["d"]]
    assert list(wrap(words, passes=passes, count=len)) == words
    assert passes.samples == [3, 1]


def test_user_count_is_used_for_prebatched_dataset() -> None:
    passes = EpochRecorder()
    loader = DataLoader(PrebatchedDataset(10), batch_size=1, collate_fn=lambda items: items[0])
    read_epoch(wrap(loader, passes=passes, count=len))
    assert passes.samples == [4, 4, 2]


def test_uncountable_batch_is_rejected() -> None:
    passes = EpochRecorder()
    with pytest.raises(ConfigError, match="cannot tell how many samples a batch of type list has"):
        list(wrap([["a", "b"], ["c"]], passes=passes))
    assert passes.calls[-1] == ("leave", 0)


def test_plain_loader_batches_need_no_counting() -> None:
    """Their samples have numbers, so texts and anything else can be trained on."""
    passes = EpochRecorder()
    words = ["a", "b", "c", "d", "e"]
    loader = wrap(DataLoader(words, batch_size=2, collate_fn=" ".join), passes=passes)
    assert list(loader) == ["a b", "c d", "e"]
    assert passes.samples == [2, 2, 1]


def test_default_count_is_count_samples() -> None:
    passes = EpochRecorder()
    batches = [{"x": torch.zeros(3, 2)}, {"x": torch.zeros(1, 2)}]
    with torch.no_grad():
        list(wrap(batches, passes=passes))
    assert passes.samples == [count_samples(batch) for batch in batches] == [3, 1]


# --- what is refused ---


def test_distributed_sampler_is_rejected_with_fix() -> None:
    sampler: Any = DistributedSampler(range(10), num_replicas=2, rank=0)
    with pytest.raises(ConfigError, match=r"run.wrap already divides the data") as caught:
        wrap(DataLoader(range(10), sampler=sampler))
    assert "remove the sampler" in caught.value.fix


@pytest.mark.parametrize("thing", [7, object(), None, len])
def test_non_iterable_is_rejected_with_type_name(thing: Any) -> None:
    with pytest.raises(ConfigError, match=f"cannot wrap an object of type {type(thing).__name__}"):
        wrap(thing)


@pytest.mark.parametrize("processes", [0, 1])
def test_dropped_loader_is_closed_immediately(processes: int) -> None:
    """Not when Python looks for cycles: a script may make a new one for each epoch."""
    data = TensorDataset(torch.arange(6))
    gc.disable()
    try:
        loader = wrap_loader(
            DataLoader(data, batch_size=2, num_workers=processes, persistent_workers=processes > 0),
            0, DataShard(0, 2, "round_robin", 0), EpochRecorder(), None,
        )  # fmt: skip
        assert [batch[0].tolist() for batch in loader] == [[0, 1], [4, 5]]
        kept = [weakref.ref(one) for one in (loader, loader._iterator) if one is not None]
        del loader
        assert [one() for one in kept] == [None] * (1 + processes)
    finally:
        gc.enable()


def test_reading_for_other_workers_preserves_script_rng() -> None:
    """With ``--data served`` threads of worker 0 read, while its script draws numbers for dropout."""
    loader = wrap(DataLoader(range(20), batch_size=4, shuffle=True))
    loader._paceline.worker_seed_generator = torch.Generator().manual_seed(1)
    before = torch.get_rng_state()
    read_epoch(loader)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("drop_last", [False, True])
def test_enlarged_batches_match_loader_with_larger_batch_size(drop_last: bool) -> None:
    loader, larger = (DataLoader[int](range(29), size, drop_last=drop_last) for size in (4, 12))  # type: ignore[arg-type]
    enlarged = enlarge_batches(loader, 3)
    assert [batch.tolist() for batch in enlarged] == [batch.tolist() for batch in larger]
    assert (enlarged.batch_size, len(enlarged)) == (12, len(larger))
    assert len(next(iter(loader))) == 4


def test_ready_made_batches_are_not_enlarged() -> None:
    batches: Any = [[0, 1], [2, 3]]
    for loader in (batches, DataLoader(batches, batch_size=None), DataLoader(batches, batch_sampler=[[0], [1]])):
        assert enlarge_batches(loader, 2) is loader
