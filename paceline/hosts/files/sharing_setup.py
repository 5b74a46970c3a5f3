"""Starts the sharing of files in a worker or pipeline stage that SSH, Ray or torchrun has started."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from typing import Any

from paceline.core.patches import patch_list
from paceline.core.process import file_sharing
from paceline.core.process import process_context as contexts
from paceline.errors import HostError, format_warning
from paceline.hosts.files.file_hooks import FileHooks
from paceline.hosts.files.hub_fallback import HubFallback
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.hosts.files.worker_files import WorkerFiles
from paceline.network.job_key import JobKey


def connect_worker_files(
    address: tuple[str, int],
    job_name: str,
    key: JobKey | None,
    rank: int | None,
    host_name: str = "",
    notify_user: Callable[[str], None] = lambda text: None,
) -> WorkerFiles | None:
    """Returns None if the run has one machine (the port is 0), or a firewall is in the way. ``rank``: None for a stage.

    Call this before the worker's exit handler is installed: worker 0 may serve files after its script has ended.
    """

    def is_main() -> bool:
        worker: Any = contexts.current_worker
        return rank == 0 or (worker is not None and worker.runtime.is_main)

    try:
        return WorkerFiles(ScriptFileClient(address, job_name, key), host_name, is_main) if address[1] else None
    except HostError as error:
        what = f"worker {rank} gets no files from other machines, so it may load an old one after worker 0 has saved"
        notify_user(format_warning(what, why=error.what, fix=f"open port {address[1]} of {address[0]}"))
        return None


def share_files(files: WorkerFiles | None) -> None:
    """Copies the files that must be here before the script starts, and installs the hooks. Raises HostError."""
    if files is None:
        return

    def barrier(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with files.around_collective():
            return original(*args, **kwargs)

    files.call_locked(files.resolver.prefetch, None)
    file_sharing.current = files
    FileHooks(files).install()
    HubFallback(files).install()
    patch_list.REMOTE_FILES.wrap("barrier", barrier)
    atexit.register(files.publish)
