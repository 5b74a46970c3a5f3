"""Runs a script up to its first backward pass, to measure the memory that a run with ``--layout`` needs.

``cli/commands/dry_run_memory.py`` starts this process. The model's parameters have shapes but no values
(``extensions/layouts/memory_estimator.py``), and ``paceline.init`` returns a run object that only records what the
script wraps.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import torch
from msgspec.structs import replace
from torch import nn, optim
from torch._subclasses.fake_tensor import DataDependentOutputException

from paceline.config import Job
from paceline.config_values import parse_layout
from paceline.core.data.seeds import seed_all
from paceline.core.exchange.spec import describe
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import by_place, size_bytes
from paceline.core.params.flat_layout import names_of
from paceline.core.params.optimizers import stepping
from paceline.core.params.sparse_gradients import parameters_with_rows
from paceline.core.params.state import StatePlan
from paceline.core.process import context, main_module
from paceline.core.process.process_config import ProcessConfig, decode_job
from paceline.core.process.sandboxed_run import enter
from paceline.core.process.user_traceback import user_line, user_traceback
from paceline.errors import PacelineError
from paceline.extensions.layouts.layout_memory import MemoryEstimate, Planned, on_machines
from paceline.extensions.layouts.memory_estimator import BackwardBegins, MemoryEstimator
from paceline.paces import Pace, Sync
from paceline.run import initialization
from paceline.run.session import Run
from paceline.system.prctl import die_with
from paceline.system.process_memory import resident
from paceline.system.segment import in_use

ANSWER = "plan.json"  # name of the file for the result, in ``ProcessConfig.directory``


def main(parent: int) -> NoReturn:
    """Entry point of the dry-run process. Reads the job's ``ProcessConfig`` as JSON from standard input, runs the
    user's script, and writes the memory estimate to plan.json. ``parent``: PID of the process that this one must not
    outlive."""
    enter()
    die_with(parent)
    setup = msgspec.json.decode(sys.stdin.buffer.read(), type=ProcessConfig)
    planned = _plan(setup)
    (Path(setup.directory) / ANSWER).write_bytes(msgspec.json.encode(planned))
    os._exit(0)


def _plan(setup: ProcessConfig) -> Planned:
    job = decode_job(setup.job)
    rehearsal = MemoryEstimator(parse_layout(job.layout)[0])
    before_bytes = _own_bytes()
    # Warm-up: triggers the imports that the measurement needs, so that their memory can be subtracted.
    with MemoryEstimator(1).without_values():
        nn.Linear(1, 1)(torch.ones(1, 1))
    run = initialization.current = Rehearsed(job, rehearsal, Path(setup.directory) / "run", _own_bytes() - before_bytes)
    context.planning = True
    seed_all(job.seed)
    try:
        with rehearsal.without_values():
            main_module.run(setup.script, setup.args)
    except BackwardBegins:
        needs = run.needs()
        return Planned(needs, "" if needs else "the script trains no model that it has given to run.wrap")
    except SystemExit as end:
        if end.code not in (None, 0):
            return Planned(note=f"the script exited with {end.code!r}", exit_code=1)
    except PacelineError as error:
        return Planned(note=str(error))
    except Exception as error:  # noqa: BLE001  whatever the script raises
        what = f"{type(error).__name__}: {error}"
        if not (isinstance(error, RuntimeError) and rehearsal.has_parameters):
            return Planned(note=f"the script raised {what}", traceback=user_traceback(error), exit_code=1)
        rehearsal.measure()
        needs, line = run.needs(), user_line(error)
        why = "" if isinstance(error, DataDependentOutputException) else f" ({what})"
        until = f"this counts what is needed up to {line}, which" if needs else line
        return Planned(needs, f"{until} reads a value of the model, and a plan has none{why}")
    return Planned(note="the script ended without a training batch")


class Rehearsed(Run):
    """The run object for a dry run that measures a script's memory. ``planning_bytes``: the memory that the measurement
    itself uses, which is subtracted."""

    is_main = False  # so that the script neither prints nor saves

    def __init__(self, job: Job, rehearsal: MemoryEstimator, directory: Path, planning_bytes: int) -> None:
        super().__init__(None)
        self.models: list[nn.Module] = []
        self._job, self._rehearsal, self._folder = job, rehearsal, directory
        self._optimizers: list[optim.Optimizer] = []
        self._planning_bytes, self._program_bytes = planning_bytes, 0

    @property
    def num_workers(self) -> int:
        return self._job.workers

    @property
    def pace(self) -> Pace:
        return self._job.pace

    @property
    def directory(self) -> Path:
        (self._folder / "plots").mkdir(parents=True, exist_ok=True)
        return self._folder

    def wrap(self, *objects: Any, **_: Any) -> Any:
        for item in objects:
            if isinstance(item, nn.Module):
                self._rehearsal.rehearse_model(item, lambda _: None)
                self.models.append(item)
            elif isinstance(item, optim.Optimizer):
                self._optimizers += stepping(item)
        self._program_bytes = _own_bytes() - self._planning_bytes
        return objects[0] if len(objects) == 1 else objects

    def needs(self) -> tuple[MemoryEstimate, ...]:
        """Returns the memory of each process, and of shared memory; () if the script trains no model."""
        with_rows, job = parameters_with_rows(self.models), self._job
        parameters = {id(p): p for model in self.models for p in model.parameters()}
        parameters |= {id(p): p for one in self._optimizers for group in one.param_groups for p in group["params"]}
        # Embedding tables with sparse gradients are only in shared memory, so do not count them for each process.
        needs = self._rehearsal.needs([p for p in parameters.values() if id(p) not in with_rows])
        if not needs:
            return ()
        shared, own = MemoryEstimate("shared"), 0
        for optimizer in self._optimizers:
            names = names_of(parameters.values(), self.models)
            spec, _ = describe(optimizer, names, with_rows, job, job.pace)
            shared = _add(shared, spec, job.workers)
            # Workers that step locally and average parameters each keep an optimizer state.
            if not job.pace.sends_gradients:
                spec, _ = describe(optimizer, names, with_rows, job, Sync())
                own += StatePlan(spec.table, spec.state, spec.blocks).size_bytes
        needs[0] = replace(needs[0], optimizer_bytes=own)
        needs = [replace(need, program_bytes=self._program_bytes) for need in needs]
        if job.has_remote_stages:
            return tuple(on_machines(needs, shared, job.workers))
        copies = sum(need.gradients_bytes for need in needs[1:])  # worker 0 also has a copy of the stages' gradients
        needs[0] = replace(needs[0], gradients_bytes=needs[0].gradients_bytes + copies)
        # Measured: a forked pipeline stage shares about half of the memory of Python, torch and the script's data with
        # worker 0. Only the other half counts.
        stages = [replace(need, program_bytes=need.program_bytes // 2) for need in needs[1:]]
        return (needs[0], *stages, shared)


def _own_bytes() -> int:
    return resident().get("RssAnon", 0)


def _add(shared: MemoryEstimate, spec: OptimizerSpec, workers: int) -> MemoryEstimate:
    """Returns ``shared`` plus the shared memory that one optimizer needs. Everything other than parameters and
    gradients is counted as optimizer state."""
    values = spec.table.offsets_bytes()[""]
    size = sum(stop - start for start, stop in in_use(size_bytes(spec), by_place(spec), workers))
    return replace(
        shared,
        parameters_bytes=shared.parameters_bytes + values,
        gradients_bytes=shared.gradients_bytes + workers * values,
        optimizer_bytes=shared.optimizer_bytes + size - (1 + workers) * values,
    )
