"""Keeps DataLoader worker processes alive when SLURM, systemd or torchrun sends SIGTERM to all processes of a job.

The training workers then finish their step, for which they may need another batch.
"""

from __future__ import annotations

import os
import signal
import threading
import weakref
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import wait
from typing import Any

from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import DataLoader, _MultiProcessingDataLoaderIter

from paceline.memory.system_calls import pidfd_open


def keep_loaders() -> None:
    """Patches ``DataLoader``, so that the loader processes that this process starts from now on ignore SIGTERM."""
    create = _MultiProcessingDataLoaderIter.__init__

    def create_lasting(iterator: Any, loader: DataLoader[Any]) -> None:
        given = loader.worker_init_fn
        loader.worker_init_fn = partial(_begin, given, os.getpid())
        try:
            create(iterator, loader)
        finally:
            loader.worker_init_fn = given
        for process in iterator._workers:
            process._popen.terminate = partial(_end, weakref.ref(iterator), process._popen)

    _MultiProcessingDataLoaderIter.__init__ = create_lasting  # type: ignore[assignment, method-assign]


def _begin(given: Callable[[int], None] | None, worker: int, number: int) -> None:
    """Makes a DataLoader process ignore SIGTERM, then calls the script's ``worker_init_fn`` (``given``). Uses an empty
    handler instead of SIG_IGN, which programs started by the data set would inherit.
    """
    signal.signal(signal.SIGTERM, lambda *_: None)
    try:  # exit when the training process does; torch's watchdog misses a death during this function
        end_with(pidfd_open(worker))
    except ProcessLookupError:
        os._exit(1)
    if given is not None:
        given(number)


def end_with(process: int) -> None:
    """Exits this process when the process with the pidfd ``process`` ends. PR_SET_PDEATHSIG is unsuitable: it fires
    when the forking thread ends, and a script may train each epoch in a new thread.
    """

    def watch() -> None:
        wait([process])
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _end(iterator: weakref.ref[Any], process: Any) -> None:
    """Kills a DataLoader process, which ignores the SIGTERM of ``terminate()``. Keeps torch from reporting a crash."""
    owner = iterator()
    if owner is not None and owner._worker_pids_set:
        signal_handling._remove_worker_pids(id(owner))  # type: ignore[attr-defined]
        owner._worker_pids_set = False
    process.kill()
