"""Asks the ``Starter`` to start each process that a proxy waits for, and handles processes that end too early.

A process that has connected is watched by its proxy. Pipeline stages have no proxy, so they are watched here.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter

from paceline.errors import HostError, PacelineError, ScriptError, WorkersLost
from paceline.hosts.links.proxy_endpoints import STATE_CONNECTED, STATE_WAITING
from paceline.protocol import messages
from paceline.protocol.hosts.process_kill import ProcessKill
from paceline.starters.launcher_client import LauncherClient
from paceline.starters.starter import ProcessEnded, ProcessId, Starter
from paceline.system.terminal_io import wait_for_input

_POLL_INTERVAL_S = 0.1
_RETRY_DELAY_S = 2.0
_MAX_FIRST_STARTS = 3  # limit on start attempts for a process that keeps getting killed before it first connects


class ProcessMonitor(threading.Thread):
    """Thread that watches the run's processes until ``close``. ``report_fd``: the pipe on which proxies report;
    ``close`` closes it."""

    def __init__(self, starter: Starter, launcher: LauncherClient, report_fd: int, num_stages: int) -> None:
        super().__init__(name="paceline-supervisor", daemon=True)
        self._starter = starter
        self._launcher = launcher
        self._num_stages = num_stages
        self._report_fd = report_fd
        self._partial_report = b""
        self._awaited = set[ProcessId]()
        self._ever_connected = set[ProcessId]()
        self._num_failed_starts = Counter[ProcessId]()
        self._retry_time_s_by_process = dict[ProcessId, float]()
        self._is_closed = threading.Event()

    def close(self) -> None:
        self._is_closed.set()
        self.join()
        os.close(self._report_fd)

    def run(self) -> None:
        try:
            while not self._is_closed.is_set():
                for label, state in self._read_reports():
                    self._on_report(ProcessId.from_proxy_label(label), state)
                for ended in self._starter.poll(self._launcher):
                    if (error := self._on_process_ended(ended)) is not None:
                        self._launcher.fail_run(error)
                self._start_due_retries()
                self._launcher.flush()
        except Exception as error:  # noqa: BLE001  the thread's outermost line; Ray has many kinds
            reason = str(error).strip().partition("\n")[0]
            self._launcher.fail_run(HostError("workers cannot be started", why=f"{type(error).__name__}: {reason}"))
            while not self._is_closed.wait(_POLL_INTERVAL_S):
                self._launcher.flush()

    def _read_reports(self) -> list[list[str]]:
        if not wait_for_input(self._report_fd, _POLL_INTERVAL_S):
            return []
        if not (data := os.read(self._report_fd, 1 << 16)):
            self._is_closed.wait(_POLL_INTERVAL_S)
        *lines, self._partial_report = (self._partial_report + data).split(b"\n")
        return [line.decode().split() for line in lines]

    def _on_report(self, process: ProcessId, state: str) -> None:
        self._awaited.discard(process)
        self._retry_time_s_by_process.pop(process, None)
        if state == STATE_CONNECTED:
            self._ever_connected.add(process)
            return
        if state == STATE_WAITING:
            self._awaited.add(process)
        for stage in range(self._num_stages if process.role == "worker" else 1):
            (self._starter.start if state == STATE_WAITING else self._starter.stop)(process._replace(stage=stage))

    def _on_process_ended(self, ended: ProcessEnded) -> PacelineError | None:
        process = ended.process
        why = f"exit code {ended.exit_code}; its last output: {ended.last_output}"
        if ended.kill is not None:
            why = f"it {ended.kill.description}; its last output: {ended.last_output}"
            self._report_kill(ended, ended.kill)
        if process.stage and ended.exit_code < 0:
            return WorkersLost(f"{process} was lost", why=why)
        if process.stage and ended.exit_code > 0:
            what = f"the script has failed in {ended.display_name}, with exit code {ended.exit_code}"
            return ScriptError(what, traceback=ended.last_output, remote_host=ended.host_name)
        if process not in self._awaited:
            return None
        self._num_failed_starts[process] += 1
        # A process that has connected before is restarted until its proxy gives up (--reconnect-timeout).
        if process in self._ever_connected or (
            ended.exit_code < 0 and self._num_failed_starts[process] < _MAX_FIRST_STARTS
        ):
            self._retry_time_s_by_process[process] = time.monotonic() + _RETRY_DELAY_S
            return None
        return self._starter.on_start_failure(ended)

    def _report_kill(self, ended: ProcessEnded, kill: ProcessKill) -> None:
        """Reports the fatal signal to the launcher. The worker's proxy sees only a closed connection."""
        process = ended.process
        if process.role == "server" or process in self._awaited:
            self._launcher.notify_user(f"{ended.display_name} {kill.description}")
        elif not process.stage:  # not queued: a later report could be taken for the death of the replacement
            failure = messages.ProcessFailed.from_error(kill.as_error(f"{ended.display_name} is lost: it"))
            self._launcher.try_request(messages.RemoteWorkerKilled(process.rank, failure))

    def _start_due_retries(self) -> None:
        for process, retry_time_s in list(self._retry_time_s_by_process.items()):
            if time.monotonic() >= retry_time_s:
                del self._retry_time_s_by_process[process]
                self._starter.start(process)
