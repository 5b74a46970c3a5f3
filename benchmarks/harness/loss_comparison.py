"""Decides which trials give a row's learning rate, loss and time, and scores it against the fastest machine alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from benchmarks.harness.speedup_arithmetic import all_reduce_bits, search_lr, steps_to_reach
from benchmarks.harness.trials import Cluster, Method, Outcome, Phases, Score, Trial
from benchmarks.workloads.recipes import RECIPES, count_parameters
from paceline.hosts.codecs.codec_registry import make_codec

ROWS = ("alone", "paceline", "defaults", "ddp", "powersgd", "diloco", "limit")
_NUM_EVALUATIONS = 4
_DILOCO_FRAGMENTS = 4


def model_all_reduce_bits(model: str, codec_name: str, num_hosts: int) -> float:
    codec, count = make_codec(codec_name), count_parameters(model)
    return all_reduce_bits(codec.encoded_size_bytes(count) if codec else 4 * count, num_hosts)


@dataclass(frozen=True)
class Row:
    kind: str  # one of ROWS
    options: Mapping[str, str]
    is_timed_whole: bool = False  # True if no time and no loss comes from a cheaper run

    def __str__(self) -> str:
        options = [f"{name}={value}" for name, value in self.options.items()]
        return " ".join([self.kind, *options, *["whole"] * self.is_timed_whole])


@dataclass(frozen=True)
class LossComparison:
    """One model on one cluster. ``run`` runs a trial, or returns its stored outcome."""

    title: str
    model: str
    cluster: Cluster
    num_steps: int
    run: Callable[[Trial], Outcome]
    fixed_lr: float | None = None  # replaces the rate of every row but the machine alone

    def prepare(self, row: Row, seed: int) -> None:
        """Runs those trials of ``score`` whose time does not count."""
        if row.kind in ("alone", "paceline", "trainer"):
            self._alone_losses(seed)
        else:
            self._steps_alone(self._run_untimed(row, seed).loss, seed)

    def score(self, row: Row, seed: int) -> Score:
        if row.kind == "alone":
            timed = self._time_few_steps(row)
            curve = [(self._alone_phases(steps).total_s, loss) for steps, loss in self._alone_losses(seed)]
            phases = self._alone_phases(self._num_steps_alone)
            return Score(self.title, str(row), seed, self._script_lr, curve, 1, 1, phases, timed.step_cpu_s, timed.load)
        if row.kind == "paceline" or row.is_timed_whole:
            outcome = self.run(self.paceline_trial(row, seed)) if row.kind == "paceline" else self._run_rival(row, seed)
            timed = outcome
            phases = self._measured_phases(timed)
            curve = [(timed.times_s[step], loss) for step, loss in outcome.losses[:-1]]
        else:
            outcome = self._run_untimed(row, seed)
            timed = self._time_few_steps(row)
            phases = self._extrapolated_phases(row, self.num_steps)
            training_s = phases.steps_s + phases.evaluations_s
            curve = [(phases.start_s + training_s * step / self.num_steps, loss) for step, loss in outcome.losses[:-1]]
        if not outcome.losses:
            return Score(self.title, str(row), seed, outcome.trial.lr, [], 0, 0, phases)
        curve.append((phases.total_s, outcome.loss))
        alone = self._alone_phases(self._steps_alone(outcome.loss, seed))
        alone = replace(alone, evaluations_s=alone.evaluations_s * outcome.trial.num_evaluations / _NUM_EVALUATIONS)
        speedups = alone.total_s / phases.total_s, alone.steps_s / phases.steps_s
        return Score(
            self.title, str(row), seed, outcome.trial.lr, curve, *speedups, phases, timed.step_cpu_s, timed.load
        )

    def paceline_trial(self, row: Row, seed: int) -> Trial:
        trial = replace(self._trial(self._method(row), self.cluster), lr=self.fixed_lr or self._script_lr, seed=seed)
        return replace(trial, num_evaluations=1) if trial.method.is_open else trial  # its steps are not known before

    def _run_rival(self, row: Row, seed: int) -> Outcome:
        lr = self.fixed_lr or self._run_untimed(row, 0).trial.lr
        return self.run(replace(self._trial(self._method(row), self.cluster), lr=lr, seed=seed))

    def seconds_alone(self, loss: float, seed: int) -> float:
        return self._alone_phases(self._steps_alone(loss, seed)).total_s

    @property
    def _num_hosts(self) -> int:
        return len(self.cluster.speeds)

    def _trial(self, method: Method, cluster: Cluster) -> Trial:
        recipe = RECIPES[self.model]
        return Trial(
            self.model, method, cluster, self.num_steps, recipe.batch_size, recipe.first_lr, 0, _NUM_EVALUATIONS
        )

    # --- losses ---

    @property
    def _num_steps_alone(self) -> int:
        """The steps in which one machine trains on the samples of all."""
        return self.num_steps * self._num_hosts

    def _alone_trial(self, num_steps: int) -> Trial:
        return replace(self._trial(Method("alone"), Cluster((1,))), num_steps=num_steps, num_evaluations=1)

    @property
    def _script_lr(self) -> float:
        """The best learning rate of one machine for the whole job."""
        return self._search(self._alone_trial(self._num_steps_alone))

    def _search(self, trial: Trial) -> float:
        return search_lr(lambda lr: self.run(replace(trial, lr=lr)).loss, trial.lr)

    def _loss_alone(self, num_steps: int, seed: int) -> float:
        """Trains with a whole schedule of this length, and with the best learning rate for it."""
        trial = replace(self._alone_trial(num_steps), lr=self._script_lr)
        return self.run(replace(trial, lr=self._search(trial), seed=seed)).loss

    def _alone_losses(self, seed: int) -> list[tuple[int, float]]:
        return [(steps, self._loss_alone(steps, seed)) for steps in (self._num_steps_alone // 2, self._num_steps_alone)]

    def _steps_alone(self, loss: float, seed: int) -> float:
        return steps_to_reach(loss, lambda steps: self._loss_alone(steps, seed), self._num_steps_alone)

    def _run_untimed(self, row: Row, seed: int) -> Outcome:
        """Runs the cheapest trial that has a rival's losses, at its best learning rate."""
        if row.kind == "diloco":
            trial = self._trial(self._method(row), Cluster((1,) * self._num_hosts))
        else:  # PowerSGD's result depends only on the mean of the gradients, so one worker stands for all
            trial = self._trial(self._method(row) if row.kind == "powersgd" else Method("alone"), Cluster((1,)))
            trial = replace(trial, batch_size=trial.batch_size * self._num_hosts)
        trial = replace(trial, lr=2 * self._script_lr)
        return self.run(replace(trial, lr=self.fixed_lr or self._search(trial), seed=seed))

    # --- times ---

    def _alone_phases(self, num_steps: float) -> Phases:
        return self._extrapolated_phases(Row("alone", {}), num_steps)

    @property
    def _balanced_batch_s(self) -> float:
        """The time for a batch of each machine, if the machines divide these samples by their speeds."""
        return self._num_hosts * self.cluster.batch_s * max(self.cluster.speeds) / sum(self.cluster.speeds)

    def _measured_phases(self, outcome: Outcome) -> Phases:
        if not outcome.losses:
            return Phases(0, 0, 0, 0, 0)
        first_s, *_, last_s = outcome.times_s
        *between_steps_s, after_steps_s = outcome.evaluations_s
        batches_s = self.num_steps * self._balanced_batch_s
        overhead_s = last_s - first_s - sum(between_steps_s) - batches_s
        end_s = outcome.total_s - last_s - after_steps_s
        return Phases(first_s, batches_s, overhead_s, sum(outcome.evaluations_s), end_s)

    def _extrapolated_phases(self, row: Row, num_steps: float) -> Phases:
        outcome = self._time_few_steps(row)
        times_s = outcome.times_s[self._count_timed_steps(row)[0] : -1]
        step_s = (times_s[-1] - times_s[0]) / (len(times_s) - 1)
        (evaluation_s,) = outcome.evaluations_s
        end_s = outcome.total_s - outcome.times_s[-1] - evaluation_s
        batch_s = self.cluster.batch_s if row.kind == "alone" else self._balanced_batch_s
        if row.kind == "limit":
            step_s += batch_s - self.cluster.batch_s
            evaluation_s *= batch_s / self.cluster.batch_s / self._num_hosts
        overhead_s = num_steps * (step_s - batch_s)
        return Phases(outcome.times_s[0], num_steps * batch_s, overhead_s, _NUM_EVALUATIONS * evaluation_s, end_s)

    def _time_few_steps(self, row: Row) -> Outcome:
        if row.kind in ("alone", "limit"):
            trial = self._trial(Method("alone"), Cluster((1,), self.cluster.batch_s))
        else:
            trial = self._trial(self._method(row), self.cluster)
        # The last step is not timed, since it includes the end of the epoch.
        return self.run(replace(trial, num_steps=sum(self._count_timed_steps(row)) + 1, num_evaluations=1))

    def _count_timed_steps(self, row: Row) -> tuple[int, int]:
        """Returns how many steps warm up, and how many are timed after them."""
        if row.kind == "diloco":
            options = dict(self._method(row).options)
            return int(options["period"]) // int(options["fragments"]), int(options["period"])
        return {"powersgd": (4, 8), "ddp": (1, 2), "defaults": (1, 2)}.get(row.kind, (2, 8))

    # --- options ---

    def _all_reduce_batches(self, codec: str) -> int:
        bits = model_all_reduce_bits(self.model, codec, self._num_hosts)
        return round(bits / self.cluster.bits_per_s / self.cluster.batch_s)

    def _method(self, row: Row) -> Method:
        options: dict[str, object] = {}
        if row.kind == "powersgd":
            options = {"rank": 8}
        elif row.kind == "diloco":
            delay = math.ceil(self._all_reduce_batches("none") / _DILOCO_FRAGMENTS)
            delay += round(2 * (self._num_hosts - 1) * self.cluster.round_trip_s / self.cluster.batch_s)  # the ring
            options = {"fragments": _DILOCO_FRAGMENTS, "delay": delay, "period": _DILOCO_FRAGMENTS * (delay + 1)}
            options |= {"alpha": 0.5, "outer_lr": 1, "momentum": 0.5}
        elif row.kind == "paceline" and len(set(self.cluster.speeds)) > 1:
            options = {"balance": 1} if row.options.get("pace", "").startswith(("sync", "local", "overlap")) else {}
        library = {"defaults": "paceline", "trainer": "paceline", "powersgd": "ddp"}.get(row.kind, row.kind)
        pairs = sorted((name, str(value)) for name, value in {**options, **row.options}.items())
        return Method(library, tuple(pairs), uses_trainer=row.kind == "trainer")
