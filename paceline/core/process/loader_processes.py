"""Keeps DataLoader worker processes alive when SLURM, systemd or torchrun sends SIGTERM to all processes of a job.

The training workers then finish their step, for which they may need another batch.
"""

from __future__ import annotations

import os
import signal
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import wait
from typing import Any

import psutil
from torch.utils.data._utils import signal_handling
from torch.utils.data.dataloader import DataLoader, _MultiProcessingDataLoaderIter

from paceline.system.system_calls import pidfd_open

_POLL_S = 0.2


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
    end_with(worker)  # torch's watchdog misses a death during this function
    if given is not None:
        given(number)


def end_with(pid: int) -> None:
    """Exits this process when process ``pid`` ends. PR_SET_PDEATHSIG is unsuitable: it fires when the forking thread
    ends, and a script may train each epoch in a new thread.
    """
    await_end: Callable[[], object]
    try:
        await_end = partial(wait, [pidfd_open(pid)])
    except ProcessLookupError:
        os._exit(1)
    except OSError:  # Linux before 5.3, or a sandbox that refuses the call
        await_end = partial(_poll_until_end, pid)

    def watch() -> None:
        await_end()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _poll_until_end(pid: int) -> None:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(_POLL_S)


def _end(iterator: weakref.ref[Any], process: Any) -> None:
    """Kills a DataLoader process, which ignores the SIGTERM of ``terminate()``. Keeps torch from reporting a crash."""
    owner = iterator()
    if owner is not None and owner._worker_pids_set:
        signal_handling._remove_worker_pids(id(owner))  # type: ignore[attr-defined]
        owner._worker_pids_set = False
    process.kill()
