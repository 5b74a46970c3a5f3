"""Starts the processes of workers, and reports their ends."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable

from paceline.starters.actor_task import ActorTask
from paceline.starters.coordinator_address import start_process
from paceline.starters.ssh.agent_messages import WorkerExited

_TAIL = 2000  # how many characters of a process's last output an error message shows


class Processes:
    """Tracks the newest process of each rank. ``tell`` is called, in another thread, when one has ended by itself."""

    def __init__(self, tell: Callable[[WorkerExited], None]) -> None:
        self._tell, self._running = tell, dict[int, subprocess.Popen[bytes]]()

    def __contains__(self, rank: int) -> bool:
        return rank in self._running

    def add(self, rank: int, attempt: int, process: subprocess.Popen[bytes]) -> None:
        self.end(rank)
        self._running[rank] = process
        threading.Thread(target=self._follow, args=(rank, attempt, process), daemon=True).start()

    def end(self, *ranks: int) -> None:
        for rank in ranks or tuple(self._running):
            if (process := self._running.pop(rank, None)) is not None:
                process.kill()
                process.wait()

    def release(self, rank: int) -> None:
        """Stops tracking the process of a rank without killing it; the process will end by itself."""
        self._running.pop(rank, None)

    def _follow(self, rank: int, attempt: int, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        said = b""
        with process.stdout:
            while data := os.read(process.stdout.fileno(), 1 << 15):
                said = (said + data)[-_TAIL:]
        code = process.wait()
        if self._running.get(rank) is process:
            del self._running[rank]
            self._tell(WorkerExited(rank, attempt, code, said.decode(errors="replace").strip()))


def start_worker(task: ActorTask, *descriptors: int) -> subprocess.Popen[bytes]:
    """Starts a worker on this machine. The worker ends with the thread that calls this.

    ``descriptors``: for the worker that saves the last step in a takeover, its socket to this machine's agent.
    """
    return start_process(
        "paceline.starters.remote_entrypoint",
        task,
        os.getpid(),
        *descriptors,
        pass_fds=descriptors,
        env=os.environ | {"PYTHONHASHSEED": task.hash_seed},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # Ctrl-C reaches the launcher only, which stops all workers
    )
