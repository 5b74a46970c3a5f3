"""Prepares an invited machine for the ranks of a script for torchrun, while these still train on other machines.

This process ends once the agent's forkserver has finished its imports and the script's named files are here. It does
not run the script.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec

from paceline.core.process.entrypoint import Script
from paceline.hosts.files.sharing_setup import connect_worker_files
from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.agent.early_imports import list_early_imports, run_early_imports
from paceline.starters.remote_entrypoint import resolve_job_key
from paceline.starters.transfer_progress import start_reporting_transfers
from paceline.system.prctl import die_with_parent


def main(parent_pid: int) -> None:
    """Reads the task from standard input. If this fails, a rank meets the same error at its start, and reports it."""
    die_with_parent(parent_pid)
    task = msgspec.json.decode(sys.stdin.buffer.read(), type=RemoteProcessTask)
    if task.transfer_file:
        start_reporting_transfers(Path(task.transfer_file))
    endpoint = task.endpoint
    address = endpoint.host, endpoint.file_port
    if files := connect_worker_files(address, endpoint.job_name, resolve_job_key(task), None, task.host_name):
        files.call_locked(files.resolver.prefetch, None)
    # Where the forkserver has left these out, this at least reads them from the disk and compiles them.
    run_early_imports(list_early_imports(Script(Path(task.script), task.args)))
