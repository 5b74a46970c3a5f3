"""Ways in which scripts take batches: one by one, from two loaders at once, ahead of time, or fewer than workers."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from paceline.errors import ConfigError
from paceline.paces import Pace, parse_pace
from paceline.protocol.loop_calls import LoopCalls
from tests.support.jobs.driver import local_runtime, run_job

every_pace = pytest.mark.parametrize("pace", [parse_pace("sync"), parse_pace("async"), parse_pace("local:2")], ids=str)


def index_loader(samples: int, batch_size: int = 1, **options: Any) -> DataLoader[Any]:
    """Sample i is the number i."""
    return DataLoader(TensorDataset(torch.arange(samples).double()), batch_size=batch_size, **options)


class Weight:
    """A weight whose gradient is the mean of a batch, stepped at rate 1: so its value shows what was trained on."""

    def __init__(self) -> None:
        self.value = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        self.optimizer: Any = optim.SGD([self.value], lr=1.0)

    def step(self, batch: torch.Tensor) -> None:
        self.optimizer.zero_grad()
        (self.value * batch).mean().backward()
        self.optimizer.step()


# --- single batches ---


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_single_unshuffled_batches_match_single_process(workers: int) -> None:
    """Each step equals one process's step with the first batches of all workers together."""

    def body(run: Any) -> float:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(30, 4))
        for _ in range(5):
            weight.step(next(iter(loader))[0])
        return weight.value.item()

    mean = torch.arange(4 * workers).double().mean().item()
    assert run_job(body, workers=workers) == [pytest.approx(-5 * mean)] * workers


@every_pace
@pytest.mark.parametrize("workers", [1, 3])
def test_single_shuffled_batches_differ_each_time(workers: int, pace: Pace) -> None:
    def body(run: Any) -> list[list[int]]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(300, 4, shuffle=True))
        seen = []
        for _ in range(50):
            (batch,) = next(iter(loader))
            weight.step(batch)
            seen.append(batch.int().tolist())
        return seen

    results = run_job(body, workers=workers, pace=pace)
    for seen in results:
        assert len(set(itertools.chain(*seen))) > 100  # 146 of 300, most likely
    if str(pace) == "sync":
        for step in zip(*results, strict=True):
            assert len(set(itertools.chain(*step))) == 4 * workers


@pytest.mark.slow
def test_single_batches_of_two_loaders_differ_each_time() -> None:
    def body(run: Any) -> tuple[int, int]:
        weight = Weight()
        loaders = index_loader(300, 4, shuffle=True), index_loader(300, 4, shuffle=True)
        weight.optimizer, one, other = run.wrap(weight.optimizer, *loaders)
        seen: tuple[set[int], set[int]] = set(), set()
        for _ in range(20):
            (a,), (b,) = next(iter(one)), next(iter(other))
            weight.step(a + b)
            seen[0].update(a.int().tolist())
            seen[1].update(b.int().tolist())
        return len(seen[0]), len(seen[1])

    assert all(min(sizes) > 50 for sizes in run_job(body))


def test_single_accumulated_batches_differ() -> None:
    def body(run: Any) -> list[int]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(300, 4, shuffle=True))
        seen: list[int] = []
        for _ in range(4):
            (batch,) = next(iter(loader))
            (weight.value * batch).mean().backward()
            seen += batch.int().tolist()
        weight.optimizer.step()
        return seen

    assert all(len(set(seen)) > 12 for seen in run_job(body))


def test_epochs_after_single_batches_use_each_sample_once() -> None:
    def body(run: Any) -> list[list[int]]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(31, 4, shuffle=True))
        for _ in range(3):
            weight.step(next(iter(loader))[0])
        epochs = []
        for _ in range(2):
            epochs.append([])
            for (batch,) in loader:
                weight.step(batch)
                epochs[-1] += batch.int().tolist()
        return epochs

    for epoch in zip(*run_job(body, workers=3), strict=True):
        assert sorted(itertools.chain(*epoch)) == list(range(31))


def test_kept_iterator_does_not_count_as_epoch() -> None:
    """As in torch's own tutorial: ``images = iter(loader)`` to look at the first batch, before the training loop."""

    def body(run: Any) -> tuple[int, list[int]]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(12, 2, shuffle=True))
        images = iter(loader)
        next(images)
        seen: list[int] = []
        for _ in range(2):
            for (batch,) in loader:
                weight.step(batch)
                seen += batch.int().tolist()
        images = iter(loader)
        return run.step, seen

    results = run_job(body, epochs=2)
    assert [steps for steps, _ in results] == [6, 6]
    assert sorted(itertools.chain(*(seen for _, seen in results))) == sorted([*range(12)] * 2)


@pytest.mark.slow
def test_worker_0_can_peek_at_other_loader_while_training() -> None:
    """It does so more often than the loader has batches, between drawing a batch and its step, in training mode."""

    def body(run: Any) -> tuple[int, float]:
        weight = Weight()
        weight.optimizer, train, valid = run.wrap(weight.optimizer, index_loader(40), index_loader(4))
        for _ in range(2):
            for (batch,) in train:
                if run.is_main:
                    next(iter(valid))
                weight.step(batch)
        return run.step, weight.value.item()

    (steps, value), other = run_job(body)
    assert (steps, value) == other
    assert steps == 40


# --- a loader with leases that is read twice at once ---


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return ((number,) for number in torch.arange(24).double())


either_kind = pytest.mark.parametrize(
    "make_recorder",
    [lambda: index_loader(24, 2), lambda: DataLoader(Stream(), batch_size=2)],
    ids=["samples", "stream"],
)


@pytest.mark.sampled
@either_kind
@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("ranks", [(0,), (0, 1)], ids=["worker 0", "all"])
@pytest.mark.parametrize("inner", ["training mode", "one batch"])
def test_nested_loop_is_rejected_with_leases(
    inner: str, ranks: tuple[int, ...], elsewhere: bool, make_recorder: Callable[[], Any]
) -> None:
    def body(run: Any) -> None:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, make_recorder())
        for (batch,) in loader:
            weight.step(batch)
            if run.rank in ranks:
                for _ in itertools.islice(loader, 1 if inner == "one batch" else None):
                    pass

    with pytest.raises(ConfigError, match="again inside that loader's own epoch"):
        run_job(body, pace=parse_pace("bounded:2"), elsewhere=elsewhere)


@either_kind
@every_pace
@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("limit", [None, 2])
def test_evaluation_on_training_loader_does_not_disturb_epoch(
    limit: int | None, elsewhere: bool, pace: Pace, make_recorder: Callable[[], Any]
) -> None:
    def body(run: Any) -> tuple[list[list[float]], list[int]]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, make_recorder())
        trained, evaluated = [], []
        for _ in range(2):
            trained.append([])
            for (batch,) in loader:
                weight.step(batch)
                trained[-1] += batch.tolist()
                with torch.no_grad():
                    evaluated.append(sum(1 for _ in itertools.islice(loader, limit)))
        return trained, evaluated

    (first, first_evaluated), (second, second_evaluated) = run_job(body, pace=pace, elsewhere=elsewhere)
    everything = [number for (batch,) in make_recorder() for number in batch.tolist()]
    assert [sorted(first[epoch] + second[epoch]) for epoch in range(2)] == [everything] * 2
    assert {*first_evaluated, *second_evaluated} == {limit or len(everything) // 4}


@either_kind
def test_batch_of_kept_iterator_is_trained_with_leases(make_recorder: Callable[[], Any]) -> None:
    def body(run: Any) -> list[int]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, make_recorder())
        images = iter(loader)
        next(images)
        seen: list[int] = []
        for (batch,) in loader:
            weight.step(batch)
            seen += batch.int().tolist()
        return seen

    assert sorted(itertools.chain(*run_job(body, pace=parse_pace("async")))) == list(range(24))


@either_kind
def test_evaluation_can_follow_unfinished_epoch_with_leases(make_recorder: Callable[[], Any]) -> None:
    """A script that counts steps still has its iterator when it evaluates."""

    def body(run: Any) -> tuple[int, list[int]]:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, make_recorder())
        batches = iter(loader)
        for _ in range(3):
            weight.step(next(batches)[0])
        with torch.no_grad():
            seen = [number for (batch,) in loader for number in batch.int().tolist()]
        return run.sum(len(seen)), seen

    results = run_job(body, pace=parse_pace("async"))
    assert [total for total, _ in results] == [24, 24]
    assert sorted(itertools.chain(*(seen for _, seen in results))) == list(range(24))


# --- two loaders at once ---


def repeat_forever(loader: Any) -> Iterator[Any]:
    while True:
        yield from loader


def paired_batches(how: str, short: Any, long: Any, epochs: int) -> Iterator[list[Any]]:
    """Returns an iterator over pairs of batches, made as scripts do it."""
    if how == "begun anew when it ends":
        batches = iter(short)
        for _ in range(epochs):
            pairs = []
            for other in long:
                try:
                    batch = next(batches)
                except StopIteration:
                    batches = iter(short)
                    batch = next(batches)
                yield [batch, other]
            del pairs
        return
    for _ in range(epochs):
        first = (
            repeat_forever(short) if how == "again and again" else itertools.cycle(short) if how == "cycle" else short
        )
        for pair in zip(first, long, strict=False):
            yield list(pair)


@pytest.mark.slow
@pytest.mark.sampled
@every_pace
@pytest.mark.parametrize("how", ["again and again", "cycle", "begun anew when it ends"])
@pytest.mark.parametrize(("short", "long"), [(9, 24), (4, 6), (2, 30)])
def test_short_loader_cycles_alongside_long_loader(short: int, long: int, how: str, pace: Pace) -> None:
    """As in semi-supervised training: the epochs end with the long loader, and each of its samples comes once."""

    def body(run: Any) -> tuple[int, int, list[int]]:
        weight = Weight()
        weight.optimizer, one, other = run.wrap(weight.optimizer, index_loader(short), index_loader(long, shuffle=True))
        seen, labelled = [], set()
        for (a,), (b,) in paired_batches(how, one, other, 3):
            weight.step(a + b)
            seen += b.int().tolist()
            labelled |= set(a.int().tolist())
        return run.step, len(labelled), seen

    results = run_job(body, pace=pace, assign="round_robin")
    assert sorted(itertools.chain(*(seen for *_, seen in results))) == sorted([*range(long)] * 3)
    assert {steps for steps, *_ in results} == {3 * long // 2}
    assert sum(labelled for _, labelled, _ in results) >= short


@pytest.mark.parametrize("sizes", [(10, 9), (9, 10), (10, 10), (6, 3)])
@pytest.mark.parametrize("workers", [2, 3])
def test_zip_of_two_loaders_ends_with_shorter(sizes: tuple[int, int], workers: int) -> None:
    def body(run: Any) -> tuple[int, float]:
        weight = Weight()
        weight.optimizer, one, other = run.wrap(weight.optimizer, index_loader(sizes[0]), index_loader(sizes[1]))
        for _ in range(3):
            for (a,), (b,) in zip(one, other, strict=False):
                weight.step(a + b)
        run.barrier()
        return run.step, weight.value.item()

    results = run_job(body, workers=workers)
    assert len({value for _, value in results}) == 1


@pytest.mark.slow
def test_zipped_loader_can_later_be_trained_alone() -> None:
    """The workers have read their parts of it unequally often. From then on all have one order again."""

    def body(run: Any) -> list[list[int]]:
        weight = Weight()
        weight.optimizer, short, long = run.wrap(weight.optimizer, index_loader(9, shuffle=True), index_loader(24))
        for (a,), (b,) in paired_batches("again and again", short, long, 2):
            weight.step(a + b)
        epochs = []
        for _ in range(3):
            epochs.append([])
            for (a,) in short:
                weight.step(a)
                epochs[-1] += a.int().tolist()
        return epochs

    for epoch in zip(*run_job(body), strict=True):
        assert sorted(itertools.chain(*epoch)) == list(range(9))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("how", ["single batches", "side by side"])
def test_training_loader_is_not_classified_as_evaluation(how: str) -> None:
    """Else a note at the end would say that nobody has added up the evaluation's results."""

    def body(run: Any) -> bool:
        weight = Weight()
        weight.optimizer, one, other = run.wrap(weight.optimizer, index_loader(40, 4), index_loader(40, 4))
        for _ in range(2):
            pairs = zip(one, other, strict=False) if how == "side by side" else [(next(iter(one)), next(iter(other)))]
            for (a,), (b,) in pairs:
                weight.step(a + b)
        local_runtime(run).epoch_tracker.count_trained_peeks_as_epochs()
        return 1 in local_runtime(run).context.run_state.loader_evaluated[:2]

    assert run_job(body) == [False, False]


@pytest.mark.slow
def test_endless_loop_over_empty_shard_raises() -> None:
    """It would begin the loader again and again, and never train."""

    def body(run: Any) -> None:
        weight = Weight()
        weight.optimizer, short, long = run.wrap(weight.optimizer, index_loader(1), index_loader(6))
        for (a,), (b,) in zip(repeat_forever(short), long, strict=False):
            weight.step(a + b)

    with pytest.raises(ConfigError, match="worker 1 has no batch of data loader 0"):
        run_job(body)


@pytest.mark.long
def test_worker_may_have_no_batch_in_any_epoch() -> None:
    def body(run: Any) -> int:
        weight = Weight()
        weight.optimizer, loader = run.wrap(weight.optimizer, index_loader(1))
        for _ in range(1050):
            for (a,) in loader:
                weight.step(a)
        return run.step

    assert run_job(body)[0] == 1050


@pytest.mark.parametrize("pace", ["sync", "async", "local:2", "async:2"])
def test_worker_without_batches_waits_for_mid_epoch_evaluation(pace: str) -> None:
    """Worker 0 finds the first epoch empty, before anything has shown that it is for training. Worker 1 has nothing to
    evaluate, so at times all workers wait."""
    passed = [0, 0]

    def body(run: Any) -> None:
        weight, run_state = Weight(), local_runtime(run).context.run_state
        weight.optimizer, loader, evaluation = run.wrap(weight.optimizer, index_loader(3 * run.rank), index_loader(0))
        for epoch in range(2):
            for (batch,) in loader:
                while not (epoch or run_state.wait_state[0]):
                    pass
                weight.step(batch)
                assert not list(evaluation)
                assert passed[0] <= epoch
            passed[run.rank] += 1

    run_job(body, pace=parse_pace(pace), data="own")


def test_loop_calls_are_routed_to_methods_with_same_parameters() -> None:
    """mypy cannot check the table in ``EpochTracker.loop_calls``."""

    def body(run: Any) -> dict[str, list[str]]:
        methods = vars(local_runtime(run).loop_calls)
        return {name: ["self", *inspect.signature(method).parameters] for name, method in methods.items()}

    declared = inspect.getmembers(LoopCalls, inspect.isfunction)
    assert run_job(body)[0] == {
        name: [*inspect.signature(call).parameters] for name, call in declared if name[0] != "_"
    }
