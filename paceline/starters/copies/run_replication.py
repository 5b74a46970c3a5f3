"""Copies a run's directory to another machine: ``RunFileSender`` sends messages, ``ReplicaReceiver`` writes files.

With ``--hosts``, a ``ReplicaSender`` sends settings, metrics, events and logs to every machine once a second, for
``paceline attach`` and ``paceline runs``. The standby also gets the scripts' variables (``variable_copies.py``) and the
newest checkpoint. A checkpoint replaces the older one only after it has been fully verified. Under torchrun,
``run_transfer.py`` sends all of these in one pass. ``store_writer.py`` keeps the messages in an object store, so later
versions must still be able to read them. Files of embedding rows that the receiver has from an earlier checkpoint are
not sent, nor are the unchanged parts of the model (``model_chunks.py``).
"""

from __future__ import annotations

import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Annotated, BinaryIO

import msgspec

from paceline.core.checkpoint import host_parts
from paceline.core.checkpoint.checkpoint_format import step_from_checkpoint_path
from paceline.core.checkpoint.checkpoint_reader import embedding_file_hashes
from paceline.core.checkpoint.checkpoints import CheckpointStore, fsync_path, link_or_copy
from paceline.core.launcher.run_files import replace_file_atomically
from paceline.core.restart import epoch_hashes, reduce_history
from paceline.errors import ConfigError, PacelineError
from paceline.network.link import Link, LinkEndedError, LinkEvent, PeerMessage
from paceline.network.tcp_connection import TransferDetector
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.messages import NonNegativeInt
from paceline.starters.copies import model_chunks
from paceline.starters.copies.disk_space import check_free_space
from paceline.starters.copies.model_chunks import (
    MODEL_FILE,
    ListModelChunks,
    ModelChunksListed,
    ReusedModelChunk,
    StoredModel,
)
from paceline.starters.copies.saved_runs import STORE_ID_FILE
from paceline.starters.copies.variable_copies import (
    RanksWithVariableSnapshots,
    VariableSnapshotChunk,
    VariableSnapshotReceiver,
    VariableSnapshotSender,
)

FRAGMENT_BYTES = 1 << 20
_SEND_INTERVAL_S = 1.0
# The fractions of time that may be spent on sending checkpoints and on sending script variables. The budgets are
# separate, so that a large checkpoint does not delay the variables.
_CHECKPOINT_TIME_FRACTION = 0.04
_VARIABLES_TIME_FRACTION = 0.01
_LINK_SHARE = 0.4  # of the time, in which a checkpoint that yields the link is sent
_FILE_NAME = r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}"
# The files of a run that are copied. Plots, and files that the script has written, are not among them.
_REWRITTEN_FILES = ("config.toml", "wandb.id", "mlflow.id", STORE_ID_FILE, "run.json", "summary.json")
_APPEND_ONLY_FILE_PATTERN = re.compile(
    rf"metrics\.jsonl|events\.jsonl|events\.out\.tfevents\.{_FILE_NAME}|logs/{_FILE_NAME}\.log"
)
_CHECKPOINT_FILE_PATTERN = re.compile(_FILE_NAME)
# Files of the run's directory that a resume reads.
_RESUME_SIDECAR_FILES = (epoch_hashes.FILE_NAME, reduce_history.FILE_NAME)


class ReplicatedFileChunk(msgspec.Struct, frozen=True, tag=10):
    """A part of a file of the run's directory, or of the checkpoint that is being sent. Parts come in order."""

    name: str
    offset: NonNegativeInt
    data: Annotated[bytes, msgspec.Meta(max_length=FRAGMENT_BYTES)]
    is_checkpoint_file: bool = False


class CheckpointCopyStarted(msgspec.Struct, frozen=True, omit_defaults=True, tag=11):
    """Announces a checkpoint, whose files follow in chunks. ``reused``: the SHA-256 of each file that is left out
    because the receiver already has it. ``size_bytes`` does not count these."""

    size_bytes: NonNegativeInt
    reused: dict[str, str] = {}


class CheckpointCopyFinished(msgspec.Struct, frozen=True, tag=12):
    """Tells the receiver that the whole checkpoint of ``step`` was sent.

    ``step`` is None if the run has no checkpoint, or both machines share the directory.
    """

    step: NonNegativeInt | None
    samples: NonNegativeInt


class ReplicationFailed(msgspec.Struct, frozen=True, tag=13):
    """Tells the coordinator's machine why another machine cannot write its copy of the run."""

    reason: Annotated[str, msgspec.Meta(max_length=2000)]


class RowFilesStored(msgspec.Struct, frozen=True, tag=16):
    """Tells the coordinator's machine which files of embedding rows it need not send again, by their SHA-256."""

    sha256_by_name: dict[str, str]


ReplicationMessage = (
    ReplicatedFileChunk
    | CheckpointCopyStarted
    | CheckpointCopyFinished
    | ReplicationFailed
    | RowFilesStored
    | ListModelChunks
    | ModelChunksListed
    | ReusedModelChunk
    | VariableSnapshotChunk
    | RanksWithVariableSnapshots
)


class RunFileSender:
    """Passes the files of a run's ``directory`` to ``send``, as messages for one ``ReplicaReceiver``. The run may be
    training. Exceptions from ``send`` propagate to the caller.

    ``list_stored_chunks(timeout_s)``: returns the chunks of the model that the receiver has.
    """

    def __init__(
        self,
        directory: Path,
        send: Callable[[ReplicationMessage], None],
        list_stored_chunks: Callable[[float], ModelChunksListed] = lambda timeout_s: ModelChunksListed(),
    ) -> None:
        self._list_stored_chunks = list_stored_chunks
        self._directory = directory
        self._send = send
        # by file name: the content last sent; for append-only files, the number of bytes sent
        self._last_sent_contents_by_file = dict[str, bytes]()
        self._sent_bytes_by_file = dict[str, int]()
        self._inode_by_file = dict[str, int]()
        self._variables_sender = VariableSnapshotSender(directory)

    def send_run_files(self, *, with_summary: bool) -> None:
        """Sends what has changed in settings, metrics, events and logs. Skips files that cannot be read."""
        rewritten = dict[str, bytes]()
        # these files are read first and sent last, so that a summary never arrives before the last log lines
        for name in _REWRITTEN_FILES:
            with suppress(OSError):
                rewritten[name] = (self._directory / name).read_bytes()
        if not with_summary:
            rewritten.pop("summary.json", None)
        paths = (*self._directory.glob("*"), *self._directory.glob("logs/*"))
        names = (path.relative_to(self._directory).as_posix() for path in paths)
        for name in filter(_APPEND_ONLY_FILE_PATTERN.fullmatch, names):
            with suppress(OSError), (self._directory / name).open("rb") as file:
                status = os.fstat(file.fileno())
                sent_bytes = self._sent_bytes_by_file.get(name, 0)
                # Send the whole file again if it was replaced: a restart from a checkpoint rewrites metrics.jsonl
                # without the later steps.
                is_same_file = self._inode_by_file.get(name) == status.st_ino and status.st_size >= sent_bytes
                self._send_file_range(name, file, sent_bytes if is_same_file else None, status.st_size)
                self._inode_by_file[name] = status.st_ino
                self._sent_bytes_by_file[name] = status.st_size
        for name, data in rewritten.items():
            if self._last_sent_contents_by_file.get(name) != data and len(data) <= FRAGMENT_BYTES:
                self._last_sent_contents_by_file[name] = data
                self._send(ReplicatedFileChunk(name, 0, data))

    def send_variable_snapshots(self) -> bool:
        """Sends the snapshots that have changed. Returns False if there was nothing to send."""
        has_sent = False
        for message in self._variables_sender.iter_update_messages():
            self._send(message)
            has_sent = True
        return has_sent

    def send_checkpoint_files(
        self, checkpoint: Path, stored: Mapping[str, str] | None = None, *, with_parts: bool = True
    ) -> None:
        """Sends a checkpoint, and the other files that a resume needs. The receiver uses them once the caller has sent
        ``CheckpointCopyFinished``. ``stored``: the SHA-256 of each embedding row file that the receiver already has.
        ``with_parts``: also sends the other hosts' parts that this machine has. Raises OSError."""
        reused = dict(embedding_file_hashes(checkpoint).items() & stored.items()) if stored else {}
        with ExitStack() as exit_stack:  # open files stay readable if the checkpoint is deleted
            sidecars = [path for name in _RESUME_SIDECAR_FILES if (path := self._directory / name).exists()]
            paths = [path for path in checkpoint.iterdir() if _CHECKPOINT_FILE_PATTERN.fullmatch(path.name)]
            parts = host_parts.part_names([checkpoint])
            paths = [path for path in paths if path.name not in reused and path.name not in parts]
            paths += filter(None, (host_parts.find_part(checkpoint, name) for name in parts if with_parts))
            files = {path.name: exit_stack.enter_context(path.open("rb")) for path in (*sidecars, *paths)}
            sizes = {name: os.fstat(file.fileno()).st_size for name, file in files.items()}
            stored_chunks = ModelChunksListed()
            if sizes.get(MODEL_FILE, 0) > model_chunks.MODEL_CHUNK_BYTES:
                stored_chunks = self._list_stored_chunks(model_chunks.listing_timeout_s(sizes[MODEL_FILE]))
            self._send(CheckpointCopyStarted(sum(sizes.values()), reused))
            for name, file in files.items():
                if name == MODEL_FILE and stored_chunks.offset_by_hash:
                    self._send_model_changes(file, stored_chunks)
                else:
                    self._send_file_range(name, file, None, sizes[name], is_checkpoint_file=True)

    def _send_model_changes(self, file: BinaryIO, stored: ModelChunksListed) -> None:
        for offset, data in model_chunks.iter_model_chunks(file):
            if (stored_offset := stored.offset_by_hash.get(model_chunks.hash_chunk(data))) is None:
                self._send(ReplicatedFileChunk(MODEL_FILE, offset, data, is_checkpoint_file=True))
            else:
                self._send(ReusedModelChunk(offset, stored_offset, len(data)))
                TransferDetector.record(len(data))  # a shutdown waits only for a copy that makes progress

    def _send_file_range(
        self, name: str, file: BinaryIO, start: int | None, stop: int, *, is_checkpoint_file: bool = False
    ) -> None:
        """Sends the bytes ``[start, stop)`` of a file. ``start``: None for a new file, which is sent even if it is
        empty."""
        for offset in range(start or 0, max(stop, start is None), FRAGMENT_BYTES):
            data = os.pread(file.fileno(), min(FRAGMENT_BYTES, stop - offset), offset)
            self._send(ReplicatedFileChunk(name, offset, data, is_checkpoint_file))


class TransferThrottle:
    """Spaces out transfers, so that they take the fraction ``time_fraction`` of the time."""

    def __init__(self, time_fraction: float) -> None:
        self._max_transfer_time_fraction = time_fraction
        self.next_transfer_time_s = 0.0
        self._last_duration_s = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self.next_transfer_time_s

    def record_transfer(self, start_s: float, stop_s: float) -> None:
        # Uses the faster of the last two transfers, so that one network outage does not cause a long pause.
        previous_s, self._last_duration_s = self._last_duration_s, stop_s - start_s
        self.next_transfer_time_s = start_s + min(previous_s, self._last_duration_s) / self._max_transfer_time_fraction


class ReplicaSender(threading.Thread):
    """Sends the files of ``directory`` to another machine, until the link ends or ``finish`` is called.

    ``is_shared``: that machine shares the directory, and needs no files. ``is_standby()``: True if it also needs
    checkpoints and variables. ``get_samples_for_step(step)``: the number of samples trained on up to that step.
    ``yields_link``: a checkpoint is sent with pauses, and not at all once the run has ended.
    """

    def __init__(
        self,
        link: Link,
        directory: Path,
        is_standby: Callable[[], bool],
        get_samples_for_step: Callable[[int], int],
        *,
        is_shared: bool,
        yields_link: bool = False,
    ) -> None:
        super().__init__(name="paceline-copies", daemon=True)
        self.link = link
        self._directory = directory
        self._is_directory_shared = is_shared
        self._is_peer_standby_fn = is_standby
        self._get_samples_for_step = get_samples_for_step
        self._file_sender = RunFileSender(
            directory, self._send_with_pauses if yields_link else link.send, self._request_stored_chunks
        )
        self._paused_s = 0.0
        self.chunk_listings = SimpleQueue[ModelChunksListed]()  # the peer's answers to ``ListModelChunks``
        # Name of the checkpoint that was sent last; "" if the run had none.
        self._last_sent_checkpoint_name: str | None = None
        self._standby_parts = set[str]()  # those of that checkpoint; they stay on their hosts
        self._checkpoint_throttle = TransferThrottle(_CHECKPOINT_TIME_FRACTION)
        self._variables_throttle = TransferThrottle(_VARIABLES_TIME_FRACTION)
        self._finish_event = threading.Event()
        # The embedding row files that the peer has, from its last ``RowFilesStored``.
        self.stored_row_files: Mapping[str, str] = {}
        # True if another machine will continue the run. This thread then sends the last checkpoint, and no summary.
        self.is_failing_over = False

    def finish(self) -> None:
        """Makes the thread send the rest of the run's files, and then close the link."""
        self._finish_event.set()

    def run(self) -> None:
        with suppress(LinkEndedError):
            while self.link.end_reason is None and not self._finish_event.is_set():
                self._send_run_files()
                if self._is_peer_standby_fn() and self._variables_throttle.is_due:
                    self._send_script_variable_snapshots()
                if self._is_peer_standby_fn() and self._checkpoint_throttle.is_due:
                    # the checkpoint may have been replaced by a newer one in the meantime
                    with suppress(OSError, PacelineError):
                        self._send_checkpoint_if_new()
                self._finish_event.wait(_SEND_INTERVAL_S)
            self._send_run_files()
            if self.is_failing_over and self._is_peer_standby_fn():
                with suppress(OSError, PacelineError):
                    self._send_checkpoint_if_new()
                self._send_script_variable_snapshots()  # the checkpoint lacks the variables of lost workers
            self.link.close()

    def _send_with_pauses(self, message: ReplicationMessage) -> None:
        """Raises InterruptedError to give up a checkpoint."""
        start_s = time.monotonic()
        self.link.send(message)
        if isinstance(message, ReplicatedFileChunk) and message.is_checkpoint_file and not self.is_failing_over:
            self.link.flush()
            pause_s = min((time.monotonic() - start_s) * (1 / _LINK_SHARE - 1), _SEND_INTERVAL_S)
            self._paused_s += pause_s
            if self._finish_event.wait(pause_s) and not self.is_failing_over:
                raise InterruptedError

    def _send_run_files(self) -> None:
        if not self._is_directory_shared:
            # Send the summary only at the run's end: a summary also exists briefly during a restart from a checkpoint.
            self._file_sender.send_run_files(with_summary=self._finish_event.is_set() and not self.is_failing_over)

    def _send_script_variable_snapshots(self) -> None:
        start_s = time.monotonic()
        if not self._is_directory_shared and self._file_sender.send_variable_snapshots():
            self.link.flush()
            self._variables_throttle.record_transfer(start_s, time.monotonic())

    def _send_checkpoint_if_new(self) -> None:
        latest = next(reversed(CheckpointStore(self._directory).list_checkpoint_paths()), None)
        name, step = ("", 0) if latest is None else (latest.name, step_from_checkpoint_path(latest))
        if name == self._last_sent_checkpoint_name:
            return
        if latest is None or self._is_directory_shared:
            self.link.send(CheckpointCopyFinished(None, self._get_samples_for_step(step)))
        else:
            start_s = time.monotonic()
            self._paused_s = 0.0
            previous, self._standby_parts = self._standby_parts, host_parts.part_names([latest])
            host_parts.record_standby_parts(host_parts.parts_directory(latest), previous | self._standby_parts)
            self._file_sender.send_checkpoint_files(latest, self.stored_row_files, with_parts=False)
            self.link.send(CheckpointCopyFinished(step, self._get_samples_for_step(step)))
            self.link.flush()
            self._checkpoint_throttle.record_transfer(start_s, time.monotonic() - self._paused_s)
        self._last_sent_checkpoint_name = name

    def _request_stored_chunks(self, timeout_s: float) -> ModelChunksListed:
        self.link.send(ListModelChunks())
        deadline_s = time.monotonic() + timeout_s
        while self.link.end_reason is None and time.monotonic() < deadline_s:
            with suppress(Empty):
                return self.chunk_listings.get(timeout=_SEND_INTERVAL_S)
        # A late answer would be taken for the next one. The peer opens a new link.
        self.link.abort(f"it has not listed its checkpoint within {timeout_s:.0f} s")
        return ModelChunksListed()


class ReplicaSenderGroup:
    """The threads that copy the run's files from the coordinator's machine, one for each other machine."""

    def __init__(self) -> None:
        self._senders = list[ReplicaSender]()

    def add(self, new_sender: ReplicaSender) -> None:
        self._senders = [*(sender for sender in self._senders if sender.link.end_reason is None), new_sender]

    def start(self) -> None:
        for sender in self._senders:
            if sender.ident is None:
                sender.start()

    def record_stored_row_files(self, link: Link, message: RowFilesStored) -> None:
        for sender in self._senders:
            if sender.link is link:
                sender.stored_row_files = message.sha256_by_name

    def record_stored_chunks(self, link: Link, message: ModelChunksListed) -> None:
        for sender in self._senders:
            if sender.link is link:
                sender.chunk_listings.put(message)

    def set_failing_over(self, is_failing_over: bool) -> None:
        for sender in self._senders:
            sender.is_failing_over = is_failing_over

    def finish(self) -> None:
        for sender in self._senders:
            sender.finish()
        self.start()

    def wait(self, timeout_s: float) -> bool:
        """Waits until all sender threads have ended, and returns False after a timeout. Call ``finish`` first."""
        deadline_s = time.monotonic() + timeout_s
        started = [sender for sender in self._senders if sender.ident is not None]
        for sender in started:
            sender.join(max(deadline_s - time.monotonic(), 0.0))
        return not any(sender.is_alive() for sender in started)

    def abort(self, reason: str) -> None:
        for sender in self._senders:
            sender.link.abort(reason)
        self._senders = []


class ReplicaReceiver:
    """Writes the run's files that arrive on one connection to ``directory``.

    ``staging_directory``: a directory on the same disk, for an arriving checkpoint. ``on_copy_complete(samples)`` is
    called when the run can be continued from this copy. A checkpoint may take half of the free space, or all with
    ``may_fill_disk``. ``earlier_copy``: the run directory from which unchanged files are reused; by default
    ``directory``. ``stored_model``: the model whose chunks the caller lists for the sender.
    """

    def __init__(
        self,
        directory: Path,
        staging_directory: Path,
        on_copy_complete: Callable[[int], None],
        *,
        may_fill_disk: bool = False,
        earlier_copy: Path | None = None,
        stored_model: StoredModel | None = None,
    ) -> None:
        self._may_fill_disk = may_fill_disk
        self._earlier_copy = earlier_copy or directory
        self._stored_model = stored_model or StoredModel()
        self._reused_files = dict[str, str]()  # name -> SHA-256 of the files to reuse from an earlier checkpoint
        self._directory = directory
        self._staging_directory = staging_directory
        self._on_checkpoint_copied = on_copy_complete
        self._next_offset_by_file = dict[Path, int]()  # file -> the byte offset at which its next chunk must begin
        self._remaining_checkpoint_bytes = 0  # bytes of the announced checkpoint that have not arrived yet
        self._is_checkpoint_discarded = False  # True if the arriving checkpoint cannot be written, and is discarded
        self._is_directory_prepared = False
        self._has_reported_failure = False
        self._variables_receiver = VariableSnapshotReceiver(directory)

    def __call__(self, event: LinkEvent) -> None:
        if not isinstance(event, PeerMessage):
            return
        if isinstance(event.message, ListModelChunks):
            with suppress(LinkEndedError, TimeoutError):
                event.link.send(self._stored_model.list_chunks(self._earlier_copy), timeout_s=0)
            return
        try:
            self.handle_message(event.message)
            if isinstance(event.message, CheckpointCopyFinished) and event.message.step is not None:
                # After a failure, ask for all files again: a damaged stored file may have caused it.
                stored = {} if self._is_checkpoint_discarded else stored_row_files(self._directory)
                with suppress(LinkEndedError, TimeoutError):
                    event.link.send(RowFilesStored(stored), timeout_s=0)
        except (OSError, PacelineError) as error:
            if isinstance(event.message, CheckpointCopyStarted | CheckpointCopyFinished):
                with suppress(LinkEndedError, TimeoutError):
                    event.link.send(RowFilesStored({}), timeout_s=0)
            if not self._has_reported_failure:
                self._has_reported_failure = True
                with suppress(LinkEndedError, TimeoutError):
                    event.link.send(ReplicationFailed(str(error).partition("\n")[0][:2000]), timeout_s=0)

    def handle_message(self, message: object) -> None:
        """Handles one message of the sender.

        Raises InvalidMessageError for a wrong name or size, OSError or PacelineError if the copy cannot be written.
        """
        match message:
            case ReplicatedFileChunk(is_checkpoint_file=True):
                self._store_checkpoint_fragment(message)
            case ReusedModelChunk(offset=offset):
                data = self._stored_model.read(message)
                self._store_checkpoint_fragment(ReplicatedFileChunk(MODEL_FILE, offset, data, is_checkpoint_file=True))
            case ReplicatedFileChunk():
                self._store_run_file_fragment(message)
            case VariableSnapshotChunk() | RanksWithVariableSnapshots():
                self._variables_receiver.handle_message(message)
            case CheckpointCopyStarted(size_bytes=size_bytes):
                self._remaining_checkpoint_bytes = size_bytes
                self._is_checkpoint_discarded = True
                self._reused_files = message.reused
                self._stored_model.open_newest(self._earlier_copy)
                shutil.rmtree(self._staging_directory, ignore_errors=True)
                self._staging_directory.mkdir()
                check_free_space(self._staging_directory, size_bytes, may_fill_disk=self._may_fill_disk)
                self._link_reused_files()
                self._is_checkpoint_discarded = False
            case CheckpointCopyFinished(step=None):
                self._on_checkpoint_copied(message.samples)
            case CheckpointCopyFinished(step=int(step)) if not self._is_checkpoint_discarded:
                self._commit_checkpoint(step)
                self._on_checkpoint_copied(message.samples)

    def _link_reused_files(self) -> None:
        """Links files of the newest stored checkpoint into the arriving one. Raises ConfigError if one is missing."""
        newest = CheckpointStore(self._earlier_copy).list_checkpoint_paths()[-1:] if self._reused_files else []
        stored = embedding_file_hashes(newest[0]) if newest else {}
        for name, sha256 in self._reused_files.items():
            if stored.get(name) != sha256:
                raise ConfigError(f"the earlier copy of the run no longer has {name[:200]!r}")
            link_or_copy(newest[0] / name, self._staging_directory / name)

    def _commit_checkpoint(self, step: int) -> None:
        """Replaces all stored checkpoints by the received one. Raises ConfigError, and changes nothing, if the received
        checkpoint is damaged."""
        checkpoints = CheckpointStore(self._directory, keep=1)
        staging = self._staging_directory
        if checkpoints.load(staging, verified=self._reused_files.items()).step != step:
            raise ConfigError(f"the copy of the checkpoint of step {step} is of another step")
        for path in staging.iterdir():
            fsync_path(path)
        for name in _RESUME_SIDECAR_FILES:
            if (staging / name).exists():
                (staging / name).replace(self._directory / name)
            else:
                (self._directory / name).unlink(missing_ok=True)
        checkpoints.add_received_checkpoint(staging, step)
        self._stored_model.open_newest(self._directory)

    def _store_run_file_fragment(self, fragment: ReplicatedFileChunk) -> None:
        is_whole_file = fragment.name in _REWRITTEN_FILES and not fragment.offset
        if not is_whole_file and not _APPEND_ONLY_FILE_PATTERN.fullmatch(fragment.name):
            raise InvalidMessageError(f"a run has no file {fragment.name[:200]!r}")
        path = self._directory / fragment.name
        if not is_whole_file:
            self._check_and_advance_offset(path, fragment)
        if not self._is_directory_prepared:
            self._is_directory_prepared = True
            (self._directory / "logs").mkdir(exist_ok=True)
            # an earlier coordinator on this machine may have left a summary when it stepped down
            (self._directory / "summary.json").unlink(missing_ok=True)
        if is_whole_file:
            replace_file_atomically(path, [fragment.data])
        else:
            _write_fragment(path, fragment)

    def _store_checkpoint_fragment(self, fragment: ReplicatedFileChunk) -> None:
        self._remaining_checkpoint_bytes -= len(fragment.data)
        # Refuse data for a reused file: it is linked to the earlier checkpoint, which would change too.
        is_new_file = _CHECKPOINT_FILE_PATTERN.fullmatch(fragment.name) and fragment.name not in self._reused_files
        if not is_new_file or self._remaining_checkpoint_bytes < 0:
            raise InvalidMessageError(f"the file {fragment.name[:200]!r} does not belong to the announced checkpoint")
        self._check_and_advance_offset(self._staging_directory / fragment.name, fragment)
        if not self._is_checkpoint_discarded:
            self._is_checkpoint_discarded = True
            _write_fragment(self._staging_directory / fragment.name, fragment)
            self._is_checkpoint_discarded = False

    def _check_and_advance_offset(self, path: Path, fragment: ReplicatedFileChunk) -> None:
        if fragment.offset not in (0, self._next_offset_by_file.get(path)):
            raise InvalidMessageError(
                f"a piece of {fragment.name} begins at byte {fragment.offset}, not after the last one"
            )
        self._next_offset_by_file[path] = fragment.offset + len(fragment.data)


def is_replicated_file(name: str) -> bool:
    """True if ``RunFileSender`` copies this file of a run's directory."""
    return name in (*_REWRITTEN_FILES, *_RESUME_SIDECAR_FILES) or bool(_APPEND_ONLY_FILE_PATTERN.fullmatch(name))


def stored_row_files(directory: Path) -> dict[str, str]:
    """Returns the SHA-256 of each file of embedding rows in a run's newest checkpoint. Raises HostError."""
    checkpoints = CheckpointStore(directory).list_checkpoint_paths()
    return embedding_file_hashes(checkpoints[-1]) if checkpoints else {}


def _write_fragment(path: Path, fragment: ReplicatedFileChunk) -> None:
    """Writes a chunk into the file in place, so that machines that share a directory can write the same file."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o666), "wb") as file:
        file.seek(fragment.offset)
        file.write(fragment.data)
        if not fragment.offset:
            file.truncate()
