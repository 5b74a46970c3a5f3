"""Trains a script for a few seconds, to measure its speed and memory. Changes none of the user's files."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import NamedTuple

from paceline.cli.commands.run import MEASURED_S, Engine, measure
from paceline.cli.planning.plan_candidates import CandidateConfig
from paceline.cli.planning.throughput_model import MeasuredStep
from paceline.cli.terminal.progress import RunProgress
from paceline.core.launcher.energy import EnergyMeter
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import trial
from paceline.errors import ConfigError, Interrupted, PacelineError
from paceline.system.machine_load import Usage, used_by_others
from paceline.system.process_memory import peak_below

TRIAL_S = 3.0  # seconds for which each configuration is benchmarked
LONGEST_S = 30.0  # a benchmark is extended up to this many seconds while the script is still in its warm-up steps
START_S = 4.0  # rough time until a script's first step
_LOOK_S = 0.5  # seconds between two readings of CPU time and energy
_LEAST_S = 1.0  # CPU time and energy are reported only if measured for this many seconds; less is too noisy


class _Look(NamedTuple):
    usage: Usage
    energy_j: float | None
    memory_bytes: int


def measured(way: CandidateConfig, program: Script, engine: Engine) -> CandidateConfig:
    """Benchmarks one training configuration for a few seconds. Returns a copy of ``way`` with the measurements, or with
    the error if training failed. Raises Interrupted."""
    # ``looks`` holds the first and the latest reading of CPU time, energy and memory
    began, meter, looks = Usage.now(), EnergyMeter(), list[_Look]()

    def limit_s(progress: RunProgress) -> float:
        if progress.steady_samples_per_s is None:
            return LONGEST_S
        is_last = progress.seconds > TRIAL_S
        if not looks or is_last or time.monotonic() > looks[-1].usage.at_s + _LOOK_S:
            # Memory is read only at the first and the last reading, because that costs 30 ms of CPU time per GB.
            memory_bytes = peak_below() if not looks or is_last else looks[-1].memory_bytes
            looks[1:] = [_Look(Usage.now(), meter.joules(), memory_bytes)]
        return TRIAL_S

    try:
        with trial() as directory:
            progress = measure(replace(way.job, run_dir=directory), program, engine, limit_s)
    except Interrupted:
        raise
    except PacelineError as error:
        return replace(way, failure=error)
    speed = progress.steady_samples_per_s
    if speed is None and not progress.parameters:
        why = f"a trial ends with the script, or after {MEASURED_S:g} s"
        fix = "call run.wrap(model, optimizer, loader) before the training loop"
        return replace(way, failure=ConfigError("the script has not begun to train", why=why, fix=fix))
    if speed is None or not looks:
        return replace(way, others=used_by_others(began, Usage.now()))
    step_s = progress.steady_step_s or 0.0
    step = MeasuredStep(step_s, (1 - progress.overhead) * step_s, 4 * progress.parameters)
    way = replace(way, samples_per_s=speed, memory_bytes=looks[-1].memory_bytes or None, step=step)
    (first, first_j, _), (last, last_j, _) = looks[0], looks[-1]
    if (seconds := last.at_s - first.at_s) < _LEAST_S:
        return replace(way, others=used_by_others(began, Usage.now()))
    thousands = speed * seconds / 1000
    energy_j = (last_j - first_j) / thousands if last_j is not None and first_j is not None else None
    cpu_s = (last.ours_s - first.ours_s) / thousands
    return replace(way, cpu_s=cpu_s, energy_j=energy_j, others=used_by_others(first, last))
