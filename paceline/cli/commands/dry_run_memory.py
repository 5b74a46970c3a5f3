"""Estimates the memory of a run whose model is split over several processes, for ``--dry-run --layout pipeline:S``."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import msgspec
from rich.console import Console as Screen

from paceline.cli.terminal.formatting import percent, plural, size
from paceline.cli.terminal.output import print_table
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import ProcessConfig, encode_job
from paceline.core.process.sandboxed_run import trial
from paceline.extensions.layouts.layout_memory import Planned, total_bytes
from paceline.system.machine_limits import available_bytes
from paceline.system.spawn import python_command

LIMIT_S = 120.0
_PARTS = ("parameters", "gradients", "optimizer", "activations", "program")


def plan(job: Job, program: Script, limit_s: float = LIMIT_S) -> Planned:
    """Estimates the memory: runs the script up to its first backward pass, with torch's fake tensors as parameters."""
    with trial() as directory:
        setup = ProcessConfig(encode_job(job), str(directory), 1, str(program.path), program.args)
        try:
            done = subprocess.run(
                python_command("paceline.run.memory_dry_run", "main", os.getpid()),
                input=msgspec.json.encode(setup),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=limit_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Planned(note=f"the script did not reach its first backward pass within {limit_s:g} s")
        answer = directory / "plan.json"
        if not answer.exists():
            return Planned(note=f"the script's process ended with exit code {done.returncode}")
        return msgspec.json.decode(answer.read_bytes(), type=Planned)


def print_needs(planned: Planned, job: Job, screen: Screen) -> None:
    """Prints a table with the memory of each pipeline stage and of the parameters that all workers share."""
    if needs := planned.needs:
        rows = []
        for need in needs:
            sizes = [*(getattr(need, f"{part}_bytes") for part in _PARTS), need.total_bytes]
            process = "shared by all workers" if need.process == "shared" else need.process
            work = percent(need.work) if need.layers else ""
            rows.append((process, need.layers, work, *(size(each) if each else "" for each in sizes)))
        print_table(screen, ("process", "layers", "work", *_PARTS, "sum"), rows, numbers=len(_PARTS) + 2)
        if job.has_remote_stages:
            total = f"each process on a machine of its own: at most {size(max(need.total_bytes for need in needs))}"
        else:
            total = f"{plural(job.workers, 'worker')} together: {size(total_bytes(needs, job.workers))}"
        screen.print(f"{total}; this machine has {size(available_bytes())} free", soft_wrap=True)
    if planned.note:
        screen.print(f"{'incomplete' if needs else 'unknown'}: {planned.note}", soft_wrap=True)
    sys.stderr.write(planned.traceback)


def as_json(planned: Planned, workers: int) -> dict[str, Any]:
    return {
        "processes": [msgspec.to_builtins(need) | {"total_bytes": need.total_bytes} for need in planned.needs],
        "total_bytes": total_bytes(planned.needs, workers) if planned.needs else None,
        "free_bytes": available_bytes(),
        "note": planned.note,
    }
