"""``paceline check``: compares an undisturbed run with two disturbed runs. One is resumed after Ctrl-C; in the other, a
worker is killed.

Each trial is a process in a sandbox of its own (``check_trial.py``), whose workers have a ``RestartProbe``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from paceline.cli.commands.corrected_options import RestartRequestError, run_with_corrected_options
from paceline.cli.commands.default_workers import is_single_process, with_one_worker
from paceline.cli.commands.run import create_console, require_local_engine
from paceline.cli.parsing.options import Flags, RunOptions, resolve_output_flags
from paceline.cli.parsing.script import resolve_new_run
from paceline.cli.planning.check_trial import run_trial
from paceline.cli.terminal.formatting import count_with_plural_noun
from paceline.cli.terminal.output import print_json
from paceline.config import Job
from paceline.config.ddp_scripts import ADD_WRAP_FIX, PLAIN_SCRIPT_MESSAGE, UNEXPECTED_INIT_MESSAGE
from paceline.core.process.entrypoint import Script
from paceline.core.process.sandboxed_run import describe_sandbox
from paceline.errors import Interrupted, ScriptError, UsageError
from paceline.protocol.restart_check import Trial, TrialResult, Verdict, compare_trials
from paceline.system import linux_features
from paceline.system.linux_features import LinuxFeature

TRAINING_S = 4.0  # seconds that each trial trains, unless --steps is given
_MIN_STEPS = 3  # one step before the fault, one with the fault, and one to compare


def run_check(arguments: Sequence[str], flags: Flags) -> int:
    """Runs ``paceline check``. Returns 0 if all trials agree, else 1."""
    linux_features.require(LinuxFeature.CHECK)
    return run_with_corrected_options(partial(_run_trials, arguments), flags)


def _run_trials(arguments: Sequence[str], flags: Flags) -> int:
    show = resolve_output_flags(flags, os.environ)
    settings, program = resolve_new_run(arguments, flags)
    if not settings.is_set_by_user("workers") and is_single_process(program, settings.values.get("script_kind")):
        settings = with_one_worker(settings)
    job = settings.to_job(program.name)
    require_local_engine(job, "paceline check")
    if not job.pace.is_synchronous:
        why = "its results depend on timing, so no two runs are equal"
        raise UsageError(f"paceline check does not work with --pace {job.pace}", why=why, options={"pace": "sync"})
    if job.uses_torch_groups:
        raise UsageError("paceline check does not work with torch's process groups", why="it cannot compare shards")
    console = create_console(job, show)
    console.log(f"checking {program.name} with {count_with_plural_noun(job.workers, 'worker')}; {describe_sandbox()}")
    max_steps = job.steps
    job = replace(job, steps=None, copy_to=None, track=None, check_first_step="off", process_groups="paceline")
    steps, is_whole = _count_steps(job, program, settings, max_steps)
    fault_step = 2 * steps // 3
    # Use a single worker for the kill trial: other workers would keep training while the killed one is replaced, which
    # changes the weights. A torchrun script needs no such change, since its other workers wait.
    kill_job = job if job.is_ddp_script else replace(job, workers=1, min_workers=None, max_workers=None)
    # A single worker needs more steps to finish the script. ``exit_step`` stops a restarted script that never ends.
    trial = partial(Trial, compared_step=steps, exit_step=2 * job.workers * steps + 2 if is_whole else steps)
    extent = "the script then runs to its end" if is_whole else "later steps are not tried, unless you raise --steps"
    console.log(f"{'steps':19}worker 0 is compared in step {steps:,}, after one fault in step {fault_step:,}; {extent}")
    baselines: dict[int, list[TrialResult]] = {}
    verdicts = {}
    for label, case_job, fault in (("Ctrl-C and resume", job, "interrupt"), ("killed worker", kill_job, "kill")):
        with_fault = partial(trial, fault=fault, fault_step=fault_step)
        compare = partial(
            _compare_with_baselines,
            baselines=baselines.setdefault(case_job.workers, []),
            run_baseline=partial(run_trial, case_job, program, trial),
            has_exact_buffers=fault == "interrupt" or job.is_ddp_script,
        )
        verdict = compare(result := run_trial(case_job, program, with_fault))
        # The run has warned that some variables or files are not restored exactly. That may explain all the
        # differences, so repeat the trial with a kill after which nothing has to be replayed.
        if fault == "kill" and result.named and not (verdict.agrees or result.exit_code or job.is_ddp_script):
            cause = f"other results, and the run has named {', '.join(result.named)}"
            verdict = compare(run_trial(case_job, program, partial(with_fault, has_no_replay=True)))
            if verdict.agrees:
                verdict = Verdict(True, f"{cause}; if no batch must be replayed, {verdict.text}", verdict.not_compared)
        has_own_optimizers = case_job.workers > 1 and job.pace.averages_parameters
        if fault == "kill" and has_own_optimizers and not (verdict.agrees or result.exit_code):
            cause = "with local steps, a replacement takes another rank's optimizer state, so check with --pace sync"
            verdict = Verdict(False, f"{verdict.text}; {cause}", verdict.not_compared)
        console.log(f"{label:19}{verdict.text}{' (with 1 worker)' * (case_job.workers < job.workers)}")
        if verdict.not_compared:
            console.log(f"{'  not compared':19}{'; '.join(verdict.not_compared)}")
        verdicts[fault] = verdict
    if show.json:
        print_json({"steps": steps, "fault_step": fault_step, "runs_to_end": is_whole, **msgspec.to_builtins(verdicts)})
    return 0 if all(verdict.agrees for verdict in verdicts.values()) else 1


def _count_steps(job: Job, program: Script, settings: RunOptions, max_steps: int | None) -> tuple[int, bool]:
    """Returns (the number of steps that the trials compare, True if the script ends after these steps)."""
    limit = {"fault_step": max_steps} if max_steps else {"fault_after_s": TRAINING_S}
    result = run_trial(job, program, partial(Trial, fault="interrupt", **limit), resumes=False)
    if result.error == UNEXPECTED_INIT_MESSAGE and not settings.is_set_by_user("script_kind"):
        raise RestartRequestError(result.error, {"script_kind": "wrap"})
    if result.error == PLAIN_SCRIPT_MESSAGE:
        if settings.is_set_by_user("workers"):
            raise UsageError(result.error, fix=ADD_WRAP_FIX)
        raise RestartRequestError(result.error, {"workers": "1"})
    if result.exit_code != Interrupted.exit_code:
        _require_success(result)
    is_whole = result.exit_code == 0
    if (is_whole or max_steps) and result.steps < _MIN_STEPS:
        fix = "train longer; only the steps of a torch.optim.Optimizer count, in a script with run.wrap a wrapped one"
        raise UsageError(f"paceline check needs {_MIN_STEPS} steps, and the script has taken {result.steps}", fix=fix)
    # In a loop over counted steps, workers with fewer batches in each epoch go on after worker 0 has ended.
    steps = min(result.steps, result.steps_of_worker_0) if is_whole else result.steps
    return max(steps, _MIN_STEPS), is_whole


def _compare_with_baselines(
    result: TrialResult,
    *,
    baselines: list[TrialResult],
    run_baseline: Callable[[], TrialResult],
    has_exact_buffers: bool,
) -> Verdict:
    """Compares a trial with undisturbed runs, which it runs as needed and appends to ``baselines``. A second baseline
    shows which values differ between any two runs, such as times."""
    while True:
        if baselines:
            verdict = compare_trials(result, baselines, has_exact_buffers=has_exact_buffers)
            if verdict.agrees or result.exit_code or len(baselines) > 1:
                return verdict
        baselines.append(_require_success(run_baseline()))


def _require_success(result: TrialResult) -> TrialResult:
    if result.exit_code:
        what = f"the script fails without any fault: {result.error or f'exit code {result.exit_code}'}"
        raise ScriptError(what, fix="paceline run with the same arguments shows the whole error")
    return result
