"""Runs a worker or server in a process that torchrun or Ray has started.

The process connects to its proxy on the coordinator's host, and reports signals, errors and its end. An *idle rank* is
neither worker nor server: it only waits for the end of the run.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
import threading
import time
from types import FrameType, TracebackType
from typing import NamedTuple, NoReturn, Protocol

import msgspec

from paceline.core.data.repeatable_streams import seed_hugging_face_streams
from paceline.core.launcher.interrupts import InterruptCounter
from paceline.core.memory.channel import ChannelClosedError
from paceline.core.memory.run_state import RunAbortedError
from paceline.core.patches import patch_list
from paceline.core.process.loader_processes import shield_loaders_from_sigterm
from paceline.core.process.user_traceback import format_exception_line
from paceline.core.process.worker_signals import reserve_signals
from paceline.core.worker.worker import save_after_error
from paceline.errors import DifferentInputsError, HostError, PacelineError
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.idle_reports import start_idle_reporter
from paceline.hosts.links.worker_link import STOPPED_EXIT_CODE, ProxyChannel, RankInUseError
from paceline.hosts.remote.adopted_worker import AdoptedWorker, request_adoption
from paceline.hosts.remote.remote_runtime import RemoteRuntime
from paceline.hosts.remote.remote_worker import RemoteWorker
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.tensor_inbox import TENSOR_LINK_LIMITS, tensor_link_settings
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.link_session import PeerIdentity
from paceline.starters.script_failure import describe_script_failure, has_script_trained
from paceline.system import allocator
from paceline.system.group_kill import keep_children_after_exit
from paceline.system.signals import handle_signals

_CONNECT_TIMEOUT_S = 30.0
_RETRY_INTERVAL_S = 0.1
LOCAL_DEATH_DETECTION_S = 1.0  # seconds until the coordinator notices that a process on its own host has died
# Seconds until the coordinator notices a dead process on another host.
REMOTE_DEATH_DETECTION_S = TENSOR_LINK_LIMITS.reconnect_timeout_s + 1.5


class CoordinatorHandle(Protocol):
    """The coordinator's process, as seen by a rank that torchrun has started."""

    def forward_interrupt(self) -> None:
        """Forwards a Ctrl-C to the coordinator, if it runs on this host."""

    def wait_for_exit_code(self) -> int:
        """Waits until the run has ended, and returns its exit code. Returns 0 at once on other hosts."""


class WorkerHost(NamedTuple):
    """A worker's machine, for errors."""

    name: str  # empty if errors need not name it
    is_remote: bool  # False for the coordinator's machine


def connect_worker_to_proxy(
    rank: int,
    incarnation: int,
    job: str,
    address: tuple[str, int],
    key: JobKey | None,
    topology: Topology | None = None,
) -> RemoteWorker | AdoptedWorker:
    """Makes this process worker ``rank`` of ``job``, and connects it to its proxy at ``address``. ``key``: None for no
    encryption. Waits until the coordinator has noticed the end of the worker's earlier process. Raises HostError."""
    deadline_s = time.monotonic() + _CONNECT_TIMEOUT_S
    while True:
        channel = ProxyChannel(rank)
        local_peer = PeerIdentity(rank, "worker", incarnation)
        settings = tensor_link_settings(
            local_peer, job, remote_messages.AnyRemoteMessage, channel.on_event, channel.inbox.get_buffer, key
        )
        channel.link = connect(settings, address, _CONNECT_TIMEOUT_S)
        try:
            if (adopted := request_adoption(channel, rank, topology or Topology())) is not None:
                return adopted
            worker = RemoteWorker(RemoteRuntime(channel, rank, topology or Topology()))
        except RankInUseError as reason:
            if time.monotonic() > deadline_s:
                raise HostError(f"the coordinator did not accept worker {rank}: {reason}") from None
            time.sleep(_RETRY_INTERVAL_S)
        else:
            start_idle_reporter(channel.link, channel)
            return worker


def run_idle_rank(coordinator: CoordinatorHandle, *, forward_signals: bool, may_be_restarted: bool) -> NoReturn:
    """Runs a rank that is neither worker nor server: waits for the end of the run, and exits with the run's exit code.
    ``forward_signals``: this rank forwards signals to the coordinator. Set it for one rank only, since all ranks get
    the same signals."""

    def on_sigterm(signum: int, frame: FrameType | None) -> None:
        signal.signal(signum, signal.SIG_IGN)  # ignores a second SIGTERM: SLURM and torchrun may both send one
        threading.Timer(LOCAL_DEATH_DETECTION_S, on_sigint, (signum, frame)).start()

    def on_sigint(signum: int, frame: FrameType | None) -> None:
        if forward_signals:
            coordinator.forward_interrupt()

    with (
        handle_signals([signal.SIGINT], on_sigint),
        handle_signals([] if may_be_restarted else [signal.SIGTERM], on_sigterm),
    ):
        sys.exit(coordinator.wait_for_exit_code())


class WorkerExitHandler:
    """Handles signals, exceptions and the exit code of this process, from ``paceline.init`` to its end."""

    def __init__(
        self,
        worker: RemoteWorker | AdoptedWorker,
        coordinator: CoordinatorHandle | None,
        host: WorkerHost,
        *,
        is_first_start: bool = False,
        sigterm_delay_s: float | None = None,
        may_be_restarted: bool = False,
    ) -> None:
        """``sigterm_delay_s``: seconds from a SIGTERM until the coordinator is asked to stop the run; None: SIGTERM
        ends only this process. ``may_be_restarted``: a SIGTERM may mean that the launcher restarts the process.
        ``is_first_start``: an error before the first step ends the run, so the coordinator prints its traceback."""
        self._name = f"worker {worker.rank} on {host.name}" if host.name else f"worker {worker.rank}"
        self._remote_host = host.name if host.is_remote else ""
        self._is_first_start = is_first_start
        self._worker = worker
        self._coordinator = coordinator
        self._may_be_restarted = may_be_restarted
        self._sigterm_delay_s = sigterm_delay_s
        self._interrupt_counter = InterruptCounter()
        self._sigterm_timer: threading.Timer | None = None
        self._worker_pid = os.getpid()
        self._exit_code = 0

    def install(self) -> None:
        allocator.retain_freed_memory(os.environ)
        shield_loaders_from_sigterm()
        seed_hugging_face_streams(self._worker.job)
        self._original_excepthook = sys.excepthook
        patch_list.REPORTED_EXCEPTION.replace("excepthook", self._report_uncaught_exception)
        atexit.register(self._finish_worker_at_exit)
        reserve_signals({signal.SIGINT: self._stop_run_on_sigint})
        if self._sigterm_delay_s is not None:
            reserve_signals({signal.SIGTERM: self._schedule_stop_on_sigterm})

    def _stop_run_on_sigint(self, signum: int, frame: FrameType | None) -> None:
        """First Ctrl-C: all workers stop after the same step. Second: this process exits at once."""
        if not self._interrupt_counter.record_stop_signal(signum):
            return
        if self._coordinator is not None:
            self._coordinator.forward_interrupt()
        if self._interrupt_counter.num_stop_requests > 1:
            self._worker.abandon()  # ends the worker without waiting for the coordinator's answer
            raise KeyboardInterrupt

    def _schedule_stop_on_sigterm(self, signum: int, frame: FrameType | None) -> None:
        """Handles SIGTERM: asks all workers to stop after the same step. SLURM and Kubernetes send SIGTERM about 30 s
        before they stop a host. Launchers also send SIGTERM to all processes after one has died. So the stop request is
        delayed, to let the coordinator notice such a death first."""
        if self._sigterm_timer is None and self._sigterm_delay_s is not None and not self._worker.finished:
            keywords = {"may_restart": self._may_be_restarted}
            self._sigterm_timer = threading.Timer(self._sigterm_delay_s, self._worker.on_sigterm, kwargs=keywords)
            self._sigterm_timer.daemon = True
            self._sigterm_timer.start()

    def _wait_for_stop_request(self) -> None:
        """Lets the coordinator learn of a SIGTERM before it learns of the script's end."""
        if self._sigterm_timer is not None and not self._worker.finished:
            self._sigterm_timer.join()

    def _report_uncaught_exception(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if os.getpid() != self._worker_pid:
            self._original_excepthook(kind, error, trace)  # in a child process that the script has forked
        elif isinstance(error, RunAbortedError | ChannelClosedError) and isinstance(self._worker, AdoptedWorker):
            save_after_error(error)
            self._worker.report_run_stopped(str(error))
            self._exit_code = STOPPED_EXIT_CODE
        elif not isinstance(error, KeyboardInterrupt):
            is_failed_start = self._is_first_start and not has_script_trained() and not self._worker.finished
            is_scripts_error = not isinstance(error, PacelineError)
            if is_failed_start and is_scripts_error and self._original_excepthook is sys.__excepthook__:
                sys.stderr.write(f"paceline: {self._name} raised {format_exception_line(error)}; see rank 0's output\n")
            elif isinstance(error, DifferentInputsError):
                sys.stderr.write(f"{error.what}: {error.why}\n")
            else:
                self._original_excepthook(kind, error, trace)
            self.report_error_to_coordinator(error)

    def report_error_to_coordinator(self, error: BaseException, last_output: str = "") -> None:
        """``last_output``: what the script has printed before it exited, to be shown in place of a traceback."""
        if isinstance(error, PacelineError):
            failure = messages.ProcessFailed.from_error(error)
        else:
            failure = describe_script_failure(error, self._name, self._remote_host)
            failure = msgspec.structs.replace(failure, traceback=failure.traceback or last_output)
        with contextlib.suppress(SystemExit, PacelineError, KeyboardInterrupt):
            self._wait_for_stop_request()
            if not self._worker.finished:
                save_after_error(error)
            self._worker.report_exception(failure)

    def _finish_worker_at_exit(self) -> None:
        if os.getpid() != self._worker_pid:
            return  # this is a child process that the script has forked
        code = self.finish_worker()
        if self._coordinator is not None:
            code = self._coordinator.wait_for_exit_code() or code
        if code:
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(code)

    def finish_worker(self) -> int:
        has_failed = self._worker.finished
        try:
            self._wait_for_stop_request()
            self._worker.finish()
        except SystemExit:
            return STOPPED_EXIT_CODE
        except KeyboardInterrupt:
            return 1
        except PacelineError as error:  # for example, the disk for the trained weights is full
            self.report_error_to_coordinator(error)
            return 1
        if not has_failed:
            keep_children_after_exit()
        return self._exit_code
