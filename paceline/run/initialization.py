"""``paceline.init``: finds out whether this process is a worker, a pipeline stage of a worker, or the process that
trains one data table's sub-model, and creates the matching run object."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import TYPE_CHECKING, Any, cast

from paceline.config import Job, check_names, renamed
from paceline.core.checkpoint import schedulers
from paceline.core.epochs.script_variables import ScriptVariables
from paceline.core.process import context as contexts
from paceline.core.process.context import Context
from paceline.core.variables import script_files
from paceline.core.variables.restore_report import RestoreReport
from paceline.core.variables.write_protection import WriteProtection
from paceline.core.worker.file_write_tracker import save_whole_files, share_files
from paceline.core.worker.worker import Worker
from paceline.errors import UsageError
from paceline.extensions.columns.run_columns import PartyRuntime, check_is_function
from paceline.extensions.layouts.hosts.stage_runner import Stages, StageScript
from paceline.paces import parse_pace
from paceline.run.ignored_options import warn_alone, warn_in_run
from paceline.run.session import Run

if TYPE_CHECKING:
    from paceline.extensions.columns.columns_module import Columns

current: Run | None = None  # the run object that ``init`` returns in this process; None before the first call

_ON_THE_COMMAND_LINE = {
    "workers": "paceline run --workers 4 SCRIPT",
    "adapt": "paceline run --adapt workers SCRIPT",
    "engine": "paceline run --engine ray SCRIPT",
    "hosts": "paceline run --hosts localhost,ADDRESS SCRIPT",
    "ray_address": "paceline run --engine ray --ray-address ADDRESS SCRIPT",
    "apart": "paceline run --local-parties NAMES SCRIPT",
    "party": "paceline run --party NAME=KEY SCRIPT",
}
# Program that starts processes -> environment variables with the number of processes and with this process's rank.
# SLURM sets SLURM_STEP_NUM_TASKS only for srun, not in a batch script.
_STARTERS = {
    "srun": ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"),
    "mpirun": ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    "mpiexec": ("PMI_SIZE", "PMI_RANK"),
}


def init(**options: Any) -> Run:
    """Returns this process's run object, the same one on every call. A script that was started with plain ``python``
    trains alone.

    ``options`` are settings of the run (fields of ``paceline.Job``), such as ``pace="bounded:4"``. They take effect
    only under torchrun, which has no command line flags for them. The values of rank 0 apply to all ranks.
    """
    options = renamed(options)
    known = {field.name for field in fields(Job)} - {"name", *_ON_THE_COMMAND_LINE}
    check_names("paceline.init", options, known, _ON_THE_COMMAND_LINE)
    if isinstance(pace := options.get("pace"), str):
        parse_pace(pace)
    if contexts.importing_main:
        raise UsageError(
            "a worker has called paceline.init() while it imported the main module",
            why="each worker imports the main module, and so runs its top-level code",
            fix="move the program's code under: if __name__ == '__main__':",
        )
    if current is None:
        if contexts.place is not None:
            take_role(*contexts.place)
        elif contexts.current is None and is_rank(os.environ):
            from paceline.starters.torchrun.torchrun import join

            schedulers.find_earlier()
            take_role(*join(options))
        else:
            if contexts.current is None:
                warn_of_copies(os.environ)
                warn_alone(options, os.environ)
            else:
                warn_in_run(options, contexts.current)
            take_role(contexts.current)
    assert current is not None
    return current


def take_role(role: Worker | StageScript | PartyRuntime | Context | None, stages: Stages | None = None) -> None:
    """Creates this process's run object, of the class that fits ``role``, and stores it in ``current``. If ``role`` is
    None, the script trains alone."""
    global current
    if isinstance(role, Context) and role.role == "party":
        role = PartyRuntime.of(role)
    if isinstance(role, StageScript):
        current = StageRun(role)
    elif isinstance(role, PartyRuntime):
        current = PartyRun(role)
    elif role is None or isinstance(role, Context):
        current = Run(role, stages=stages)
        if role is not None and role is not contexts.current:
            share_files(role)
    else:
        current = Run(None, role, stages)
        save_whole_files()
    contexts.worker = current.worker
    if current.worker is not None:
        _survive_restarts(current.worker)


def _survive_restarts(worker: Worker) -> None:
    """Saves the variables of this process's script, and protects the run's files if the script was restarted."""
    runtime, loops = worker.runtime, worker.loops
    files = script_files.current or script_files.ScriptFiles(runtime.directory)
    if runtime.job.save_variables:
        loops.variables = ScriptVariables(
            runtime, files.logs, loops.forget_gradients, lambda: loops.after_catching_up()
        )
    loops.before_loop = runtime.keeper.before_checkpoint = files.logs.flush
    if runtime.variable_calls.restart or files.writes is not None:
        saved = None if loops.variables is None else loops.variables.pending
        _protect_until_caught_up(files.protect(saved), worker)


def _protect_until_caught_up(writes: WriteProtection, worker: Worker) -> None:
    runtime, loops, variables = worker.runtime, worker.loops, worker.loops.variables

    def is_catching_up() -> bool:
        if variables is not None and variables.pending is not None:
            return True  # the replaced process has run all the code before the loop of its snapshot
        is_restored = variables is not None and variables.is_restored
        return runtime.is_replaying or not (is_restored or (loops.has_trained and not loops.has_dummy))

    def follow_and_warn() -> None:
        if not writes.follow():
            loops.after_catching_up, report = writes.follow, RestoreReport()
            writes.name_new_files(report)
            if text := report.take_warning(f"the script of worker {runtime.rank}"):
                runtime.show_notice(text)

    writes.is_active = lambda: bool(runtime.variable_calls.restart) and is_catching_up()
    writes.is_repeating = lambda: loops.has_trained or loops.has_dummy
    loops.after_catching_up = follow_and_warn if variables is None else writes.follow
    if variables is not None:
        variables.before_warning = writes.name_new_files


class StageRun(Run):
    """The run object in a pipeline stage, a process that computes some of a worker's layers. In this process, the
    user's script runs only up to its first batch."""

    is_main = False

    def __init__(self, script: StageScript) -> None:
        self._script = script  # set first, because ``Run.__init__`` reads the rank from it
        super().__init__(None)

    @property
    def num_workers(self) -> int:
        return self._script.place.workers

    @property
    def _rank(self) -> int:
        return self._script.place.worker

    def wrap(self, *objects: Any, share_parameters: bool = True, count: Callable[[Any], int] | None = None) -> Any:
        self._script.wrap(objects)
        return super().wrap(*objects)


class PartyRun(Run):
    """The run object in a process that trains one table's sub-model (``--local-parties``, ``--party``). In this
    process, the user's script runs only up to ``run.columns``, which trains until the run is over and then ends the
    process."""

    is_main = False

    def __init__(self, runtime: PartyRuntime) -> None:
        super().__init__(None)
        self._runtime = runtime

    def columns(self, name: str, build: Callable[[], Columns]) -> Columns:
        check_is_function(name, build)
        return cast("Columns", self._runtime.columns(name, build))

    def wrap(self, *objects: Any, share_parameters: bool = True, count: Callable[[Any], int] | None = None) -> Any:
        """Always raises UsageError: the script should have called ``run.columns`` for this process's table first."""
        name, passed = self._runtime.name, self._runtime.passed
        which = f"run.columns({name!r}, ...)" if name else "run.columns"
        if passed:
            raise UsageError(
                f"the script has no {which} before run.wrap",
                why=f"its tables are {', '.join(passed)}",
                fix=f"paceline run --local-parties {','.join(passed)} SCRIPT",
            )
        raise UsageError(f"a party's script called run.wrap before {which}", fix=f"move {which} above run.wrap")


def is_rank(environment: Mapping[str, str]) -> bool:
    """True if this process is one rank of a job: torchrun has started it, or WORLD_SIZE is above 1. WORLD_SIZE=1 alone
    does not count, since some notebook services set it for every script."""
    return "TORCHELASTIC_RUN_ID" in environment or int(environment.get("WORLD_SIZE") or "1") > 1


def warn_of_copies(environment: Mapping[str, str]) -> None:
    """Warns if srun or mpirun has started several copies of a script that each train their own model. Only the first
    copy warns. The copies may be intended, as in a parameter sweep."""
    for starter, (size, rank) in _STARTERS.items():
        count = environment.get(size, "")
        if count.isdigit() and int(count) > 1 and environment.get(rank) == "0":
            sys.stderr.write(
                f"paceline: warning: {starter} started {count} copies of this script, and each trains its own model\n"
                "fix:     to train one model, start the copies with torchrun; paceline export slurm writes such a job\n"
            )
            return
