"""What ``--batches-per-step`` refuses, what it warns of, and what ``--audit`` finds."""

from __future__ import annotations

import itertools
import re
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

from paceline.config import Job
from paceline.core.steps import determinism_errors
from paceline.errors import ConfigError, UsageError
from paceline.hosts.remote import remote_runtime
from paceline.protocol.audit import audited_batch
from tests.support.jobs.driver import run_job
from tests.support.jobs.step_scripts import BATCHES, DATA, Script, V, filled, trained, warnings_told

# --- what is refused ---


class Accumulates(Script):
    def train_epoch(self) -> None:
        for count, (x, y) in enumerate(self.loader):
            self.loss(x, y).backward()
            if count % 2:
                self.optimizer.step()
                self.optimizer.zero_grad()


class SkipsBatch(Script):
    def train_epoch(self) -> None:
        for count, (x, y) in enumerate(self.loader):
            if count != 1:
                self.train_on(x, y)


class SkipsFirstBatch(Script):
    def train_epoch(self) -> None:
        for count, (x, y) in enumerate(self.loader):
            if count:
                self.train_on(x, y)


class StepsTwice(Script):
    def after_step(self) -> None:
        self.optimizer.step()


class HasNoLoader(Script):
    def train_epoch(self) -> None:
        self.train_on(*BATCHES[0])


class HasTwoOptimizers(Script):
    def prepare(self) -> None:
        other = nn.Linear(1, 1)
        self.run.wrap(other, optim.SGD(other.parameters(), 0.1))


class ClipsOneLayer(Script):
    def before_step(self) -> None:
        nn.utils.clip_grad_norm_(self.model[0].parameters(), 0.1)


class ScalesAfterClipping(Script):
    def before_step(self) -> None:
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        self.model[0].weight.grad.mul_(2)


class SumsBeforeStep(Script):
    def before_step(self) -> None:
        self.run.sum(1)


@pytest.mark.parametrize(
    ("script", "refusal"),
    [
        (Accumulates, determinism_errors.accumulates()),
        (SkipsBatch, determinism_errors.accumulates()),
        (SkipsFirstBatch, determinism_errors.steps_without_batch()),
        (StepsTwice, determinism_errors.steps_without_batch()),
        (HasNoLoader, determinism_errors.steps_without_batch()),
        (HasTwoOptimizers, determinism_errors.second_optimizer()),
        (ClipsOneLayer, determinism_errors.clips_a_part()),
        (ScalesAfterClipping, determinism_errors.changes_measured_gradients()),
        (SumsBeforeStep, determinism_errors.sums_before_step()),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
@pytest.mark.parametrize("workers", [pytest.param(1, marks=pytest.mark.long), 2])
def test_script_whose_steps_would_depend_on_the_workers_is_refused(
    script: type[Script], refusal: ConfigError, workers: int
) -> None:
    with pytest.raises(ConfigError, match=re.escape(refusal.what)):
        trained(script, workers)


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ({"pace": "async"}, {"pace": "sync"}),
        ({"pace": "local:4"}, {"pace": "sync"}),
        ({"data": "own"}, {"data": "shared"}),
        ({"assign": "block"}, {"assign": "round_robin"}),
        ({"balance": True}, {"balance": False}),
        ({"codec": "int8"}, {"codec": "none"}),
        ({"layout": "pipeline:2"}, {"layout": "none"}),
    ],
    ids=str,
)
@pytest.mark.parametrize("option", [{"batches_per_step": V}, {"audit": 0.1}], ids=str)
def test_conflicting_option_is_refused_with_a_fix_that_works(
    option: dict[str, Any], options: dict[str, Any], fix: dict[str, Any]
) -> None:
    with pytest.raises(UsageError, match=f"{next(iter(option)).replace('_', '-')} does not work with") as raised:
        Job(name="test", workers=2, **option | options)
    assert raised.value.options == fix
    Job(name="test", workers=2, **option | options | fix)


@pytest.mark.parametrize(
    "options",
    [{"batches_per_step": 0}, {"batches_per_step": 1025}, {"audit": -0.1}, {"audit": 2}, {"audit": 1, "workers": 1}],
    ids=str,
)
def test_value_out_of_range_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=next(iter(options)).replace("_", "-")):
        Job(name="test", **{"workers": 2} | options)


def test_audit_alone_gives_each_worker_one_batch_and_one_thread() -> None:
    job = Job(name="test", workers=3, audit=0.1)
    assert (job.batches_per_step, job.threads) == (3, 1)


# --- what is told ---


class SumsAfterEachBatch(Script):
    def after_step(self) -> None:
        self.run.sum(1)


class BreaksWithinStep(Script):
    def train_epoch(self) -> None:
        for count, (x, y) in enumerate(self.loader):
            self.train_on(x, y)
            if count == V:
                break


class SetsRateByCount(Script):
    def after_step(self) -> None:
        self.optimizer.param_groups[0]["lr"] *= 0.9


class MakesScheduleLater(Script):
    def after_epoch(self) -> None:
        self.schedule = StepLR(self.optimizer, len(self.loader))


class EditsParameters(Script):
    def after_step(self) -> None:
        with torch.no_grad():
            self.model[0].weight.clamp_(-0.1, 0.1)


class Overflows(Script):
    def prepare(self) -> None:
        self.scaler = torch.GradScaler("cpu", init_scale=2.0**127)

    def train_on(self, x: Tensor, y: Tensor) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(self.loss(x, y)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()


@pytest.mark.parametrize(
    ("script", "options", "warning"),
    [
        (Script, {}, determinism_errors.runs_more_often()),
        (Script, {"patience": 9}, determinism_errors.stops_by_loss()),
        (SumsAfterEachBatch, {}, determinism_errors.sums_in_step()),
        (BreaksWithinStep, {}, determinism_errors.leaves_step()),
        (SetsRateByCount, {}, determinism_errors.settings_differ(1)),
        (MakesScheduleLater, {}, determinism_errors.later_schedule()),
        (EditsParameters, {}, determinism_errors.edits_parameters()),
        (Overflows, {}, determinism_errors.skips_by_scaler()),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
@pytest.mark.parametrize("workers", [pytest.param(1, marks=pytest.mark.long), 2])
def test_script_whose_result_may_depend_on_the_workers_ends_with_a_warning(
    script: type[Script], options: dict[str, Any], warning: str, workers: int
) -> None:
    with warnings_told() as told:
        run_job(lambda run: script(run).train(), workers=workers, batches_per_step=V, **options)
    assert 1 <= told.count(warning) <= workers, told


def test_loop_without_steps_that_reads_a_batch_twice_is_told() -> None:
    with warnings_told() as told:
        counts = run_job(lambda run: run.sum(sum(1 for _ in Script(run).loader)), workers=V + 1, batches_per_step=V)
    assert (counts[0], told.count(determinism_errors.reads_unevenly())) == (len(BATCHES) + 1, 1)


@pytest.mark.parametrize("is_own_batch", [True, False])
def test_buffers_that_workers_change_differently_outside_steps_are_told(is_own_batch: bool) -> None:
    class TriesModel(Script):
        original = filled(nn.BatchNorm1d(3))

        def prepare(self) -> None:
            self.model((next(iter(self.loader)) if is_own_batch else BATCHES[0])[0])

    with warnings_told() as told:
        trained(TriesModel, 2)
    assert (determinism_errors.buffers_differ(1) in told) == is_own_batch


def test_machine_that_rounds_differently_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_runtime, "arithmetic", lambda: "an abacus")
    with warnings_told() as told:
        trained(Script, 2, elsewhere=True)
    assert any("worker 1 computes other batches" in text and "an abacus" in text for text in told)


def test_machine_that_rounds_differently_cannot_be_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_runtime, "arithmetic", lambda: "an abacus")
    with pytest.raises(ConfigError, match="its machine rounds differently"):
        trained(Script, 2, elsewhere=True, audit=0.1)


def test_sampler_without_an_end_is_refused() -> None:
    class Endless(Script):
        def make_loader(self) -> Any:
            return DataLoader(DATA, 4, sampler=itertools.cycle(range(len(DATA))))

    with pytest.raises(ConfigError, match="sampler does not end"):
        trained(Endless, 1)


# --- the audit ---


def flipping(steps: range, wrong: int = 1, times: int = 99) -> type[Script]:
    """Returns a script in which worker ``wrong`` flips one bit in its gradients of these steps, at most ``times``."""

    class Flips(Script):
        flipped = 0

        def make_loader(self) -> Any:
            return BATCHES[:2]

        def before_step(self) -> None:
            if self.run.rank == wrong and self.run.step + 1 in steps and self.flipped < times:
                self.flipped += 1
                self.model[0].weight.grad.view(torch.int32)[0, 0] ^= 1 << 12

    return Flips


RIGHT = flipping(range(0))
AUDITED = [audited_batch(Job(name="test").seed, step, 2, 1.0) for step in (1, 2)]


def findings(told: list[str]) -> list[str]:
    return [text for text in told if re.search("computes wrongly|different gradients", text.partition("\n")[0])]


def test_one_flipped_bit_changes_the_result_without_an_audit() -> None:
    assert trained(flipping(range(1, 2), times=1), 2) != trained(RIGHT, 2)


@pytest.mark.parametrize("workers", [2, 3])
def test_audit_of_right_workers_finds_nothing_and_changes_no_bit(workers: int) -> None:
    with warnings_told() as told:
        assert trained(Script, workers, audit=1.0) == trained(Script, 1)
    assert not findings(told)


@pytest.mark.parametrize("workers", [2, 3])
def test_audit_names_a_worker_that_flips_one_bit_once_and_the_result_is_right(workers: int) -> None:
    wrong = AUDITED[0]  # the worker with the audited batch
    assert wrong is not None
    with warnings_told() as told:
        assert trained(flipping(range(1, 2), wrong, times=1), workers, audit=1.0) == trained(RIGHT, 1)
    assert findings(told) == [determinism_errors.computes_wrongly(wrong, wrong, 1, is_last=False)]


def test_worker_that_is_always_wrong_is_named_twice_and_then_gets_no_batch() -> None:
    class AlwaysWrong(Script):
        epochs = 4

        def before_step(self) -> None:
            if self.run.rank == 1:
                self.model[0].weight.grad.view(torch.int32)[0, 0] ^= 1 << 12

    with warnings_told() as told:
        trained(AlwaysWrong, 3, audit=1.0, batches_per_step=3)
    first, last = findings(told)
    assert first.count("worker 1 computes wrongly") == last.count("worker 1 computes wrongly") == 1
    assert "not used any more" in last


def test_two_workers_of_which_one_is_always_wrong_are_both_named() -> None:
    with warnings_told() as told:
        trained(flipping(range(1, 2)), 2, audit=1.0)
    assert findings(told) == [determinism_errors.disputed([0, 1], AUDITED[0] or 0, 1)]
