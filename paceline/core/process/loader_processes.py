"""Keeps DataLoader worker processes alive when SLURM, systemd or torchrun sends SIGTERM to all processes of a job.

The training workers then finish their step, for which they may need another batch.
"""

from __future__ import annotations

import multiprocessing
import os
import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import DataLoader, _MultiProcessingDataLoaderIter

from paceline.core.patches import patch_list
from paceline.core.process import file_sharing
from paceline.core.process.worker_signals import blocked_job_signals, shield_from_job_signals
from paceline.system.processes import exit_with_process


def shield_loaders_from_sigterm() -> None:
    """Patches ``DataLoader``, so that its subprocesses ignore SIGTERM if this process starts them from now on."""
    original_init = _MultiProcessingDataLoaderIter.__init__

    def shielded_init(iterator: Any, loader: DataLoader[Any]) -> None:
        user_init_fn = loader.worker_init_fn
        # Other start methods may start multiprocessing's own forkserver, which would keep the signals blocked.
        is_fork = (loader.multiprocessing_context or multiprocessing).get_start_method() == "fork"
        share_files = None if is_fork else file_sharing.prepare_spawned_loader()
        loader.worker_init_fn = partial(_init_loader_process, user_init_fn, share_files, os.getpid())
        try:
            with blocked_job_signals() if is_fork else nullcontext():
                original_init(iterator, loader)
        finally:
            loader.worker_init_fn = user_init_fn
        for process in iterator._workers:
            process._popen.terminate = partial(_kill_loader_process, weakref.ref(iterator), process._popen)

    patch_list.SHIELDED_LOADERS.replace("__init__", shielded_init)


def _init_loader_process(
    user_init_fn: Callable[[int], None] | None, share_files: Callable[[], None] | None, parent_pid: int, worker_id: int
) -> None:
    shield_from_job_signals()
    exit_with_process(parent_pid)  # torch's watchdog does not notice if the parent dies during this function
    if share_files is not None:
        share_files()
    if user_init_fn is not None:
        user_init_fn(worker_id)


def _kill_loader_process(iterator_ref: weakref.ref[Any], process: Any) -> None:
    """Kills a DataLoader process, which ignores ``terminate()`` (SIGTERM). Keeps torch from reporting a crash."""
    iterator = iterator_ref()
    if iterator is not None and iterator._worker_pids_set:
        signal_handling._remove_worker_pids(id(iterator))  # type: ignore[attr-defined]
        iterator._worker_pids_set = False
    process.kill()
