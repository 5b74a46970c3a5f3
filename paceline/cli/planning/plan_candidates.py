"""Decides which training configurations ``paceline plan`` benchmarks, and picks the best. Measures nothing itself.

A larger batch alone makes training faster, since the optimizer steps less often. So several workers are compared with
one process at their global batch.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from paceline.cli.planning.throughput_model import MeasuredStepTiming
from paceline.cli.terminal.formatting import count_with_plural_noun, format_bytes, format_rate
from paceline.config import OPTIONS, Job
from paceline.errors import ConfigError, PacelineError
from paceline.paces import MAX_WORKERS, Async

MIN_SPEEDUP = 1.1  # recommend more processes only for at least this speedup
MIN_ASYNC_SPEEDUP = 1.2  # recommend async over sync only for at least this speedup: stale gradients slow down learning
MAX_SPEEDUP_PER_CORE = 1.2  # a speedup over one thread above this factor * cores must be a measurement error
_BATCH_TOLERANCE = 0.1  # global batches that differ by this fraction count as equal, such as 100 and 3 * (100 // 3)
# The options that `paceline plan` chooses.
TUNABLE_OPTIONS = ("workers", "servers", "pace", "layout", "threads", "split_batches")
MAX_STAGES = 4  # the most pipeline stages to try: few models split evenly into more
_OUT_OF_MEMORY_PATTERN = re.compile(r"out of memory|MemoryError|allocate memory|memory runs out", re.IGNORECASE)


@dataclass(frozen=True)
class CandidateConfig:
    """One training configuration, and the results of its benchmark. ``samples_per_s`` is None if the script ended too
    early to be measured."""

    name: str
    job: Job
    batch_factor: int = 1  # the trial multiplies the script's batch_size by this; above 1, it is never recommended
    samples_per_s: float | None = None
    global_batch: int | None = None  # samples of all workers in the largest step; None at async
    memory_bytes: int | None = None  # peak memory of all processes, without mapped files such as libraries
    cpu_s_per_1000: float | None = None  # CPU seconds per 1,000 samples
    energy_j_per_1000: float | None = None  # joules per 1,000 samples; None if the machine does not report energy
    step_timing: MeasuredStepTiming | None = None
    # Cores that other programs used during the benchmark; 0 if they did not slow it down.
    cores_used_by_other_programs: float = 0.0
    failure: PacelineError | None = None

    @property
    def speed(self) -> float:
        return self.samples_per_s or 0.0

    def has_global_batch(self, samples: int | None) -> bool:
        return math.isclose(self.global_batch or 0, samples or 0, rel_tol=_BATCH_TOLERANCE)

    @property
    def is_out_of_memory(self) -> bool:
        """True if the trial failed because memory ran out, on the machine or on a GPU."""
        return self.failure is not None and bool(
            _OUT_OF_MEMORY_PATTERN.search(f"{self.failure.what} {self.failure.why}")
        )


def initial_candidates(job: Job, cores: int, options: Collection[str] = TUNABLE_OPTIONS) -> list[CandidateConfig]:
    """Returns the configurations to benchmark first: a single process with one thread, and with one thread per core.

    ``options`` names the settings that may vary. If "workers" is not among them, returns instead one configuration per
    synchronization mode, each with the job's number of workers.
    """
    baseline = {field: option.plan_baseline for field, option in OPTIONS.items() if option.plan_baseline is not ...}
    base_job = replace(job, **baseline)
    if "workers" not in options:
        return _sync_and_async_candidates(replace(base_job, workers=job.workers))
    counts = sorted({1, cores}) if job.threads is None else [job.threads]
    return [
        CandidateConfig(f"one process, {count_with_plural_noun(count, 'thread')}", replace(base_job, threads=count))
        for count in counts
    ]


def multi_process_candidates(
    baseline: CandidateConfig,
    threads: int | None,
    max_workers: int,
    free_bytes: int,
    options: Collection[str] = TUNABLE_OPTIONS,
) -> list[CandidateConfig]:
    """Returns the multi-process configurations to benchmark, given the single-process result ``baseline``.

    ``max_workers``: the number of workers that can each have their own core or GPU. If memory is too small for that
    many copies of the model, a pipeline-parallel configuration is added.
    """
    worker_bytes = baseline.memory_bytes or 0
    count = max(min(max_workers, MAX_WORKERS), 2)
    num_fitting = 0 if baseline.is_out_of_memory else min(count, free_bytes // worker_bytes if worker_bytes else count)
    base = replace(baseline.job, threads=threads)
    candidates = list[CandidateConfig]()
    if num_fitting >= 2:
        if (half := max(num_fitting // 2, 2)) < num_fitting:
            candidates.append(CandidateConfig(f"{half} workers, sync", replace(base, workers=half)))
        candidates += _sync_and_async_candidates(replace(base, workers=num_fitting))[: 2 if "pace" in options else 1]
        if "servers" in options:
            workers = max(num_fitting - 1, 2)  # the server needs a core, too
            candidates.append(
                CandidateConfig(f"{workers} workers, 1 server", replace(base, workers=workers, servers=1))
            )
        if "split_batches" in options and base.data == "shared":
            candidates.append(
                CandidateConfig(
                    f"{num_fitting} workers, split batches", replace(base, workers=num_fitting, split_batches=True)
                )
            )
    if num_fitting < count and "layout" in options:
        layout = f"pipeline:{min(count, MAX_STAGES)}"
        candidates.append(
            CandidateConfig(f"layers over {min(count, MAX_STAGES)} processes", replace(base, layout=layout))
        )
    return candidates


def batches_per_step_candidates(
    baseline: CandidateConfig,
    audit: float,
    max_workers: int,
    free_bytes: int,
    options: Collection[str] = TUNABLE_OPTIONS,
) -> list[CandidateConfig]:
    """Returns the multi-process configurations to benchmark with ``--batches-per-step``.

    They differ only in their numbers of workers and servers, so all produce identical model weights.
    """
    if baseline.job.batches_per_step == 1 and not audit:
        return []
    max_workers = min(max_workers, baseline.job.batches_per_step or max_workers)
    candidates = multi_process_candidates(
        baseline, baseline.job.threads, max_workers, free_bytes, {"workers", "servers"}.intersection(options)
    )
    return [replace(candidate, job=replace(candidate.job, audit=audit)) for candidate in candidates]


def equal_batch_candidates(candidates: Sequence[CandidateConfig]) -> list[CandidateConfig]:
    """Returns a single process to benchmark for each global batch that only several workers have trained on so far.

    The process has all threads. One thread is tried too if that was faster with the script's own batch.
    """
    baseline = _single_process_baseline(candidates)
    all_threads = [candidate for candidate in candidates if candidate.job.processes == 1][-1]
    factors = {
        candidate.job.workers
        for candidate in candidates
        if candidate.global_batch and baseline.speed and not _has_same_batch(candidate, baseline)
    }
    jobs = {"one process": all_threads.job} | ({} if baseline is all_threads else {"one thread": baseline.job})
    return [
        CandidateConfig(f"{name}, batch x{factor}", job, factor)
        for factor in sorted(factors)
        for name, job in jobs.items()
    ]


def _sync_and_async_candidates(job: Job) -> list[CandidateConfig]:
    if job.split_batches or job.batches_per_step:
        return [CandidateConfig(f"{job.workers} workers, sync", job)]
    async_job = replace(job, pace=Async(), assign=None)
    return [
        CandidateConfig(f"{job.workers} workers, sync", job),
        CandidateConfig(f"{job.workers} workers, async", async_job),
    ]


def is_measurement_unreliable(candidate: CandidateConfig, baseline: CandidateConfig, cores: int) -> bool:
    """True if a benchmark is unreliable: other programs slowed it down, or its speedup over the single-thread benchmark
    ``baseline`` is impossibly high."""
    max_speed = MAX_SPEEDUP_PER_CORE * cores * candidate.batch_factor * baseline.speed
    return candidate.cores_used_by_other_programs > 0 or candidate.speed > max_speed > 0


def choose_best(candidates: Sequence[CandidateConfig]) -> tuple[CandidateConfig, str]:
    """Returns the recommended configuration, and the reason. Raises ConfigError if no speed could be measured."""
    if not any(candidate.speed for candidate in candidates):
        raise ConfigError(
            "the script trained too few steps to measure its speed",
            fix="call run.wrap in the script, and let the script train for more steps",
        )
    baseline = _single_process_baseline(candidates)
    best = baseline
    split = find_split_batches_candidate(candidates)
    for candidate in candidates:
        is_eligible = candidate is not split and candidate.job.processes > 1 and candidate.job.pace.averages_gradients
        speed_to_beat = max(best.speed, _single_process_for(candidate, candidates).speed)
        if is_eligible and candidate.speed > MIN_SPEEDUP * speed_to_beat:
            best = candidate
    best_async = find_fastest(candidate for candidate in candidates if candidate.job.pace.applies_on_arrival)
    best_fresh = find_fastest(candidate for candidate in candidates if candidate is best or candidate.batch_factor > 1)
    if best_async is not None and best_fresh is not None and best_async.speed > MIN_ASYNC_SPEEDUP * best_fresh.speed:
        text = f"{_format_speedup(best_async, best_fresh)} the best configuration without stale gradients"
        return best_async, f"{text}; compare the losses, as async may need more steps"
    if split is not None and 0 < MIN_SPEEDUP * baseline.speed < split.speed and best.speed < MIN_SPEEDUP * split.speed:
        text = f"{_format_speedup(split, baseline)} one process, with its steps and its result"
        return split, text + _larger_batch_hint(split, candidates)
    if best is baseline:
        return best, _why_single_process_is_best(candidates, baseline) + _larger_batch_hint(best, candidates)
    if not baseline.speed:
        return (
            best,
            "one process runs out of memory" if baseline.is_out_of_memory else "one process trained too few steps",
        )
    gain = _compare_with_single_process(best, candidates)
    if best.job.stages > 1:
        return (
            best,
            f"{gain}; one takes {format_bytes(baseline.memory_bytes or 0)}, too much to have one in each worker",
        )
    return best, f"{gain}; async would gain less than 20 %, with stale gradients" if best_async is not None else gain


def choose_best_for_audit(candidates: Sequence[CandidateConfig]) -> tuple[CandidateConfig, str]:
    """Returns the recommended configuration with at least 2 workers, and the reason. ``--audit`` needs a second worker
    to recompute gradients. Raises ConfigError if no such configuration has trained."""
    best, why = choose_best(candidates)
    if best.job.workers > 1:
        return best, why
    audited = [candidate for candidate in candidates if candidate.job.audit and candidate.speed]
    if not audited:
        raise ConfigError("--audit needs 2 workers, and no trial with several has trained", fix="leave out --audit")
    return audited[0], "--audit needs 2 workers or more; they gain less than 10 % over one process"


def find_split_batches_candidate(candidates: Sequence[CandidateConfig]) -> CandidateConfig | None:
    """Returns the configuration that tries ``--split-batches``. None if there is none, or if the user has set that
    option for all configurations."""
    return next(
        (candidate for candidate in candidates if candidate.job.split_batches > candidates[0].job.split_batches), None
    )


def find_fastest(candidates: Iterable[CandidateConfig]) -> CandidateConfig | None:
    """Returns None if no speed was measured."""
    measured = (candidate for candidate in candidates if candidate.speed)
    return max(measured, key=lambda candidate: candidate.speed, default=None)


def _single_process_baseline(candidates: Sequence[CandidateConfig]) -> CandidateConfig:
    """Returns one process with the script's own batch. It has all threads, like ``python train.py``, unless one thread
    is clearly faster. Returns the first candidate if no single process was tried."""
    first = candidates[0]
    singles = [candidate for candidate in candidates if candidate.job.processes == candidate.batch_factor == 1]
    return first if not singles or first.speed > MIN_SPEEDUP * singles[-1].speed else singles[-1]


def _has_same_batch(candidate: CandidateConfig, baseline: CandidateConfig) -> bool:
    job = candidate.job
    keeps_script_batch = job.workers == 1 or job.split_batches or bool(job.batches_per_step)
    return keeps_script_batch or baseline.has_global_batch(candidate.global_batch)


def _single_process_for(candidate: CandidateConfig, candidates: Sequence[CandidateConfig]) -> CandidateConfig:
    """Returns the fastest single process with the candidate's global batch; the baseline if none has trained on it."""
    baseline = _single_process_baseline(candidates)
    if _has_same_batch(candidate, baseline):
        return baseline
    enlarged = (other for other in candidates if other.batch_factor > 1)
    return find_fastest(other for other in enlarged if other.has_global_batch(candidate.global_batch)) or baseline


def _compare_with_single_process(candidate: CandidateConfig, candidates: Sequence[CandidateConfig]) -> str:
    single = _single_process_for(candidate, candidates)
    text = f"{_format_speedup(candidate, single)} one process"
    if single.batch_factor > 1 or _has_same_batch(candidate, single):
        return f"{text} at the same global batch"
    return f"{text} with a batch of {single.global_batch}; it could not be measured with {candidate.global_batch}"


def _format_speedup(candidate: CandidateConfig, slower: CandidateConfig) -> str:
    if not slower.speed:
        return "faster than"
    speedup = round(candidate.speed / slower.speed, 1)
    return f"{speedup}× faster than" if speedup > 1 else f"{speedup}× as fast as"


def _larger_batch_hint(best: CandidateConfig, candidates: Sequence[CandidateConfig]) -> str:
    """Returns the end of a reason if one process with a larger batch is clearly faster than ``best``."""
    single = find_fastest(candidate for candidate in candidates if candidate.batch_factor > 1)
    if single is None or single.speed <= MIN_SPEEDUP * best.speed:
        return ""
    return (
        f"; with {single.batch_factor} times the batch_size, one process trains {format_rate(single.speed)} samples/s"
    )


def _why_single_process_is_best(candidates: Sequence[CandidateConfig], baseline: CandidateConfig) -> str:
    if baseline.job.processes > 1:
        return "async gains less than 20 %, with stale gradients"
    if baseline.job.batches_per_step == 1:
        return "a step of one batch has work for only one worker"
    if any(candidate.job.stages > 1 for candidate in candidates) and baseline.memory_bytes:
        return (
            f"one process takes {format_bytes(baseline.memory_bytes)}: more do not fit, and a layout gains less than "
            f"10 %"
        )
    several = [candidate for candidate in candidates if candidate.job.processes > 1]
    fastest_sync = find_fastest(candidate for candidate in several if candidate.job.pace.averages_gradients)
    if fastest_sync is None:
        return "no trial with several workers in sync mode has trained"
    verdict = "several workers gain too little" if find_fastest(candidates) in several else "one process is fastest"
    return f"{verdict}: {fastest_sync.job.workers} workers are {_compare_with_single_process(fastest_sync, candidates)}"
