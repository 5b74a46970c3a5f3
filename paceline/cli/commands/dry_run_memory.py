"""Estimates the memory of a run whose model is split over several processes, for ``--dry-run --layout pipeline:S``."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import msgspec
from rich.console import Console as Screen

from paceline.cli.terminal.formatting import count_with_plural_noun, format_bytes, format_percent
from paceline.cli.terminal.output import print_table
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import ProcessConfig, encode_job
from paceline.core.process.sandboxed_run import sandboxed
from paceline.extensions.layouts.layout_memory import MemoryDryRunResult, host_total_bytes
from paceline.system.host_limits import available_memory_bytes
from paceline.system.spawn import python_call_command

TIMEOUT_S = 120.0
_MEMORY_COMPONENTS = ("parameters", "gradients", "optimizer", "activations", "program")


def estimate_memory(job: Job, program: Script, timeout_s: float = TIMEOUT_S) -> MemoryDryRunResult:
    """Estimates the memory: runs the script up to its first backward pass, with torch's fake tensors as parameters."""
    with sandboxed() as directory:
        config = ProcessConfig(encode_job(job), str(directory), 1, str(program.path), program.args)
        try:
            process = subprocess.run(
                python_call_command("paceline.run.memory_dry_run", "main", os.getpid()),
                input=msgspec.json.encode(config),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return MemoryDryRunResult(
                incomplete_reason=f"the script did not reach its first backward pass within {timeout_s:g} s"
            )
        result_path = directory / "plan.json"
        if not result_path.exists():
            return MemoryDryRunResult(
                incomplete_reason=f"the script's process ended with exit code {process.returncode}"
            )
        return msgspec.json.decode(result_path.read_bytes(), type=MemoryDryRunResult)


def print_memory_estimate(estimate: MemoryDryRunResult, job: Job, screen: Screen) -> None:
    """Prints a table with the memory of each pipeline stage and of the parameters that all workers share."""
    if needs := estimate.estimates:
        rows = []
        for need in needs:
            sizes = [*(getattr(need, f"{component}_bytes") for component in _MEMORY_COMPONENTS), need.total_bytes]
            process = "shared by all workers" if need.process == "shared" else need.process
            work = format_percent(need.work) if need.layers else ""
            rows.append(
                (process, need.layers, work, *(format_bytes(size_bytes) if size_bytes else "" for size_bytes in sizes))
            )
        print_table(
            screen,
            ("process", "layers", "work", *_MEMORY_COMPONENTS, "sum"),
            rows,
            num_numeric=len(_MEMORY_COMPONENTS) + 2,
        )
        if job.has_remote_stages:
            total = (
                f"each process on a machine of its own: at most {format_bytes(max(need.total_bytes for need in needs))}"
            )
        else:
            total = (
                f"{count_with_plural_noun(job.workers, 'worker')} together: "
                f"{format_bytes(host_total_bytes(needs, job.workers))}"
            )
        screen.print(f"{total}; this machine has {format_bytes(available_memory_bytes())} free", soft_wrap=True)
    if estimate.incomplete_reason:
        screen.print(f"{'incomplete' if needs else 'unknown'}: {estimate.incomplete_reason}", soft_wrap=True)
    sys.stderr.write(estimate.traceback)


def estimate_to_json(estimate: MemoryDryRunResult, workers: int) -> dict[str, Any]:
    return {
        "processes": [msgspec.to_builtins(need) | {"total_bytes": need.total_bytes} for need in estimate.estimates],
        "total_bytes": host_total_bytes(estimate.estimates, workers) if estimate.estimates else None,
        "free_bytes": available_memory_bytes(),
        "note": estimate.incomplete_reason,
    }
