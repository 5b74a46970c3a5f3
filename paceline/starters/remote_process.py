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
import traceback
from types import FrameType, TracebackType
from typing import NoReturn, Protocol

from paceline.core.launcher.interrupts import Interrupts
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import Aborted
from paceline.core.process import lazy_dynamo
from paceline.core.process.loader_processes import keep_loaders
from paceline.core.process.user_traceback import user_traceback
from paceline.errors import HostError, PacelineError
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.idle_reports import tell_idle_time
from paceline.hosts.links.worker_link import STOPPED, ProxyChannel, RankInUseError
from paceline.hosts.remote.adopted_worker import AdoptedWorker, settle
from paceline.hosts.remote.remote_runtime import RemoteRuntime
from paceline.hosts.remote.remote_worker import RemoteWorker
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.tensor_inbox import PATIENCE, tensor_link_settings
from paceline.protocol import messages
from paceline.protocol.hosts import remote_messages
from paceline.protocol.hosts.link_session import Peer
from paceline.system import allocator
from paceline.system.signals import handle_signals

_CONNECT_S = 30.0
_AGAIN_S = 0.1
SEEN_S = 1.0  # seconds until the coordinator notices that a process on its own host has died
SEEN_FROM_AFAR_S = PATIENCE.give_up_s + 1.5  # seconds until the coordinator notices a dead process on another host


class CoordinatorHandle(Protocol):
    """The coordinator's process, as seen by a rank that torchrun has started."""

    def interrupt(self) -> None:
        """Forwards a Ctrl-C to the coordinator, if it runs on this host."""

    def wait(self) -> int:
        """Waits until the run has ended, and returns its exit code. Returns 0 at once on other hosts."""


def meet(
    rank: int,
    incarnation: int,
    job: str,
    address: tuple[str, int],
    key: JobKey | None,
    around: Topology | None = None,
) -> RemoteWorker | AdoptedWorker:
    """Makes this process worker ``rank`` of ``job``, and connects it to its proxy at ``address``. ``key``: None for no
    encryption. Waits until the coordinator has noticed the end of the worker's earlier process. Raises HostError."""
    deadline_s = time.monotonic() + _CONNECT_S
    while True:
        line = ProxyChannel(rank)
        me = Peer(rank, "worker", incarnation)
        end = tensor_link_settings(me, job, remote_messages.Any_, line.sink, line.inbox.get_buffer, key)
        line.link = connect(end, address, _CONNECT_S)
        try:
            if (adopted := settle(line, rank, around or Topology())) is not None:
                return adopted
            worker = RemoteWorker(RemoteRuntime(line, rank, around or Topology()))
        except RankInUseError as reason:
            if time.monotonic() > deadline_s:
                raise HostError(f"the coordinator did not accept worker {rank}: {reason}") from None
            time.sleep(_AGAIN_S)
        else:
            tell_idle_time(line.link, line)
            return worker


def attend(coordinator: CoordinatorHandle, *, forwards: bool, may_come_again: bool) -> NoReturn:
    """Runs a rank that is neither worker nor server: waits for the end of the run, and exits with the run's exit code.
    ``forwards``: this rank forwards signals to the coordinator. Only one rank may, since all get the signals."""

    def terminated(number: int, frame: FrameType | None) -> None:
        signal.signal(number, signal.SIG_IGN)  # ignores a second SIGTERM: SLURM and torchrun may both send one
        threading.Timer(SEEN_S, interrupted, (number, frame)).start()

    def interrupted(number: int, frame: FrameType | None) -> None:
        if forwards:
            coordinator.interrupt()

    with (
        handle_signals([signal.SIGINT], interrupted),
        handle_signals([] if may_come_again else [signal.SIGTERM], terminated),
    ):
        sys.exit(coordinator.wait())


class ExitHandler:
    """Handles signals, exceptions and the exit code of this process, from ``paceline.init`` to its end."""

    def __init__(
        self,
        worker: RemoteWorker | AdoptedWorker,
        coordinator: CoordinatorHandle | None,
        *,
        terminated_s: float | None = None,
        may_come_again: bool = False,
    ) -> None:
        """``terminated_s``: seconds from a SIGTERM until the coordinator is asked to stop the run; None: SIGTERM ends
        only this process. ``may_come_again``: a SIGTERM may mean that the launcher restarts the process."""
        self._worker, self._coordinator, self._may_come_again = worker, coordinator, may_come_again
        self._terminated_s = terminated_s
        self._interrupts, self._is_terminated, self._pid = Interrupts(), False, os.getpid()
        self._code = 0

    def begin(self) -> None:
        allocator.keep(os.environ)
        lazy_dynamo.put_off()
        keep_loaders()
        self._hook, sys.excepthook = sys.excepthook, self._raised
        atexit.register(self._end)
        if threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._interrupted)
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and self._terminated_s is not None:
            signal.signal(signal.SIGTERM, self._terminate)

    def _interrupted(self, number: int, frame: FrameType | None) -> None:
        """First Ctrl-C: all workers stop after the same step. Second: this process exits at once. Also runs in child
        processes that the script has forked, such as a DataLoader's, since torchrun sends signals to all."""
        if not self._interrupts.count(number):
            return
        is_worker = os.getpid() == self._pid
        if is_worker and self._coordinator is not None:
            self._coordinator.interrupt()
        if self._interrupts.times > 1:
            if is_worker:
                self._worker.abandon()  # ends the worker without waiting for the coordinator's answer
            raise KeyboardInterrupt

    def _terminate(self, number: int, frame: FrameType | None) -> None:
        """Handles SIGTERM: asks all workers to stop after the same step. SLURM and Kubernetes send SIGTERM about 30 s
        before they stop a host. Launchers also send SIGTERM to all processes after one has died. So this request is
        delayed, to let the coordinator notice the death first."""
        if not self._is_terminated and self._terminated_s is not None:
            self._is_terminated = True
            comes_again = {"comes_again": self._may_come_again}
            told = threading.Timer(self._terminated_s, self._worker.terminated, kwargs=comes_again)
            told.daemon = True
            told.start()

    def _raised(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if os.getpid() != self._pid:
            self._hook(kind, error, trace)  # in a child process that the script has forked
        elif isinstance(error, Aborted | Closed) and isinstance(self._worker, AdoptedWorker):
            self._worker.stopped(str(error))
            self._code = STOPPED
        elif not isinstance(error, KeyboardInterrupt):
            self._hook(kind, error, trace)
            self.report(error)

    def report(self, error: BaseException) -> None:
        if isinstance(error, PacelineError):
            failure = messages.Failed.of(error)
        else:
            last = traceback.format_exception_only(error)[-1].strip()
            text = user_traceback(error)
            failure = messages.Failed("ScriptError", f"worker {self._worker.rank} raised {last}", traceback=text)
        with contextlib.suppress(SystemExit, PacelineError, KeyboardInterrupt):
            self._worker.broke(failure)

    def _end(self) -> None:
        if os.getpid() != self._pid:
            return  # this is a child process that the script has forked
        code = self.finish()
        if self._coordinator is not None:
            code = self._coordinator.wait() or code
        if code:
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(code)

    def finish(self) -> int:
        try:
            self._worker.finish()
        except SystemExit:
            return STOPPED
        except KeyboardInterrupt:
            return 1
        except PacelineError as error:  # for example, the disk for the trained weights is full
            self.report(error)
            return 1
        return self._code
