"""Connects the launcher to the servers that hold a run's embedding rows, once a worker has started them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from queue import SimpleQueue

from paceline.config import Job
from paceline.core.checkpoint.async_writer import AsyncCheckpointWriter
from paceline.core.checkpoint.checkpoint_schedule import FIRST_SAVE_DELAY_S
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.core.checkpoint.embedding_manifest import EmbeddingServerHandle
from paceline.core.process.entrypoint import EMBEDDINGS_DIRECTORY, EMBEDDINGS_SAVED_FILE
from paceline.core.process.process_config import ProcessConfig
from paceline.errors import format_warning
from paceline.protocol import messages
from paceline.system.shell_words import join_words


class EmbeddingServerMonitor:
    """Collects warnings and failures from the servers that hold embedding rows."""

    def __init__(self, checkpoint_writer: AsyncCheckpointWriter, config: ProcessConfig) -> None:
        self._checkpoint_writer = checkpoint_writer
        self._config = config
        self._server_manager: EmbeddingServerHandle | None = None
        self._pending_warnings_and_failures = SimpleQueue[messages.UserNotice | messages.ProcessFailed]()

    def register_embedding_tables(self, payload: bytes) -> None:
        if self._server_manager is None:
            self._server_manager = resolve_name(self._config.entry_points.embedding_monitor)(
                Path(self._config.resume_checkpoint) if self._config.resume_checkpoint else None,
                self._pending_warnings_and_failures.put,
            )
            self._checkpoint_writer.embedding_servers = self._server_manager
        self._server_manager.register_tables(payload)

    def __iter__(self) -> Iterator[messages.UserNotice | messages.ProcessFailed]:
        """Yields the embedding servers' warnings and fatal errors that have arrived since the last call."""
        while not self._pending_warnings_and_failures.empty():
            yield self._pending_warnings_and_failures.get()

    def close(self) -> None:
        if self._server_manager is not None:
            self._server_manager.close()


def unsaved_embeddings_warning(job: Job, directory: Path, trained_s: float) -> str:
    """Returns a warning if a finished run has trained rows on embedding servers that were never saved. Returns ""
    otherwise, or if the run was too short for a checkpoint."""
    has_unsaved = (directory / EMBEDDINGS_DIRECTORY).is_dir() and not (
        directory / EMBEDDINGS_DIRECTORY / EMBEDDINGS_SAVED_FILE
    ).exists()
    if not has_unsaved or job.leave is not None or job.keeps_checkpoints:
        return ""
    what = "the script has not saved the rows of its paceline.Embedding"
    call = "paceline.export_model(model, path)"
    if CheckpointStore(directory).list_checkpoint_paths():
        return format_warning(
            f"{what}, so the run keeps its last checkpoint",
            why=f"the rows of later steps are lost; to have them, end the script with {call}",
            fix=join_words(["paceline", "embeddings", str(directory), "--output", "model.safetensors"]),
        )
    return (
        format_warning(f"{what}, so they are lost", fix=f"end the script with {call}")
        if trained_s >= FIRST_SAVE_DELAY_S
        else ""
    )
