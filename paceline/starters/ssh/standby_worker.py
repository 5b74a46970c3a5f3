"""Gets a checkpoint of the last step from a worker (``hosts/remote/standby_checkpoint.py``) when its machine takes over
the run.

The machine's agent process sends the request before it ends the other workers. The new coordinator reads the answer, so
that the worker writes while the coordinator imports torch.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from paceline.core.checkpoint.checkpoints import Checkpoints, step_of
from paceline.core.epochs import reduce_history
from paceline.errors import PacelineError
from paceline.starters.actor_task import ActorTask
from paceline.starters.ssh.worker_processes import Processes, start_worker

_DIRECTORY = "last-step"  # the subfolder of the agent's folder in which the worker writes the checkpoint
_WRITE_S = 300.0  # time limit for the worker's answer


class StandbyWorker:
    """Starts the worker that can save the last step in a takeover, and requests that checkpoint.

    ``directory``: the folder of this machine's agent process.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory / _DIRECTORY
        self._worker: tuple[int, socket.socket] | None = None  # the worker's rank, and the socket to its newest process

    def start(self, task: ActorTask) -> subprocess.Popen[bytes]:
        if self._worker is not None:
            self._worker[1].close()
        mine, its = socket.socketpair()
        self._worker = task.number, mine
        with its:
            return start_worker(task, its.fileno())

    def ask(self, workers: Processes) -> socket.socket:
        """Makes the worker write the checkpoint and exit.

        Returns the socket on which the answer arrives; the caller closes it. If there is no such worker, the socket's
        other end is closed.
        """
        worker, self._worker = self._worker, None
        if worker is None:
            mine, its = socket.socketpair()
            its.close()
            return mine
        rank, mine = worker
        with suppress(OSError):  # the worker has ended, or the disk is full
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory.mkdir()
            mine.sendall(os.fsencode(self._directory) + b"\n")
            workers.release(rank)
        return mine


def add_last_step(worker: socket.socket, directory: Path, checkpoints: Checkpoints) -> str | None:
    """Waits for the worker's checkpoint of the last step, and adds it to ``checkpoints``.

    Returns None on success; else the reason, or "" if no worker has answered. ``directory``: the folder of this
    machine's agent process.
    """
    written = directory / _DIRECTORY
    try:
        worker.settimeout(_WRITE_S)
        with worker, worker.makefile("rb") as lines, suppress(ConnectionError):
            if (answer := lines.readline()) != b"\n":
                return answer.decode(errors="replace").strip()
            new = Checkpoints(written).load_documents()
            if new.step >= max(map(step_of, checkpoints.paths()), default=0):
                checkpoints.directory.mkdir(exist_ok=True)
                os.rename(written / reduce_history.NAME, checkpoints.directory.parent / reduce_history.NAME)
                checkpoints.add(new.path)
                return None
        return ""
    except (OSError, PacelineError) as error:
        return f"the last step could not be saved: {error}".partition("\n")[0]
    finally:
        shutil.rmtree(written, ignore_errors=True)
