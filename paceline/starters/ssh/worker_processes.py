"""Starts the processes of workers, and reports their ends."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Callable

from paceline.starters.actor_task import RemoteProcessTask
from paceline.starters.coordinator_address import start_module_process
from paceline.starters.ssh.agent_messages import WorkerExited

_OUTPUT_TAIL_BYTES = 2000  # how many characters of a process's last output an error message shows


class ProcessTracker:
    """Tracks the newest process of each rank. ``on_exit`` is called, in another thread, when one has ended by
    itself."""

    def __init__(self, on_exit: Callable[[WorkerExited], None]) -> None:
        self._on_exit, self._process_by_rank = on_exit, dict[int, subprocess.Popen[bytes]]()

    def __contains__(self, rank: int) -> bool:
        return rank in self._process_by_rank

    def add(self, rank: int, attempt: int, process: subprocess.Popen[bytes]) -> None:
        self.kill(rank)
        self._process_by_rank[rank] = process
        threading.Thread(target=self._wait_and_report_exit, args=(rank, attempt, process), daemon=True).start()

    def kill(self, *ranks: int) -> None:
        for rank in ranks or tuple(self._process_by_rank):
            if (process := self._process_by_rank.pop(rank, None)) is not None:
                process.kill()
                process.wait()

    def untrack(self, rank: int) -> None:
        """Stops tracking the process of a rank without killing it; the process will end by itself."""
        self._process_by_rank.pop(rank, None)

    def _wait_and_report_exit(self, rank: int, attempt: int, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        output_tail = b""
        with process.stdout:
            while data := os.read(process.stdout.fileno(), 1 << 15):
                output_tail = (output_tail + data)[-_OUTPUT_TAIL_BYTES:]
        code = process.wait()
        if self._process_by_rank.get(rank) is process:
            del self._process_by_rank[rank]
            self._on_exit(WorkerExited(rank, attempt, code, output_tail.decode(errors="replace").strip()))


def start_worker_process(task: RemoteProcessTask, *descriptors: int) -> subprocess.Popen[bytes]:
    """Starts a worker on this machine. The worker ends with the thread that calls this.

    ``descriptors``: for the worker that saves the last step in a takeover, its socket to this machine's agent.
    """
    return start_module_process(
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
