"""Several models in one script, each trained as if it were the only one: against one process on the whole batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Local, Pace, parse_pace
from tests.support.jobs.driver import local_runtime, run_job

BATCH = 4
Tensors = list[torch.Tensor]
Wrap = Callable[..., Any]


def make_model(seed: int, *, outputs: int = 1) -> nn.Module:
    model = nn.Sequential(nn.Linear(3, 9), nn.Tanh(), nn.Linear(9, outputs)).double()
    generator = torch.Generator().manual_seed(seed)  # workers are threads here, and share torch's own
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=generator, dtype=torch.float64) / 2)
    return model


def make_data(samples: int, seed: int = 7) -> TensorDataset:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(samples, 3, generator=generator, dtype=torch.float64)
    return TensorDataset(x, torch.sin(x.sum(1, keepdim=True)))


def flat_parameters(*models: nn.Module) -> Tensors:
    return [p.detach().clone() for model in models for p in model.parameters()]


def cross_validation(wrap: Wrap, batch: int) -> Tensors:
    """Cross-validation: a new model, optimizer and loader each fold; uneven batches, clipping, a schedule."""
    data, trained = make_data(61), []
    for fold in range(4):
        part = [n for n in range(61) if n % 4 != fold]
        rest = [n for n in range(61) if n % 4 == fold]
        model = make_model(fold)
        optimizer = optim.Adam(model.parameters(), lr=0.05)
        model, optimizer, loader = wrap(
            model, optimizer, DataLoader(torch.utils.data.Subset(data, part), batch_size=batch)
        )
        scheduler = optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.7)
        for _ in range(3):
            model.train()
            for x, y in loader:
                loss = (model(x) - y).pow(2).mean()
                optimizer.zero_grad()
                loss.backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                optimizer.step()
            scheduler.step()
            model.eval()
            with torch.no_grad():
                for x, _y in DataLoader(torch.utils.data.Subset(data, rest), batch_size=batch):
                    model(x)
        trained += flat_parameters(model)
    return trained


def distillation(wrap: Wrap, batch: int) -> Tensors:
    """Trains a teacher first, then a student that learns from it. Both are wrapped at the top."""
    data, teacher, student = make_data(50), make_model(1), make_model(2)
    first, second = optim.SGD(teacher.parameters(), lr=0.1, momentum=0.9), optim.AdamW(student.parameters(), lr=0.02)
    teacher, student, first, second, loader = wrap(teacher, student, first, second, DataLoader(data, batch_size=batch))
    for _ in range(2):
        for x, y in loader:
            first.zero_grad()
            (teacher(x) - y).pow(2).mean().backward()
            first.step()
    for _ in range(2):
        for x, _y in loader:
            with torch.no_grad():
                target = teacher(x)
            second.zero_grad()
            (student(x) - target).pow(2).mean().backward()
            second.step()
    return flat_parameters(teacher, student)


def gan(wrap: Wrap, batch: int) -> Tensors:
    """A GAN: two optimizers a batch, the second one's model in the first one's loss."""
    data, generator, critic = make_data(50), make_model(1, outputs=3), make_model(2)
    of_generator, of_critic = optim.Adam(generator.parameters(), lr=0.01), optim.Adam(critic.parameters(), lr=0.01)
    wrapped = wrap(generator, critic, of_generator, of_critic, DataLoader(data, batch_size=batch))
    generator, critic, of_generator, of_critic, loader = wrapped
    for _ in range(3):
        for x, _y in loader:
            of_critic.zero_grad()
            (critic(generator(x).detach()).mean() - critic(x).mean()).backward()
            of_critic.step()
            of_generator.zero_grad()
            (-critic(generator(x)).mean()).backward()
            of_generator.step()
    return flat_parameters(generator, critic)


def alternating_models(wrap: Wrap, batch: int) -> Tensors:
    """The second model, with a loader of its own, is trained after each epoch of the first."""
    one, other = make_model(1), make_model(2)
    first, second = optim.SGD(one.parameters(), lr=0.1), optim.Adam(other.parameters(), lr=0.05)
    one, first, loader = wrap(one, first, DataLoader(make_data(41), batch_size=batch))
    other, second, more = wrap(other, second, DataLoader(make_data(27, seed=8), batch_size=batch))
    for _ in range(3):
        for model, optimizer, batches in ((one, first, loader), (other, second, more)):
            for x, y in batches:
                optimizer.zero_grad()
                (model(x) - y).pow(2).mean().backward()
                optimizer.step()
    return flat_parameters(one, other)


SCRIPTS = [cross_validation, distillation, gan, alternating_models]


def train_single_process(*objects: Any) -> Any:
    return objects


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 2])
@pytest.mark.parametrize("workers", [1, 2, 3])
@pytest.mark.parametrize("script", SCRIPTS)
def test_each_model_matches_single_process(script: Callable[[Wrap, int], Tensors], workers: int, servers: int) -> None:
    expected = script(train_single_process, BATCH * workers)
    for found in run_job(lambda run: script(run.wrap, BATCH), workers=workers, servers=servers):
        for actual, reference in zip(found, expected, strict=True):
            torch.testing.assert_close(actual, reference, rtol=1e-10, atol=1e-10)


PACES = [parse_pace(pace) for pace in ("quorum:1", "quorum:2", "bounded:1", "async", "async:3", "local:3")]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("pace", PACES, ids=str)
@pytest.mark.parametrize("script", SCRIPTS)
def test_models_are_identical_on_all_workers(script: Callable[[Wrap, int], Tensors], pace: Pace, servers: int) -> None:
    first, *others = run_job(lambda run: script(run.wrap, BATCH), workers=3, servers=servers, pace=pace)
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(first, other, strict=True))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("pace", [parse_pace(pace) for pace in ("quorum:1", "bounded:1", "async", "async:3")], ids=str)
def test_each_sample_counts_once_per_epoch_and_model(pace: Pace, servers: int) -> None:
    """The gradient is 1 in the places of the batch's samples. So a parameter counts how often its sample was used."""

    def body(run: Any) -> Tensors:
        counted = []
        for _ in range(3):
            counts = nn.Parameter(torch.zeros(23, dtype=torch.float64))
            optimizer, loader = run.wrap(optim.SGD([counts], lr=1.0), DataLoader(TensorDataset(torch.arange(23)), 4))
            for _ in range(2):
                for (samples,) in loader:
                    counts.grad = torch.zeros_like(counts).index_add(0, samples, torch.ones(len(samples)).double())
                    optimizer.step()
            counted.append(-counts.detach().clone())
        return counted

    for found in run_job(body, workers=3, servers=servers, pace=pace):
        assert all(torch.equal(counts, torch.full_like(counts, 2)) for counts in found), found


@pytest.mark.parametrize("servers", [0, 2])
def test_full_quorum_averages_all_workers_for_both_optimizers(servers: int) -> None:
    def body(run: Any) -> Tensors:
        counts = [nn.Parameter(torch.zeros(30)) for _ in range(2)]
        *optimizers, loader = run.wrap(*(optim.SGD([count], lr=3.0) for count in counts), DataLoader(range(30)))
        for sample in loader:
            (-torch.stack(counts)[:, sample].sum()).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return [count.detach().clone() for count in counts]

    for counts in run_job(body, workers=3, servers=servers, pace=parse_pace("quorum:3")):
        torch.testing.assert_close(torch.stack(counts), torch.ones(2, 30))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("quorum", [1, 2])
def test_quorum_gives_each_sample_to_both_optimizers(quorum: int) -> None:
    def body(run: Any) -> Tensors:
        counts = [nn.Parameter(torch.zeros(60)) for _ in range(2)]
        *optimizers, loader = run.wrap(*(optim.SGD([count], lr=1.0) for count in counts), DataLoader(range(60)))
        for sample in loader:
            for count, optimizer in zip(counts, optimizers, strict=True):
                optimizer.zero_grad()
                (-count[sample].sum()).backward()
                optimizer.step()
        return [count.detach().ceil() for count in counts]

    for counts in run_job(body, workers=3, pace=parse_pace(f"quorum:{quorum}")):
        assert torch.equal(torch.stack(counts), torch.ones(2, 60))


@pytest.mark.parametrize(
    ("pace", "batches", "steps"),
    [("local:3", 11, (1, 1)), ("local:3", 11, (1, 2)), ("local:2", 7, (2, 1)), ("quorum:2", 13, (2, 1))],
)
@pytest.mark.parametrize("first", [0, 1])
def test_worker_out_of_data_does_not_block(pace: str, batches: int, steps: tuple[int, int], first: int) -> None:
    """Two optimizers, wrapped in either order, step after different numbers of batches. Workers with fewer batches send
    the rest of their local steps while others are in the middle of a batch."""

    def body(run: Any) -> Tensors:
        models = make_model(1), make_model(2)
        optimizers = [optim.SGD(model.parameters(), lr=0.01) for model in models]
        run.wrap(*models, optimizers[first], optimizers[1 - first])
        for number, (x, y) in enumerate(run.wrap(DataLoader(make_data(BATCH * batches), batch_size=BATCH))):
            for model, optimizer, every in zip(models, optimizers, steps, strict=True):
                (model(x) - y).pow(2).mean().backward()
                if number % every == every - 1:
                    optimizer.step()
                    optimizer.zero_grad()
        return flat_parameters(*models)

    one, *others = run_job(body, workers=3 if pace == "quorum:2" else 2, pace=parse_pace(pace))
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("ends", ["at the end of the script", "at a barrier"])
def test_final_local_steps_are_averaged_without_loader(ends: str, servers: int) -> None:
    """Each worker's gradient is its rank. Of 12 steps, the last 4 or all are less than a whole period."""

    def body(run: Any) -> tuple[nn.Parameter, float]:
        value = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer = run.wrap(optim.SGD([value], lr=1.0))
        for _ in range(12):
            value.grad = torch.full_like(value, run.rank)
            optimizer.step()
        if ends == "at a barrier":
            run.barrier()
        (shared,) = local_runtime(run).dist_optimizers[0].parameters
        return shared, value.item()

    for every in (8, 16):
        results = run_job(body, workers=3, servers=servers, pace=Local(every))
        assert [value.item() for value, _ in results] == [-12.0] * 3
        assert ends != "at a barrier" or [before for _, before in results] == [-12.0] * 3


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize("pace", ["sync", "local:3"])
@pytest.mark.parametrize(
    ("script", "steps"), [(cross_validation, 48), (distillation, 20), (gan, 15), (alternating_models, 21)]
)
def test_step_count_continues_across_models(
    script: Callable[[Wrap, int], Tensors], steps: int, pace: str, servers: int
) -> None:
    """``steps``: how many steps one worker of three takes in all epochs. The two steps of a GAN for each batch count as
    one."""

    def body(run: Any) -> int:
        script(run.wrap, BATCH)
        return int(run.step)

    assert run_job(body, workers=3, servers=servers, pace=parse_pace(pace)) == [steps] * 3


@pytest.mark.parametrize("servers", [0, 1])
def test_two_optimizers_stop_after_equal_steps(servers: int) -> None:
    """Each step adds 1 to the parameter."""

    def body(run: Any) -> list[float]:
        parameters = [nn.Parameter(torch.zeros(())) for _ in range(2)]
        optimizers = [optim.SGD([parameter], lr=1.0) for parameter in parameters]
        *optimizers, loader = run.wrap(*optimizers, DataLoader(TensorDataset(torch.ones(32)), batch_size=2))
        for _ in range(2):
            for _ in loader:
                for parameter, optimizer in zip(parameters, optimizers, strict=True):
                    parameter.grad = torch.full((), -1.0)
                    optimizer.step()
        return [parameter.item() for parameter in parameters]

    assert run_job(body, steps=3, servers=servers, elsewhere=False) == [[3.0, 3.0]] * 2


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["sync", "quorum:3", "bounded:1", "async"])
def test_step_limit_stops_later_model(pace: str) -> None:
    """The first fold has 12 steps, or as many samples. So the second one is ended in its middle."""

    def body(run: Any) -> tuple[int, bool]:
        cross_validation(run.wrap, BATCH)
        return run.step, run.worker.runtime.finished

    assert run_job(body, workers=3, pace=parse_pace(pace), steps=17) == [(17, True)] * 3
