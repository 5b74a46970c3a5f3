"""Connects the launcher to the servers that hold a run's embedding rows, once a worker has started them."""

from __future__ import annotations

import importlib
import shlex
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

from paceline.config import Job
from paceline.core.checkpoint.async_writer import AsyncCheckpointWriter
from paceline.core.checkpoint.checkpoint_schedule import FIRST_S
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.checkpoint.embedding_manifest import RowHolder
from paceline.core.process.entrypoint import ROWS, ROWS_SAVED
from paceline.errors import warning
from paceline.protocol import messages

_HOLDER = "paceline.extensions.embeddings.servers.server_manager"  # imported by name, to avoid a circular import


class RowReports:
    """Collects warnings and failures from the servers that hold embedding rows. ``resume``: path of the checkpoint that
    the run continues from, or "".
    """

    def __init__(self, saver: AsyncCheckpointWriter, resume: str) -> None:
        self._saver, self._resume = saver, Path(resume) if resume else None
        self._holder: RowHolder | None = None
        self._reports = SimpleQueue[messages.UserNotice | messages.Failed]()

    def serve(self, told: bytes) -> None:
        if self._holder is None:
            self._holder = self._saver.rows = importlib.import_module(_HOLDER).RowHosts(self._resume, self._reports.put)
        self._holder.serve(told)

    def __iter__(self) -> Iterator[messages.UserNotice | messages.Failed]:
        """Yields the embedding servers' warnings and fatal errors that have arrived since the last call."""
        while not self._reports.empty():
            yield self._reports.get()

    def close(self) -> None:
        if self._holder is not None:
            self._holder.close()


def warning_of_unsaved_rows(job: Job, directory: Path, trained_s: float) -> str:
    """Returns a warning if a run that is done has trained rows on row servers, and nothing has saved them. Returns ""
    otherwise, and for a run that was too short for a checkpoint."""
    has_unsaved = (directory / ROWS).is_dir() and not (directory / ROWS / ROWS_SAVED).exists()
    if not has_unsaved or job.leave is not None or job.keeps_checkpoints:
        return ""
    what, call = "the script has not saved the rows of its paceline.Embedding", "paceline.export_model(model, path)"
    if Checkpoints(directory).paths():
        return warning(
            f"{what}, so the run keeps its last checkpoint",
            why=f"the rows of later steps are lost; to have them, end the script with {call}",
            fix=shlex.join(["paceline", "embeddings", str(directory), "--output", "model.safetensors"]),
        )
    return warning(f"{what}, so they are lost", fix=f"end the script with {call}") if trained_s >= FIRST_S else ""
