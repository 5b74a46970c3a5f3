"""Keeps copies of the run on a node other than the coordinator's, and sends them back when the job is started again.

A thread in the node's first rank answers the coordinator (``torchrun_replication.py``). The node decides where copies
go: into the folder in which it would look for runs as rank 0.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgspec

from paceline import config_file
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.run_lock import is_locked, still_running
from paceline.starters.copies import run_transfer
from paceline.starters.copies.received_run import Place, RunContents
from paceline.starters.copies.run_transfer import FetchRun, Has, NodeLost, ProbeDirectory, RunLink, Sees, WhichRuns
from paceline.starters.copies.saved_runs import SavedRun, newest_run

_SPARE = 0.5  # the fraction of the free disk space that a copy must leave free, as for automatic checkpoints
_LAST_COPY_S = 60.0  # how long a process whose script has ended waits for the last copy to begin
_LOOK_S = 0.5


class CopiesAddress(msgspec.Struct, frozen=True):
    """Where the coordinator listens for checkpoint copies.

    ``ranks``: the lowest rank of each other node; they connect.
    """

    job: str
    host: str
    port: int
    ranks: list[int] = []


class Node:
    """Answers the coordinator at ``address`` in a new thread, until the coordinator closes the link or is lost."""

    def __init__(self, rank: int, address: CopiesAddress, key: JobKey | None, place: Place) -> None:
        self._address, self._place, self._pid = address, place, os.getpid()
        self._connected = SimpleQueue[RunLink]()
        self._settings = run_transfer.link_settings(rank, address.job, key, self._connected.put)
        self._named: SavedRun | None = None  # the saved run that this node has reported to the coordinator
        self._link: RunLink | None = None
        self._is_busy = self._is_leaving = False
        self._thread = threading.Thread(target=self._serve, name="paceline-copies", daemon=True)
        self._thread.start()

    def await_last_copy(self) -> None:
        """Waits until the coordinator has closed the link, or has sent nothing for _LAST_COPY_S. The last checkpoint is
        written after the workers have ended, and the scheduler may end a node as soon as its processes have exited."""
        if os.getpid() != self._pid:
            return  # a child process that the script has forked
        self._is_leaving, until_s = True, time.monotonic() + _LAST_COPY_S
        with suppress(KeyboardInterrupt):
            while self._link is not None and time.monotonic() < until_s:
                self._thread.join(_LOOK_S)
                if self._is_busy:
                    until_s = time.monotonic() + _LAST_COPY_S

    def _serve(self) -> None:
        while not self._is_leaving:
            try:
                connect(self._settings, (self._address.host, self._address.port))
            except (HostError, RuntimeError):  # RuntimeError: Python exits, and starts no more threads
                return  # gives up silently: if the coordinator is alive, it warns that this node is missing
            link = self._link = self._connected.get()
            try:
                while True:
                    self._answer(link)
            except NodeLost:
                if link.link.peer_left:
                    return
            finally:
                self._link = None
                link.link.end("this node keeps no more copies")
            time.sleep(_LOOK_S)

    def _answer(self, link: RunLink) -> None:
        try:
            message = link.next(WhichRuns | FetchRun | ProbeDirectory | RunContents, None).message
            self._is_busy = True
            match message:
                case WhichRuns(args=args):
                    self._named = newest_run(self._place.directory, self._place.script, args)
                    link.send(Has(self._named))
                case FetchRun(checkpoint=checkpoint):
                    self._send(link, checkpoint)
                case ProbeDirectory(name=name, marker=marker):
                    link.send(Sees(os.path.lexists(self._place.directory / name / marker)))
                case RunContents():
                    run_transfer.receive_run(link, message, self._place, spare=_SPARE)
        except NodeLost:
            raise
        except PacelineError:
            pass  # the coordinator knows the error, and tells the user
        finally:
            self._is_busy = False

    def _send(self, link: RunLink, checkpoint: str) -> None:
        if self._named is None:
            link.refuse(ConfigError("this node has no run of the script"))
        elif is_locked(directory := self._place.directory / self._named.name):
            link.refuse(still_running(directory))
        else:
            run_transfer.send_run(link, directory, checkpoint)


def take_part(rank: int, address: CopiesAddress, key: JobKey | None, options: Mapping[str, Any]) -> None:
    """On a node's first rank, starts sending and receiving checkpoints. ``options``: those of ``paceline.init``."""
    if rank in address.ranks:
        place = Place(run_directory(options, os.environ).absolute(), Path(sys.argv[0]).resolve())
        atexit.register(Node(rank, address, key, place).await_last_copy)  # runs after the worker has left the run


def run_directory(options: Mapping[str, Any], environment: Mapping[str, str]) -> Path:
    """Returns the folder in which this node would have its runs if it had rank 0."""
    chosen = options.get("run_dir") or environment.get("PACELINE_RUN_DIR")
    if not chosen and (config := environment.get("PACELINE_CONFIG")):
        with suppress(PacelineError):  # ignores an unreadable config file, which only rank 0 needs
            chosen = config_file.load(Path(config)).get("run_dir")
    return Path(str(chosen or "runs"))
