"""Runs torchrun in a Kubernetes pod, and restarts it when the job's first pod has restarted or been replaced.

The first pod serves torch's store, so all other pods must start again with it. They do so inside their containers,
because Kubernetes 1.34 adds up the restarts of all containers, and by default fails a Job at the sixth.

torchrun gets the first pod's address instead of its name. DNS lists a lost pod beside its replacement until the Node is
deleted, and torch would wait minutes for the lost one.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import FrameType

from paceline.starters.torchrun.first_pod import FirstPod, StoreConnection
from paceline.system.prctl import adopt_orphans
from paceline.system.process_stats import descendant_pids

_POLL_INTERVAL_S = 1.0
_WAIT_NOTICE_DELAY_S = 30.0
_FIRST_POD_TIMEOUT_S = 1800.0  # a new pod may need a new node, which must pull the image
# A pod whose torchrun fails this often while the first pod keeps running has a fault of its own.
_MAX_FAILURES_PER_STORE = 3


def main(command: Sequence[str]) -> int:
    """Runs the command, forwards SIGTERM to it, and returns the container's exit code. May raise SystemExit."""
    torchrun = _Torchrun(command)
    signal.signal(signal.SIGTERM, torchrun.on_sigterm)
    name = os.environ["PET_MASTER_ADDR"]
    if os.environ.get("PET_NNODES", "1") == "1":
        return torchrun.run(name)
    first_pod = FirstPod(name, int(os.environ["PET_MASTER_PORT"]))
    if os.environ["PET_NODE_RANK"] == "0":
        return torchrun.run(_wait_for(first_pod.find_own_address, f"the name {name} to resolve to this pod", torchrun))
    return _follow_first_pod(torchrun, first_pod)


class _Torchrun:
    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self.is_terminating = False

    def on_sigterm(self, signum: int, frame: FrameType | None) -> None:
        self.is_terminating = True
        if self._process is not None:
            self._process.terminate()

    def run(self, master_address: str, should_kill: Callable[[], bool] = lambda: False) -> int:
        """Runs torchrun once, and returns its exit code as a shell would."""
        self._process = subprocess.Popen(self._command, env=os.environ | {"PET_MASTER_ADDR": master_address})
        if self.is_terminating:
            self._process.terminate()
        while True:
            with suppress(subprocess.TimeoutExpired):
                code = self._process.wait(_POLL_INTERVAL_S)
                return code if code >= 0 else 128 - code
            if not self.is_terminating and should_kill():
                self._process.kill()  # torchrun handles no signals while it waits for the store


def _follow_first_pod(torchrun: _Torchrun, first_pod: FirstPod) -> int:
    """Runs torchrun, and restarts it whenever the first pod's TCPStore is replaced. Returns the exit code."""
    adopt_orphans()
    what = f"torchrun in the first pod, at {first_pod.name}:{first_pod.port}"
    store: StoreConnection | None = None
    while True:
        store = store or _wait_for(first_pod.connect, what, torchrun)
        for _ in range(_MAX_FAILURES_PER_STORE):
            code = torchrun.run(store.address, store.find_replacement)
            if code == 0 or torchrun.is_terminating:
                return code
            _kill_descendants()
            if store.replacement is not None or not store.is_open:
                break
        else:
            return code
        sys.stderr.write("paceline: torchrun in the first pod has ended or was replaced; restarting it in this pod\n")
        store.close()
        store = store.replacement


def _wait_for[T](find: Callable[[], T | None], what: str, torchrun: _Torchrun) -> T:
    """Returns the first result of ``find`` that is not None. Raises SystemExit after SIGTERM or the timeout."""
    start_s = time.monotonic()
    has_warned = False
    while not torchrun.is_terminating:
        if (found := find()) is not None:
            return found
        waited_s = time.monotonic() - start_s
        if waited_s > _FIRST_POD_TIMEOUT_S:
            sys.exit(
                f"error: waited {_FIRST_POD_TIMEOUT_S:g} s for {what}\n"
                "why:   the first pod does not run, its Service is missing, or a NetworkPolicy blocks it\n"
                "fix:   kubectl get pods,services,networkpolicies"
            )
        if waited_s > _WAIT_NOTICE_DELAY_S and not has_warned:
            has_warned = True
            sys.stderr.write(f"paceline: waiting for {what}\n")
        time.sleep(_POLL_INTERVAL_S)
    sys.exit(128 + signal.SIGTERM)


def _kill_descendants() -> None:
    """Kills the processes that torchrun has left, and waits until they have released their ports and GPUs."""
    while pids := descendant_pids(os.getpid()):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        os.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
