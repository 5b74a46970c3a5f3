"""Decides which training configurations ``paceline plan`` benchmarks, and picks the best. Measures nothing itself."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from paceline.cli.planning.throughput_model import MeasuredStep
from paceline.cli.terminal.formatting import plural, size
from paceline.config import Job
from paceline.errors import ConfigError, PacelineError
from paceline.paces import MAX_WORKERS, Async, Sync

CLEAR_GAIN = 1.1  # recommend more processes only for at least this speedup
STALE_GAIN = 1.2  # recommend async over sync only for at least this speedup: stale gradients slow down learning
LARGEST_GAIN = 1.2  # a speedup over one thread above LARGEST_GAIN * cores must be a measurement error
ALL = ("workers", "servers", "pace", "layout", "threads", "split_batches")  # the options that `paceline plan` chooses
MAX_STAGES = 4  # the most pipeline stages to try: few models split evenly into more
_NO_MEMORY = re.compile(r"out of memory|MemoryError|allocate memory|memory runs out", re.IGNORECASE)


@dataclass(frozen=True)
class CandidateConfig:
    """One training configuration, and the results of its benchmark. ``samples_per_s`` is None if the script ended too
    early to be measured."""

    name: str
    job: Job
    samples_per_s: float | None = None
    memory_bytes: int | None = None  # peak memory of all processes, without mapped files such as libraries
    cpu_s: float | None = None  # CPU seconds per 1,000 samples
    energy_j: float | None = None  # joules per 1,000 samples; None if the machine does not report energy
    step: MeasuredStep | None = None
    others: float = 0.0  # cores that other programs used during the benchmark; 0 if they did not slow it down
    failure: PacelineError | None = None

    @property
    def speed(self) -> float:
        return self.samples_per_s or 0.0

    @property
    def is_too_large(self) -> bool:
        """True if the trial failed because memory ran out, on the machine or on a GPU."""
        return self.failure is not None and bool(_NO_MEMORY.search(f"{self.failure.what} {self.failure.why}"))


def first_ways(job: Job, cores: int, options: Collection[str] = ALL) -> list[CandidateConfig]:
    """Returns the configurations to benchmark first: a single process with one thread, and with one thread per core.

    ``options`` names the settings that may vary. If "workers" is not among them, returns instead one configuration per
    synchronization mode, each with the job's number of workers.
    """
    plain = replace(
        job, audit=0.0, workers=1, servers=0, max_workers=None, max_servers=None, min_workers=None, pace=Sync(),
        assign=None, layout="none", restarts=0, steps=None, epochs=None, until_loss=None, patience=None,
        checkpoint_every="never", leave=None, staleness_damping=False, compensate=None, balance=False, adapt=None,
    )  # fmt: skip
    if "workers" not in options:
        return _paces(replace(plain, workers=job.workers))
    counts = sorted({1, cores}) if job.threads is None else [job.threads]
    return [
        CandidateConfig(f"one process, {plural(count, 'thread')}", replace(plain, threads=count)) for count in counts
    ]


def with_several(
    alone: CandidateConfig, threads: int | None, most: int, free_bytes: int, options: Collection[str] = ALL
) -> list[CandidateConfig]:
    """Returns the multi-process configurations to benchmark, given the single-process result ``alone``.

    ``most``: the number of workers that can each have their own core or GPU. If memory is too small for that many
    copies of the model, a pipeline-parallel configuration is added.
    """
    needed = alone.memory_bytes or 0
    count = max(min(most, MAX_WORKERS), 2)
    fitting = 0 if alone.is_too_large else min(count, free_bytes // needed if needed else count)
    base, found = replace(alone.job, threads=threads), list[CandidateConfig]()
    if fitting >= 2:
        if (half := max(fitting // 2, 2)) < fitting:
            found.append(CandidateConfig(f"{half} workers, sync", replace(base, workers=half)))
        found += _paces(replace(base, workers=fitting))[: 2 if "pace" in options else 1]
        if "servers" in options:
            workers = max(fitting - 1, 2)  # the server needs a core, too
            found.append(CandidateConfig(f"{workers} workers, 1 server", replace(base, workers=workers, servers=1)))
        if "split_batches" in options and base.data == "shared":
            found.append(
                CandidateConfig(f"{fitting} workers, split batches", replace(base, workers=fitting, split_batches=True))
            )
    if fitting < count and "layout" in options:
        layout = f"pipeline:{min(count, MAX_STAGES)}"
        found.append(CandidateConfig(f"layers over {min(count, MAX_STAGES)} processes", replace(base, layout=layout)))
    return found


def with_same_result(
    alone: CandidateConfig, audit: float, most: int, free_bytes: int, options: Collection[str] = ALL
) -> list[CandidateConfig]:
    """Returns the multi-process configurations to benchmark with ``--batches-per-step``.

    They differ only in their numbers of workers and servers, so all produce identical model weights.
    """
    if alone.job.batches_per_step == 1 and not audit:
        return []
    most = min(most, alone.job.batches_per_step or most)
    found = with_several(alone, alone.job.threads, most, free_bytes, {"workers", "servers"}.intersection(options))
    return [replace(way, job=replace(way.job, audit=audit)) for way in found]


def _paces(job: Job) -> list[CandidateConfig]:
    if job.split_batches or job.batches_per_step:
        return [CandidateConfig(f"{job.workers} workers, sync", job)]
    stale = replace(job, pace=Async(), assign=None)
    return [
        CandidateConfig(f"{job.workers} workers, sync", job),
        CandidateConfig(f"{job.workers} workers, async", stale),
    ]


def is_wrong(way: CandidateConfig, first: CandidateConfig, cores: int) -> bool:
    """True if a benchmark is unreliable: other programs slowed it down, or its speedup over the single-thread benchmark
    ``first`` is impossibly high."""
    return way.others > 0 or (first.speed > 0 and way.speed > LARGEST_GAIN * cores * first.speed)


def choose(found: Sequence[CandidateConfig]) -> tuple[CandidateConfig, str]:
    """Returns the recommended configuration, and the reason. Raises ConfigError if no speed could be measured."""
    if not any(way.speed for way in found):
        raise ConfigError(
            "the script trained too few steps to measure its speed",
            fix="call run.wrap in the script, and let the script train for more steps",
        )
    single = [way for way in found if way.job.processes == 1]
    alone = [found[0], *single][-1]  # the baseline: one process with all threads, like `python train.py`
    if single and single[0].speed > CLEAR_GAIN * alone.speed:
        alone = single[0]
    best, split = alone, split_way(found)
    for way in found:
        rivals = way is not split and way not in single and way.job.pace.averages_gradients
        if rivals and way.speed > CLEAR_GAIN * best.speed:
            best = way
    stale = max((way for way in found if way.job.pace.applies_on_arrival), key=lambda way: way.speed, default=None)
    if stale is not None and stale.speed > STALE_GAIN * best.speed > 0:
        text = f"{_times(stale, best)} the best way without stale gradients"
        return stale, f"{text}; compare the losses, as async may need more steps"
    if split is not None and 0 < CLEAR_GAIN * alone.speed < split.speed and best.speed < CLEAR_GAIN * split.speed:
        return split, f"{_times(split, alone)} one process, with its steps and its result"
    if best is alone:
        return best, _why_alone(found, single, alone)
    if not alone.speed:
        return best, "one process runs out of memory" if alone.is_too_large else "one process trained too few steps"
    gain = f"{_times(best, alone)} one process"
    if best.job.stages > 1:
        return best, f"{gain}; one takes {size(alone.memory_bytes or 0)}, too much to have one in each worker"
    return best, f"{gain}; async would gain less than 20 %, with stale gradients" if stale is not None else gain


def choose_audited(found: Sequence[CandidateConfig]) -> tuple[CandidateConfig, str]:
    """Returns the recommended configuration with at least 2 workers, and the reason. ``--audit`` needs a second worker
    to recompute gradients. Raises ConfigError if no such configuration has trained."""
    best, why = choose(found)
    if best.job.workers > 1:
        return best, why
    audited = [way for way in found if way.job.audit and way.speed]
    if not audited:
        raise ConfigError("--audit needs 2 workers, and no trial with several has trained", fix="leave out --audit")
    return audited[0], "--audit needs 2 workers or more; they gain less than 10 % over one process"


def split_way(found: Sequence[CandidateConfig]) -> CandidateConfig | None:
    """Returns the configuration that tries ``--split-batches``. None if there is none, or if the user has set that
    option for all configurations."""
    return next((way for way in found if way.job.split_batches > found[0].job.split_batches), None)


def _times(way: CandidateConfig, slower: CandidateConfig) -> str:
    return f"{way.speed / slower.speed:.1f} times as fast as" if slower.speed else "faster than"


def _why_alone(found: Sequence[CandidateConfig], single: Sequence[CandidateConfig], alone: CandidateConfig) -> str:
    if not single:
        return "async gains less than 20 %, with stale gradients"
    if alone.job.batches_per_step == 1:
        return "a step of one batch has work for only one worker"
    if any(way.job.stages > 1 for way in found) and alone.memory_bytes:
        return f"one process takes {size(alone.memory_bytes)}: more do not fit, and a layout gains less than 10 %"
    if alone is not single[-1]:
        return f"{_times(alone, single[-1])} with {single[-1].job.threads} threads; several workers gain less than 10 %"
    return "several workers gain less than 10 %: one process keeps the cores busy, or the model is too small"
