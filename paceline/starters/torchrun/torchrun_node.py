"""Keeps copies of the run on a node other than the coordinator's, and sends them back when the job is started again.

A thread in the node's first rank answers the coordinator (``torchrun_replication.py``). The node stores the copies in
the directory where it would look for runs if it hosted rank 0.
"""

from __future__ import annotations

import atexit
import operator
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

from paceline.config import config_file
from paceline.core.patches import patch_list
from paceline.errors import ConfigError, HostError, PacelineError
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.run_lock import is_locked, still_running_error
from paceline.starters.copies import run_transfer
from paceline.starters.copies.received_run import LocalRunPaths, RunCopyStarted
from paceline.starters.copies.run_transfer import (
    FetchRun,
    GetLatestRun,
    LatestRunResponse,
    NodeLostError,
    ProbeSharedDirectory,
    RunTransferLink,
    SharedDirectoryResponse,
)
from paceline.starters.copies.saved_runs import SavedRunDescription, latest_saved_run

_LAST_COPY_TIMEOUT_S = 60.0  # after the script has ended, how long the process waits for the last copy to begin
_POLL_INTERVAL_S = 0.5


class ReplicationAddress(msgspec.Struct, frozen=True):
    """Where the coordinator listens for checkpoint copies.

    ``first_rank_per_node``: the lowest rank of each other node. Only these ranks connect.
    """

    job_id: str
    host: str
    port: int
    first_rank_per_node: list[int] = []


class ReplicaNode:
    """Answers the coordinator at ``address`` in a new thread, until the coordinator closes the link or is lost."""

    def __init__(self, rank: int, address: ReplicationAddress, key: JobKey | None, location: LocalRunPaths) -> None:
        self._coordinator_address = address
        self._run_location = location
        self._creator_pid = os.getpid()
        self._new_link_queue = SimpleQueue[RunTransferLink]()
        self._link_settings = run_transfer.transfer_link_settings(rank, address.job_id, key, self._new_link_queue.put)
        # The saved run that this node has reported to the coordinator.
        self._latest_reported_saved_run: SavedRunDescription | None = None
        self._coordinator_link: RunTransferLink | None = None
        self._is_handling_request = False
        self._is_exiting = False
        self._thread = threading.Thread(target=self._serve_coordinator_requests, name="paceline-copies", daemon=True)
        self._thread.start()

    def wait_for_last_copy(self) -> None:
        """Waits until the coordinator has closed the link, or has sent nothing for _LAST_COPY_TIMEOUT_S. The last
        checkpoint is written after the workers have ended, and the scheduler may end a node as soon as its processes
        have exited."""
        if os.getpid() != self._creator_pid:
            return  # a child process that the script has forked
        self._is_exiting = True
        deadline_s = time.monotonic() + _LAST_COPY_TIMEOUT_S
        with suppress(KeyboardInterrupt):
            while self._coordinator_link is not None and time.monotonic() < deadline_s:
                self._thread.join(_POLL_INTERVAL_S)
                if self._is_handling_request:
                    deadline_s = time.monotonic() + _LAST_COPY_TIMEOUT_S

    def _serve_coordinator_requests(self) -> None:
        while not self._is_exiting:
            try:
                connect(self._link_settings, (self._coordinator_address.host, self._coordinator_address.port))
            except (HostError, RuntimeError):  # RuntimeError: Python is exiting and cannot start threads
                return  # gives up silently: if the coordinator is alive, it warns that this node is missing
            link = self._new_link_queue.get()
            self._coordinator_link = link
            try:
                while True:
                    self._handle_next_request(link)
            except NodeLostError:
                if link.link.closed_by_peer:
                    return
            finally:
                self._coordinator_link = None
                link.link.abort("this node keeps no more copies")
            time.sleep(_POLL_INTERVAL_S)

    def _handle_next_request(self, link: RunTransferLink) -> None:
        try:
            message = link.receive_expected_event(
                GetLatestRun | FetchRun | ProbeSharedDirectory | RunCopyStarted, None
            ).message
            self._is_handling_request = True
            match message:
                case GetLatestRun(job=job):
                    self._latest_reported_saved_run = latest_saved_run(
                        self._run_location.runs_directory, self._run_location.script_path, job
                    )
                    link.send(LatestRunResponse(self._latest_reported_saved_run))
                case FetchRun(checkpoint=checkpoint):
                    self._send_saved_run(link, checkpoint)
                case ProbeSharedDirectory(run_name=name, marker_file=marker):
                    link.send(
                        SharedDirectoryResponse(os.path.lexists(self._run_location.runs_directory / name / marker))
                    )
                case RunCopyStarted():
                    run_transfer.receive_run(link, message, self._run_location)
        except NodeLostError:
            raise
        except PacelineError:
            pass  # the coordinator knows the error, and tells the user
        finally:
            self._is_handling_request = False

    def _send_saved_run(self, link: RunTransferLink, checkpoint: str) -> None:
        if self._latest_reported_saved_run is None:
            link.send_error_to_peer(ConfigError("this node has no run of the script"))
        elif is_locked(directory := self._run_location.runs_directory / self._latest_reported_saved_run.name):
            link.send_error_to_peer(still_running_error(directory))
        else:
            run_transfer.send_run(link, directory, checkpoint)


def start_replica_node(rank: int, address: ReplicationAddress, key: JobKey | None, options: Mapping[str, Any]) -> None:
    """On a node's first rank, starts sending and receiving checkpoints. ``options``: those of ``paceline.init``."""
    if rank in address.first_rank_per_node:
        location = LocalRunPaths(local_runs_directory(options, os.environ).absolute(), Path(sys.argv[0]).resolve())
        # ``shutil.rmtree`` fails in the node's thread if ``os.lstat`` is replaced meanwhile. So replace it now: the
        # worker's file hooks then only change the wrapper.
        patch_list.REMOTE_LOOKUPS.wrap("lstat", operator.call)
        # Exit handlers run in reverse order, so this one runs after the worker has left the run.
        atexit.register(ReplicaNode(rank, address, key, location).wait_for_last_copy)


def local_runs_directory(options: Mapping[str, Any], environment: Mapping[str, str]) -> Path:
    """Returns the directory in which this node would store runs if it hosted rank 0."""
    run_dir = options.get("run_dir") or environment.get("PACELINE_RUN_DIR")
    if not run_dir and (config := environment.get("PACELINE_CONFIG")):
        with suppress(PacelineError):  # ignores an unreadable config file, which only rank 0 needs
            run_dir = config_file.load_config(Path(config)).get("run_dir")
    return Path(str(run_dir or "runs"))
