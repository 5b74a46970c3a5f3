"""Edited hyper-parameters take effect at a resume, and nothing else changes. The oracle is plain torch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import torch
from torch import nn, optim
from torch.optim import lr_scheduler as lrs
from torch.utils.data import DataLoader, Subset, TensorDataset

from paceline.config import Job
from paceline.core.checkpoint.script_setup import ScriptSetup
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.params.optimizers import settings
from paceline.core.params.packing import Tensors
from paceline.errors import ConfigError

Checkpoint = tuple[dict[str, Any], Tensors]
Schedule = Callable[[optim.Optimizer, float, int], Any]  # arguments: the optimizer, a rate and a length
STEPS = 13


class Script:
    """Makes the calls that a worker makes for its script."""

    def __init__(self, checkpoint: Checkpoint | None = None, **options: Any) -> None:
        self.job, self.keeper, self.checkpoint = Job("test", **options), ScriptState(), checkpoint
        self.told: list[str] = []
        self.dist_optimizers: list[DistOptimizerBase] = []
        self.evaluated: set[int] = set()
        self.setup = self.keeper.setup = ScriptSetup(
            self.job,
            0,
            None if checkpoint is None else checkpoint[0].get("setup"),
            run_name="RUN",
            tell=self.told.append,
            kept=self.keeper.objects,
            has_evaluated=self.evaluated.__contains__,
        )

        self.setup.add_loader(range(9))

    def wrap(self, optimizer: optim.Optimizer) -> optim.Optimizer:
        self.setup.add_optimizer(optimizer)
        self.dist_optimizers.append(DistOptimizerBase(optimizer, {}, set(), self.job, self.job.pace))
        return optimizer

    def epoch(self, steps: int, *schedulers: Any) -> None:
        self.setup.before_loop()
        for _ in range(steps):
            self.setup.before_step(len(self.dist_optimizers) - 1)
            step(self.dist_optimizers[-1].optimizer, *schedulers)

    def resume(self, *schedulers: Any) -> None:
        """Repeats an epoch with one batch, and restores the checkpoint twice, as after a dummy batch."""
        assert self.checkpoint is not None
        self.epoch(1, *schedulers)
        for _ in range(2):
            self.keeper.load(*self.checkpoint, self.dist_optimizers)

    def save(self) -> Checkpoint:
        tensors: Tensors = {}
        document = msgspec.json.encode(self.keeper.state(self.dist_optimizers, tensors, random=True))
        return msgspec.json.decode(document), tensors


def step(optimizer: optim.Optimizer, *schedulers: Any) -> None:
    optimizer.step()
    for scheduler in schedulers:
        scheduler.step(*[1.0] * isinstance(scheduler, lrs.ReduceLROnPlateau))


def sgd(rate: Any, **values: Any) -> optim.Optimizer:
    groups = [{"params": [nn.Parameter(torch.zeros(1))]}, {"params": [nn.Parameter(torch.zeros(1))], "lr": rate / 2}]
    return optim.SGD(groups, lr=rate, **{"momentum": 0.9} | values)


def numbers(optimizer: optim.Optimizer) -> list[float]:
    return [float(group[name]) for group in optimizer.param_groups for name in ("lr", "momentum", "weight_decay")]


def warm_cosine(optimizer: optim.Optimizer, _: float, length: int) -> Any:
    parts = [lrs.LinearLR(optimizer, 0.1, total_iters=length // 2), lrs.CosineAnnealingLR(optimizer, length, 1e-4)]
    return lrs.SequentialLR(optimizer, parts, [length // 2])


SCHEDULES: dict[str, Schedule] = {
    "step": lambda optimizer, _, length: lrs.StepLR(optimizer, length // 4, 0.5),
    "milestones": lambda optimizer, _, length: lrs.MultiStepLR(optimizer, [length // 2, 15]),
    "exponential": lambda optimizer, _, length: lrs.ExponentialLR(optimizer, 1 - 1 / length),
    "cosine": lambda optimizer, _, length: lrs.CosineAnnealingLR(optimizer, length, 1e-4),
    "polynomial": lambda optimizer, _, length: lrs.PolynomialLR(optimizer, length, 2.0),
    "one cycle": lambda optimizer, rate, length: lrs.OneCycleLR(optimizer, [rate, 3 * rate], total_steps=length),
    "cyclic": lambda optimizer, rate, length: lrs.CyclicLR(optimizer, rate / 10, rate, length // 4),
    "warm-up, cosine": warm_cosine,
}
WITHOUT_LENGTH: dict[str, Schedule] = {
    "lambda": lambda optimizer, *_: lrs.LambdaLR(optimizer, lambda steps: steps / 40),
    "multiplicative": lambda optimizer, *_: lrs.MultiplicativeLR(optimizer, lambda _: 0.9),
    "plateau": lambda optimizer, *_: lrs.ReduceLROnPlateau(optimizer, patience=3),
    "restarts": lambda optimizer, *_: lrs.CosineAnnealingWarmRestarts(optimizer, 4, 2),
    "chained": lambda optimizer, *_: lrs.ChainedScheduler(
        [lrs.LinearLR(optimizer, total_iters=30), lrs.ExponentialLR(optimizer, 0.9)]
    ),
}


def trained(schedule: Schedule, rate: Any = 0.1, length: int = 20) -> Checkpoint:
    script = Script()
    scheduler = schedule(script.wrap(sgd(rate)), rate, length)
    script.epoch(STEPS, scheduler)
    return script.save()


def assert_continues_as(optimizer: optim.Optimizer, scheduler: Any, schedule: Schedule, rate: Any, length: int) -> None:
    plain = sgd(rate)
    its = schedule(plain, rate, length)
    for _ in range(STEPS):
        step(plain, its)
    for _ in range(5):
        assert numbers(optimizer) == pytest.approx(numbers(plain), rel=1e-6)
        assert scheduler.get_last_lr() == pytest.approx(its.get_last_lr(), rel=1e-6)
        step(plain, its)
        step(optimizer, scheduler)


@pytest.mark.parametrize(
    ("name", "rate", "length"),
    [(name, 0.02, 20) for name in SCHEDULES | WITHOUT_LENGTH]
    + [(name, rate, 32) for name in SCHEDULES for rate in (0.1, 0.02)],
)
def test_an_edited_schedule_continues_as_if_it_had_always_been_so(name: str, rate: float, length: int) -> None:
    """Also at the next resume, which has nothing to say."""
    schedule = (SCHEDULES | WITHOUT_LENGTH)[name]
    checkpoint = trained(schedule)
    for notes in (1, 0):
        script = Script(checkpoint)
        scheduler = schedule(optimizer := script.wrap(sgd(rate)), rate, length)
        script.resume(scheduler)
        checkpoint = script.save()
        assert [text.startswith("note: SGD has changed since the checkpoint: ") for text in script.told] == [
            True
        ] * notes
        assert_continues_as(optimizer, scheduler, schedule, rate, length)


@pytest.mark.parametrize("name", SCHEDULES | WITHOUT_LENGTH)
def test_an_unchanged_schedule_is_restored_to_the_bit_without_a_word(name: str) -> None:
    schedule = (SCHEDULES | WITHOUT_LENGTH)[name]
    script = Script(checkpoint := trained(schedule))
    script.resume(scheduler := schedule(script.wrap(sgd(0.1)), 0.1, 20))
    assert script.told == []
    assert scheduler.get_last_lr() == [group["lr"] for group in checkpoint[0]["settings"][0]]
    assert script.save()[0] | {"random": None} == checkpoint[0] | {"random": None}


def test_a_rate_that_is_a_tensor_can_be_edited() -> None:
    schedule = WITHOUT_LENGTH["lambda"]
    script = Script(trained(schedule, torch.tensor(0.1)))
    script.resume(scheduler := schedule(optimizer := script.wrap(sgd(torch.tensor(0.02))), 0.02, 20))
    assert_continues_as(optimizer, scheduler, schedule, 0.02, 20)


def test_only_the_edited_values_change_and_the_note_names_them() -> None:
    def adam(decay: float, betas: tuple[float, float]) -> optim.Optimizer:
        one, other = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))
        return optim.AdamW([{"params": [one], "weight_decay": 0}, {"params": [other]}], 0.1, betas, 1e-8, decay)

    first = Script()
    manually = first.wrap(adam(0.01, (0.9, 0.999)))
    first.epoch(2)
    manually.param_groups[0]["lr"] = 0.05
    script, expected = Script(first.save()), adam(0.1, (0.9, 0.95))
    optimizer = script.wrap(adam(0.1, (0.9, 0.95)))
    script.resume()
    expected.param_groups[0]["lr"] = 0.05
    assert settings(optimizer) == settings(expected)
    assert script.told == [
        "note: AdamW has changed since the checkpoint: betas [0.9, 0.999] -> [0.9, 0.95], weight_decay 0.01 -> 0.1 in "
        "group 1; it continues with lr 0.05 and 0.1"
    ]


@pytest.mark.parametrize("reads_step", [False, True])
def test_a_rate_that_the_script_sets_before_each_epoch_is_scaled(reads_step: bool) -> None:
    """A rate that is computed from ``run.step`` differs in the repeated epochs, but is no edit."""

    def run(checkpoint: Checkpoint | None, given: float, rates: list[float]) -> Script:
        script = Script(checkpoint)
        optimizer = script.wrap(optim.SGD([nn.Parameter(torch.zeros(1))], lr=given))
        script.setup.has_read_step = reads_step
        for rate in rates:
            optimizer.param_groups[0]["lr"] = rate
            script.epoch(1)
        if checkpoint is not None:
            script.resume()
        return script

    checkpoint = run(None, 1.0, [0.4, 0.2]).save()
    script = run(checkpoint, 1.0, [0.1, 0.05])
    assert script.dist_optimizers[0].settings[0]["lr"] == pytest.approx(0.2 if reads_step else 0.05)
    assert len(script.told) == (not reads_step)


def test_a_scheduler_created_after_a_look_at_the_data_can_be_edited() -> None:
    def run(checkpoint: Checkpoint | None, rate: float) -> tuple[Script, Any]:
        script = Script(checkpoint)
        optimizer = script.wrap(sgd(0.1))
        script.epoch(0)
        return script, SCHEDULES["one cycle"](optimizer, rate, 20)

    first, scheduler = run(None, 0.1)
    first.epoch(STEPS, scheduler)
    script, scheduler = run(first.save(), 0.02)
    script.resume(scheduler)
    assert_continues_as(scheduler.optimizer, scheduler, SCHEDULES["one cycle"], 0.02, 20)


@pytest.mark.parametrize("rate", [0.1, 0.02])
def test_a_schedule_keeps_its_length_if_an_epoch_has_other_steps(rate: float) -> None:
    """Its length comes from ``len(loader)``, which changes with the workers."""
    schedule = SCHEDULES["cosine"]
    checkpoint = trained(schedule)
    for notes in (rate != 0.1, 0):
        script = Script(checkpoint, workers=4)
        script.resume(scheduler := schedule(optimizer := script.wrap(sgd(rate)), rate, 10))
        checkpoint = script.save()
        assert len(script.told) == notes
        assert_continues_as(optimizer, scheduler, schedule, rate, 20)


@pytest.mark.parametrize("kind", [optim.SGD, optim.Adam])
def test_values_from_the_scripts_own_checkpoint_are_no_edit(kind: Any) -> None:
    first = Script()
    optimizer = first.wrap(kind([weight := nn.Parameter(torch.zeros(1))], lr=0.1))
    weight.grad = torch.ones(1)
    first.epoch(1)
    optimizer.param_groups[0]["lr"] = 0.05
    own = optimizer.state_dict()
    optimizer.param_groups[0]["lr"] = 0.025
    for loads_first in (True, False):
        script, again = Script(first.save()), kind([nn.Parameter(torch.zeros(1))], lr=0.1)
        for action in (script.wrap, lambda one: one.load_state_dict(own))[:: -1 if loads_first else 1]:
            action(again)
        script.resume()
        assert (again.param_groups[0]["lr"], script.told) == (0.025, [])


@pytest.mark.parametrize("order", [1, -1])
def test_an_optimizer_that_loads_its_own_state_can_be_edited(order: int) -> None:
    """Accelerate makes it do so, before or after ``run.wrap``."""

    def run(script: Script, rate: float) -> Script:
        optimizer = sgd(rate)
        for action in (script.wrap, lambda one: one.load_state_dict(one.state_dict()))[::order]:
            action(optimizer)
        script.epoch(1)
        return script

    script = run(Script(run(Script(), 0.1).save()), 0.02)
    script.resume()
    assert numbers(script.dist_optimizers[0].optimizer) == numbers(sgd(0.02))


@pytest.mark.parametrize("sets_each_step", [False, True])
def test_an_edit_that_cannot_take_effect_is_named(sets_each_step: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(checkpoint: Checkpoint | None, later: float) -> Script:
        monkeypatch.setattr("sys.argv", ["train.py", str(later)])
        script = Script(checkpoint)
        optimizer = script.wrap(sgd(0.1))
        script.epoch(1)
        optimizer.param_groups[0]["lr"] = later
        return script

    script = run(run(None, 0.01).save(), 0.02)
    script.resume()
    if sets_each_step:
        script.dist_optimizers[0].optimizer.param_groups[0]["lr"] = 0.02
    script.epoch(1)
    told = "warning: SGD keeps the checkpoint's settings, and ignores: lr 0.01 -> 0.02 in group 0"
    assert [text.partition("\n")[0] for text in script.told] == [told] * (not sets_each_step)


@pytest.mark.parametrize("reads_step", [False, True])
def test_a_rate_that_the_script_assigns_over_its_schedulers_counts(reads_step: bool) -> None:
    """Unless it may come from ``run.step``."""
    script = Script(trained(SCHEDULES["step"]))
    scheduler = SCHEDULES["step"](optimizer := script.wrap(sgd(0.1)), 0.1, 20)
    script.setup.has_read_step = reads_step
    for group in optimizer.param_groups:
        group["lr"] /= 5
    script.resume(scheduler)
    assert_continues_as(optimizer, scheduler, SCHEDULES["step"], 0.1 if reads_step else 0.02, 20)


def test_without_its_scheduler_the_optimizer_has_the_scripts_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = trained(SCHEDULES["step"])
    monkeypatch.setattr("sys.argv", ["train.py", "--constant"])
    script = Script(checkpoint)
    optimizer = script.wrap(sgd(0.1))
    script.resume()
    assert numbers(optimizer) == numbers(sgd(0.1))
    assert "scheduler StepLR -> none" in script.told[0]


def test_a_checkpoint_without_initial_values_has_its_own_restored() -> None:
    document, tensors = trained(SCHEDULES["step"])
    del document["setup"]
    script = Script((document, tensors))
    script.resume(scheduler := SCHEDULES["step"](optimizer := script.wrap(sgd(0.02)), 0.02, 20))
    assert_continues_as(optimizer, scheduler, SCHEDULES["step"], 0.1, 20)


def study(checkpoint: Checkpoint | None, rates: list[float], **options: Any) -> Script:
    script = Script(checkpoint, **options)
    for rate in rates:
        script.wrap(sgd(rate))
        script.epoch(2)
    return script


@pytest.mark.parametrize(("rates", "trial"), [([0.4, 0.5, 0.6], 0), ([0.1, 0.5, 0.6], 1)])
def test_other_settings_of_a_finished_optimizer_are_refused_until_allowed(rates: list[float], trial: int) -> None:
    checkpoint = study(None, [0.1, 0.2, 0.3]).save()
    with pytest.raises(ConfigError, match=rf"(?s)optimizer {trial} \(SGD\) has finished.*--allow-changes RUN"):
        study(checkpoint, rates)
    allowed = study(checkpoint, rates, allow_changes=True)
    allowed.resume()
    assert allowed.told[0].startswith(f"warning: optimizer {trial} (SGD) has finished")
    again = study(allowed.save(), rates)
    again.resume()
    assert (again.told, numbers(again.dist_optimizers[2].optimizer)) == ([], numbers(sgd(0.6)))


def test_a_refusal_that_the_script_catches_is_repeated() -> None:
    script = Script(study(None, [0.1, 0.2]).save())
    for _ in range(2):
        with pytest.raises(ConfigError, match="optimizer 0"):
            script.wrap(sgd(0.3)) and script.epoch(1)


def test_an_optimizer_that_still_steps_is_not_finished() -> None:
    first = study(None, [0.1, 0.2])
    first.setup.before_step(0)
    script = study(first.save(), [0.3, 0.2])
    script.resume()
    assert numbers(script.dist_optimizers[0].optimizer) == numbers(sgd(0.3))


def test_a_rate_that_an_unchanged_script_derives_for_a_later_phase_is_restored() -> None:
    def run(checkpoint: Checkpoint | None, steps: int) -> Script:
        script = Script(checkpoint)
        scheduler = lrs.ExponentialLR(first := script.wrap(sgd(0.1)), 0.9)
        script.epoch(steps, scheduler)
        script.wrap(optim.SGD(first.param_groups[0]["params"], lr=scheduler.get_last_lr()[0]))
        script.epoch(1)
        return script

    whole = run(None, STEPS)
    script = run(whole.save(), 1)
    script.resume()
    assert script.dist_optimizers[1].settings == whole.dist_optimizers[1].settings
    assert [text.partition(", and")[0] for text in script.told] == [
        "warning: optimizer 1 (SGD) keeps the checkpoint's settings"
    ]


@pytest.mark.parametrize(
    ("role", "options", "is_refused"),
    [("training", {}, True), ("training", {"allow_changes": True}, False), ("test", {}, False), ("late", {}, False)],
)
def test_another_split_is_refused_if_it_is_trained_on_from_the_start(
    role: str, options: dict[str, Any], is_refused: bool
) -> None:
    def run(script: Script, rows: list[int]) -> Script:
        script.wrap(sgd(0.1))
        script.epoch(int(role == "late"))
        script.setup.add_loader(DataLoader(Subset(TensorDataset(torch.arange(9.0)), rows)))
        script.evaluated.update([1] * (role == "test"))
        return script

    script = Script(run(Script(), [0, 1, 2]).save(), **options)
    if is_refused:
        with pytest.raises(ConfigError, match="loader 1 has other samples"):
            run(script, [0, 1, 7])
    else:
        (told,) = run(script, [0, 1, 7]).told
        assert told.startswith("warning: the data is not that of the checkpoint: loader 1 has other samples")
