"""The context of a process: its run, role and rank, and its connections to the launcher and to other processes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from paceline.config import Job
from paceline.data.trained import TrainedBatches
from paceline.engine.process.setup import Role, Setup, decode_job
from paceline.memory import segment
from paceline.memory.board import Board
from paceline.memory.channel import Channel
from paceline.memory.lock import Lock


@dataclass(frozen=True)
class Context:
    """A process's role, rank and run. ``channel``: the socket to the launcher. ``board``: shared memory with the status
    of all processes on this host. ``lock``: held for changes of shared memory."""

    job: Job
    role: str
    rank: int
    directory: Path
    channel: Channel
    board: Board
    lock: Lock
    resume: Path | None = None  # the checkpoint that the run continues from
    # For each loader: records of which batches were trained on before the checkpoint ``resume``.
    trained: tuple[tuple[TrainedBatches, ...], ...] = ()
    roles: Mapping[str, Role] = field(default_factory=dict)
    pushing: Any = None  # the class that sends gradients, if the run has several hosts

    @staticmethod
    def of(known: Setup, role: str, rank: int, channel: Channel, board_fd: int) -> Context:
        """Creates the context from the run's description, ``known``. The caller may close ``board_fd`` afterwards."""
        board = Board(segment.attach(board_fd))
        return Context(
            job=decode_job(known.job),
            role=role,
            rank=rank,
            directory=Path(known.directory),
            channel=channel,
            board=board,
            lock=Lock(board_fd, board.journal),
            resume=Path(known.resume) if known.resume else None,
            trained=known.trained,
            roles=known.roles,
        )

    @property
    def called(self) -> str:
        """The name of this process in messages, such as ``worker 0``."""
        return f"{self.role} {list(self.job.parties)[self.rank] if self.role == 'party' else self.rank}"

    def ring(self) -> None:
        """Wakes the processes that wait for this worker, or for any worker, to change shared state.

        Workers whose wait the change has ended take part in steps again (``memory/roll.py``). Call this after the
        change, and before the next step.
        """
        self.board.ring(self.rank)
        with self.lock:
            self.board.ring(self.board.common)


class CurrentWorker(Protocol):
    """This process's worker, with the methods that are called after the script has ended."""

    def finish(self) -> None: ...

    def flush_metrics(self) -> None: ...


current: Context | None = None
# Set in a process that Ray has started, for ``paceline.init``: (this worker or pipeline stage, the worker's other
# stages).
place: tuple[Any, Any] | None = None
worker: CurrentWorker | None = None  # this process's worker; None until the script calls paceline.init
importing_main = False  # True while a worker imports the launching program's main module (run/launch.py)
planning = False  # True while the script runs only to estimate its memory (run/script_rehearsal.py)
