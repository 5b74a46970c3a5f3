"""Decides which trials give a row's learning rate, loss and time, and scores it against the fastest machine alone."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from benchmarks.harness.speedup_arithmetic import all_reduce_bits, search_lr, steps_to_reach
from benchmarks.harness.trials import Cluster, Method, Outcome, Score, Trial
from benchmarks.workloads.byte_models import RECIPES, count_parameters
from paceline.hosts.codecs.codec_registry import make_codec

ROWS = ("alone", "paceline", "defaults", "ddp", "powersgd", "diloco", "limit")
_GLOBAL_BATCH = 24
_NUM_EVALUATIONS = 5
_DILOCO_FRAGMENTS = 4


def model_all_reduce_bits(model: str, codec_name: str, num_hosts: int) -> float:
    codec, count = make_codec(codec_name), count_parameters(model)
    return all_reduce_bits(codec.encoded_size_bytes(count) if codec else 4 * count, num_hosts)


@dataclass(frozen=True)
class Row:
    kind: str  # one of ROWS
    options: Mapping[str, str]

    def __str__(self) -> str:
        return " ".join([self.kind, *(f"{name}={value}" for name, value in self.options.items())])


@dataclass(frozen=True)
class LossComparison:
    """One model on one cluster. ``run`` runs a trial, or returns its stored outcome."""

    title: str
    model: str
    cluster: Cluster
    num_steps: int
    run: Callable[[Trial], Outcome]
    fixed_lr: float | None = None  # replaces the search, except for the machine alone
    use_worker_batch_alone: bool = False

    def prepare(self, row: Row, seed: int) -> None:
        """Runs those trials of ``score`` whose time does not count."""
        if row.kind == "alone":
            self.score(row, seed)
        elif row.kind == "paceline":
            self._lr(row)
        else:
            self._alone_s(self.run(replace(self._loss_trial(row), lr=self._lr(row), seed=seed)).loss, seed)

    def score(self, row: Row, seed: int) -> Score:
        if row.kind == "alone":
            outcomes = {self.num_steps // n: self._run_alone(self.num_steps // n, seed) for n in (8, 4, 2, 1)}
            curve = [(n * self._alone_step_s, outcome.loss) for n, outcome in outcomes.items() if outcome.losses]
            return Score(self.title, str(row), seed, outcomes[self.num_steps].trial.lr, curve, 1.0)
        lr = self._lr(row)
        if row.kind == "paceline":
            outcome = self.run(replace(self._trial(self._method(row), self.cluster), lr=lr, seed=seed))
            curve = [(outcome.times_s[step], loss) for step, loss in outcome.losses]
            load, startup_s = outcome.load, outcome.startup_s
        else:
            outcome = self.run(replace(self._loss_trial(row), lr=lr, seed=seed))
            step_s, load, startup_s = self._time_steps(row)
            curve = [(step * step_s, loss) for step, loss in outcome.losses]
        speedup = self._alone_s(outcome.loss, seed) / curve[-1][0] if curve else 0.0
        return Score(self.title, str(row), seed, lr, curve, speedup, load, startup_s)

    @property
    def _num_hosts(self) -> int:
        return len(self.cluster.speeds)

    @property
    def _alone_step_s(self) -> float:
        return self._num_hosts * self.cluster.batch_s

    def _trial(self, method: Method, cluster: Cluster) -> Trial:
        global_batch = math.ceil(_GLOBAL_BATCH / self._num_hosts) * self._num_hosts
        batch_size, lr = global_batch // len(cluster.speeds), RECIPES[self.model].first_lr
        return Trial(self.model, method, cluster, self.num_steps, batch_size, lr, 0, _NUM_EVALUATIONS)

    def _search(self, trial: Trial) -> float:
        return search_lr(lambda lr: self.run(replace(trial, lr=lr)).loss, trial.lr)

    def _lr(self, row: Row) -> float:
        return self.fixed_lr or self._search(self._loss_trial(row))

    def _run_alone(self, num_steps: int, seed: int) -> Outcome:
        """Trains on the samples of ``num_steps`` global batches, at the best learning rate for that length."""
        trial = self._trial(Method("alone"), Cluster((1,)))
        parts = self._num_hosts if self.use_worker_batch_alone else 1
        if (num_steps, parts) != (self.num_steps, 1):
            trial = replace(trial, num_steps=num_steps * parts, batch_size=trial.batch_size // parts, num_evaluations=1)
        return self.run(replace(trial, lr=self._search(trial), seed=seed))

    def _alone_s(self, loss: float, seed: int) -> float:
        return self._alone_step_s * steps_to_reach(loss, lambda n: self._run_alone(n, seed).loss, self.num_steps)

    def _all_reduce_batches(self, codec: str) -> int:
        bits = model_all_reduce_bits(self.model, codec, self._num_hosts)
        return round(bits / self.cluster.bits_per_s / self.cluster.batch_s)

    def _method(self, row: Row) -> Method:
        options: dict[str, object] = {}
        if row.kind == "powersgd":
            options = {"rank": 2}
        elif row.kind == "diloco":
            delay = math.ceil(self._all_reduce_batches("none") / _DILOCO_FRAGMENTS)
            delay += round(2 * (self._num_hosts - 1) * self.cluster.round_trip_s / self.cluster.batch_s)  # the ring
            options = {"fragments": _DILOCO_FRAGMENTS, "delay": delay, "period": _DILOCO_FRAGMENTS * (delay + 1)}
            options |= {"alpha": 0.5, "outer_lr": 1, "momentum": 0.5}
        elif row.kind == "paceline" and len(set(self.cluster.speeds)) > 1:
            is_asynchronous = row.options.get("pace", "").startswith(("async", "bounded"))
            options = {} if is_asynchronous else {"balance": 1}
        library = {"defaults": "paceline", "powersgd": "ddp"}.get(row.kind, row.kind)
        return Method(library, tuple(sorted((name, str(value)) for name, value in {**options, **row.options}.items())))

    def _loss_trial(self, row: Row) -> Trial:
        """Returns the cheapest trial with the row's losses. For paceline it is only similar, and serves the search."""
        unshaped = Cluster((1,) * self._num_hosts)
        if row.kind == "paceline":
            like_auto = {"pace": f"overlap:{self._all_reduce_batches('int4') + 2}", "codec": "int4"}
            options = {**row.options, **{key: like_auto[key] for key in like_auto if row.options.get(key) == "auto"}}
            return self._trial(Method("paceline", tuple(sorted(options.items()))), unshaped)
        if row.kind == "diloco":
            return self._trial(self._method(row), unshaped)
        # PowerSGD's result depends only on the mean of the gradients, so one worker stands for all.
        return self._trial(self._method(row) if row.kind == "powersgd" else Method("alone"), Cluster((1,)))

    def _time_steps(self, row: Row) -> tuple[float, float, float]:
        """Returns the seconds of a step after the first few, with that trial's load and seconds of start-up."""
        if row.kind == "limit":
            return self._alone_step_s * max(self.cluster.speeds) / sum(self.cluster.speeds), 0.0, 0.0
        method = self._method(row)
        skipped, timed = (4, 16) if row.kind == "powersgd" else (2, 3)
        if row.kind == "diloco":
            options = dict(method.options)
            timed = int(options["period"])
            skipped = timed // int(options["fragments"])
        # The last step is not timed, since it includes the end of the epoch.
        outcome = self.run(replace(self._trial(method, self.cluster), num_steps=skipped + timed + 1, num_evaluations=1))
        return (outcome.times_s[-2] - outcome.times_s[skipped]) / timed, outcome.load, outcome.startup_s
