"""The context of a process: its run, role and rank, and its connections to the launcher and to other processes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from paceline.config import Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.memory.channel import Channel
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.core.process.process_config import ProcessConfig, Role, decode_job
from paceline.system import segment


@dataclass(frozen=True)
class Context:
    """A process's role, rank and run. ``channel``: the socket to the launcher. ``run_state``: shared memory with the
    status of all processes on this host. ``lock``: held for changes of shared memory."""

    job: Job
    role: str
    rank: int
    directory: Path
    channel: Channel
    run_state: RunState
    lock: Lock
    resume: Path | None = None  # the checkpoint that the run continues from
    # For each loader: records of which batches were trained on before the checkpoint ``resume``.
    trained: tuple[tuple[TrainedBatches, ...], ...] = ()
    roles: Mapping[str, Role] = field(default_factory=dict)
    pushing: Any = None  # the class that sends gradients, if the run has several hosts

    @staticmethod
    def of(known: ProcessConfig, role: str, rank: int, channel: Channel, run_state_fd: int) -> Context:
        """Creates the context from the run's description, ``known``. The caller may close ``run_state_fd``
        afterwards."""
        run_state = RunState(segment.attach(run_state_fd))
        return Context(
            job=decode_job(known.job),
            role=role,
            rank=rank,
            directory=Path(known.directory),
            channel=channel,
            run_state=run_state,
            lock=Lock(run_state_fd, run_state.journal),
            resume=Path(known.resume) if known.resume else None,
            trained=known.trained,
            roles=known.roles,
        )

    @property
    def called(self) -> str:
        """The name of this process in messages, such as ``worker 0``."""
        return f"{self.role} {list(self.job.parties)[self.rank] if self.role == 'party' else self.rank}"

    def notify(self) -> None:
        """Wakes the processes that wait for this worker, or for any worker, to change shared state.

        Workers whose wait the change has ended take part in steps again (``core/memory/participants.py``). Call this
        after the change, and before the next step.
        """
        self.run_state.notify(self.rank)
        with self.lock:
            self.run_state.notify(self.run_state.common)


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
planning = False  # True while the script runs only to estimate its memory (run/memory_dry_run.py)
