"""Judges a finished run by its scripts' notes, and by the files that the user finds.

The notes have a checksum of the weights before and after each step. Followed backwards from the final weights, they
give the steps that count, whatever was replayed or thrown away. One process then repeats these steps. With options, the
workers' weights may differ between averages, so only missing samples can be seen, and no repeated ones.
"""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from tests.acceptance.oracle import Weights, distance
from tests.acceptance.scripts.problems import Regression
from tests.support.hosts.machines import Machines
from tests.support.machine_faults.plans import RunPlan
from tests.support.machine_faults.scripts.notes import checksum
from tests.support.machine_faults.scripts.settings import NUM_EVALUATED, NUM_SAMPLES, WIDTH, Settings

_TOLERANCE = 1e-4  # of the distance between the first and the last weights
_RATE_TOLERANCE = 0.12  # of the peak


@dataclass
class WorkerStep:
    """One worker's call of ``optimizer.step()``. ``before`` and ``after`` are checksums of its weights."""

    position: int  # among all notes
    pid: int
    rank: int
    rate: float
    batches: list[dict]
    before: int
    after: int | None = None  # None: the worker died in the call

    @property
    def samples(self) -> list[tuple[int, int]]:
        """Each with its epoch first."""
        return [(batch["epoch"], sample) for batch in self.batches for sample in batch["samples"]]


Step = list[WorkerStep]


def list_problems(plan: RunPlan, notes: list[dict], machines: Machines, online: Collection[int]) -> list[str]:
    ends = [note for note in notes if note["what"] == "end" and note["machine"] in online]
    end = next(note for note in ends if note["is_main"])
    problem = Regression(WIDTH, NUM_SAMPLES + NUM_EVALUATED)
    calls = read_worker_steps(notes)
    problems = [*_check_ends(plan, ends, end), *_check_last_rate(plan.settings, calls, end)]
    # Without the first machine, the user looks where the script has ended.
    disk = machines.disks[0] if 0 in online else machines.working_directories[end["machine"]]
    problems += _check_file(disk / "last.pt", lambda saved: checksum(saved.values()) == end["weights"])
    problems += _check_file(disk / "best.pt", lambda saved: _is_best(saved, plan, problem, end))
    if plan.options:
        return [*problems, *_check_samples(plan.settings, calls, allows_repeats=True)]
    steps = trace_steps(calls, checksum(problem.model.parameters()), end["weights"])
    if steps is None:
        return [*problems, "chain: no sequence of the noted steps leads to the final weights"]
    problems += _check_samples(plan.settings, [call for step in steps for call in step], allows_repeats=False)
    problems += _check_schedule(plan.settings, steps)
    if plan.script == "ddp" and (counts := {note["num_steps"] for note in ends}) != {len(steps)}:
        problems.append(f"counter: the scripts have counted {counts} of {len(steps)} steps")
    if last := _load(disk / "last.pt"):
        expected = _repeat_steps(plan.settings, problem, steps)
        error = distance(last, expected) / distance(problem.model.state_dict(), expected)
        problems += [f"weights: they differ from those of one process by {error:.0e}"] * (not error < _TOLERANCE)
    return problems


def read_worker_steps(notes: list[dict]) -> list[WorkerStep]:
    """Leaves out the calls that changed no weights, with which a restarted script passes through finished epochs."""
    calls, batches, last_calls = [], defaultdict(list), {}
    for position, note in enumerate(notes):
        pid, last = note["pid"], last_calls.get(note["pid"])
        if note["what"] == "batch":
            batches[pid].append(note)
        elif note["what"] == "evaluation" and (last is None or last.after == last.before):
            batches[pid].clear()  # of a finished epoch
        elif note["what"] == "before":
            calls.append(WorkerStep(position, pid, note["rank"], note["rate"], batches.pop(pid, []), note["weights"]))
            last_calls[pid] = calls[-1]
        elif note["what"] == "after":
            last.after = note["weights"]
    return [call for call in calls if call.after != call.before]


def trace_steps(calls: list[WorkerStep], first: int, final: int) -> list[Step] | None:
    """Returns the steps that lead from the checksum ``first`` to ``final``, or None if there are none. A worker that
    died within a step counts if no later step has its samples. Repeating the steps tests this guess."""
    by_result = defaultdict(list)
    for call in calls:
        by_result[call.after].append(call)
    steps, later_samples, weights = [], set(), final
    while weights != first:
        unfinished = [call for call in by_result[None] if later_samples.isdisjoint(call.samples)]
        earlier = [call for call in unfinished if not steps or call.position < steps[-1][0].position]
        candidates = by_result[weights] or earlier[-1:]
        if not candidates or len(steps) > len(calls):
            return None
        weights = Counter(call.before for call in candidates).most_common(1)[0][0]
        step, samples = [], set()
        for call in candidates + unfinished:
            if call.before == weights and samples.isdisjoint(call.samples):
                step.append(call)
                samples.update(call.samples)
        steps.append(step)
        later_samples |= samples
    return steps[::-1]


def _check_ends(plan: RunPlan, ends: list[dict], end: dict) -> Iterator[str]:
    if len(mains := [note["machine"] for note in ends if note["is_main"]]) > 1:
        yield f"twice: the script has ended as the main worker on the machines {mains}"
    elif len({note["weights"] for note in ends}) > 1:
        yield "replicas: the workers have ended with different weights"
    if (epochs := [epoch for epoch, _, _ in end["history"]]) != [*range(1, plan.settings.epochs + 1)]:
        yield f"history: it has the epochs {epochs}"
    min_count = 1 if plan.script == "wrap" else NUM_EVALUATED  # ``run.sum`` lacks the part of a lost worker
    if counts := {epoch: count for epoch, _, count in end["history"] if not min_count <= count <= NUM_EVALUATED}:
        yield f"evaluation: samples by epoch {counts}, not {NUM_EVALUATED}"


def _check_samples(settings: Settings, calls: list[WorkerStep], *, allows_repeats: bool) -> Iterator[str]:
    counts = Counter(sample for call in calls for sample in call.samples)
    epochs = range(1, settings.epochs + 1)
    if missing := Counter(epoch for epoch in epochs for sample in range(NUM_SAMPLES) if not counts[epoch, sample]):
        yield f"samples: missing by epoch {dict(missing)}"
    if not allows_repeats and (repeated := Counter(epoch for (epoch, _), count in counts.items() if count > 1)):
        yield f"samples: repeated by epoch {dict(repeated)}"


def _check_last_rate(settings: Settings, calls: list[WorkerStep], end: dict) -> Iterator[str]:
    rates = [call.rate / settings.peak_rate for call in calls if call.pid == end["pid"]]
    if rates and rates[-1] > _RATE_TOLERANCE / 2:
        yield f"schedule: it ends at {rates[-1]:.0%} of its peak"


def _check_schedule(settings: Settings, steps: list[Step]) -> Iterator[str]:
    """After the warm-up, the learning rate must follow the share of the samples that are done."""
    optimizer = settings.build_optimizer([torch.zeros(1)])
    scheduler, rates = settings.build_scheduler(optimizer, 1001), []
    for _ in range(1000):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    done = 0.0
    for step in steps:
        error = abs(_rate(step) - rates[min(int(done * 1000), 999)]) / settings.peak_rate
        if done > 0.15 and error > _RATE_TOLERANCE:
            yield f"schedule: it is off by {error:.0%} of its peak after {done:.0%} of the samples"
            return
        done += sum(len(call.samples) for call in step) / (NUM_SAMPLES * settings.epochs)


def _rate(step: Step) -> float:
    return min(step, key=lambda call: call.rank).rate


def _repeat_steps(settings: Settings, problem: Regression, steps: list[Step]) -> Weights:
    model = copy.deepcopy(problem.model)
    optimizer = settings.build_optimizer(model.parameters())
    for step in steps:
        optimizer.zero_grad()
        num_samples = sum(len(call.samples) for call in step)
        for call in step:
            for batch in call.batches:
                loss = problem.compute_loss(model, problem.dataset[batch["samples"]]) / settings.accumulated
                (loss * len(call.samples) / num_samples).backward()
        optimizer.param_groups[0]["lr"] = _rate(step)
        optimizer.step()
    return model.state_dict()


def _is_best(saved: dict, plan: RunPlan, problem: Regression, end: dict) -> bool:
    epoch, score, count = min(end["history"], key=lambda row: row[1])
    model = copy.deepcopy(problem.model)
    model.load_state_dict(saved["model"])
    error = abs(plan.settings.score(epoch, problem.compute_loss(model, problem.dataset[NUM_SAMPLES:]).item()) - score)
    return saved["epoch"] == epoch and (count != NUM_EVALUATED or error < (0.05 if plan.options else 1e-5))


def _check_file(path: Path, is_right: Callable[[dict], bool]) -> Iterator[str]:
    if (saved := _load(path)) is None or not is_right(saved):
        right = [str(other.parent) for other in path.parent.rglob(path.name) if (it := _load(other)) and is_right(it)]
        yield f"file: {path.name} is {'stale' if path.exists() else 'missing'}; right copies are in {right}"


def _load(path: Path) -> dict | None:
    with suppress(OSError, RuntimeError, EOFError):
        return torch.load(path, weights_only=True)  # noqa: TID251
    return None
