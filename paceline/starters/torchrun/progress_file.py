"""Tells the batch script of ``paceline export slurm`` whether a follow-up job should continue the run."""

from __future__ import annotations

from pathlib import Path

from paceline.core.checkpoint.checkpoint_format import step_from_checkpoint_path
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.events import AutomaticCheckpoint, Notice, Record, Started, Summary

PROGRESS_FILE_ENV_VAR = "PACELINE_SLURM_PROGRESS_FILE"
SAVED = "saved"  # the run has a checkpoint of a later step than ``first_step``
DONE = "done"


class ProgressFile:
    """Writes SAVED or DONE to ``path``. Does so at each checkpoint, since SLURM may kill the coordinator at any time.
    ``first_step``: the run's step count when this SLURM job began."""

    def __init__(self, path: Path, first_step: int) -> None:
        self._path = path
        self._first_step = first_step
        self._checkpoints: CheckpointStore | None = None

    def add_record(self, record: Record) -> None:
        match record:
            case Started(directory=directory):
                self._checkpoints = CheckpointStore(Path(directory))
            case Summary(status="done"):
                self._path.write_text(DONE, encoding="utf-8")
            case AutomaticCheckpoint() | Notice(kind="checkpoint") | Summary() if self._checkpoints is not None:
                steps = map(step_from_checkpoint_path, self._checkpoints.list_checkpoint_paths())
                if max(steps, default=0) > self._first_step:
                    self._path.write_text(SAVED, encoding="utf-8")
