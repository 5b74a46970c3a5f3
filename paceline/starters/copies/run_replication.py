"""Copies a run's directory from the coordinator's machine to the others.

Every machine gets settings, metrics, events and logs once a second, for ``paceline attach`` and ``paceline runs``. The
standby also gets the newest checkpoint, which replaces its older one only when every byte is checked, and the
scripts' variables (``variable_copies.py``).
"""

from __future__ import annotations

import os
import re
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from paceline.core.checkpoint.checkpoints import Checkpoints, step_of
from paceline.core.epochs import epoch_hashes, reduce_history
from paceline.core.launcher.run_files import replace_file
from paceline.errors import PacelineError
from paceline.network.link import Event, Link, LinkEnded, Received
from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.protocol.messages import Number
from paceline.starters.copies.variable_copies import VariablesPiece, VariablesRanks, VariablesReceiver, VariablesSender

PIECE_BYTES = 1 << 20
_EVERY_S = 1.0
# The fractions of the time that sending may take. Each has its own, so that a large checkpoint delays no variables.
_CHECKPOINTS_SHARE, _VARIABLES_SHARE = 0.04, 0.01
_REWRITTEN = ("config.toml", "run.json", "summary.json")
_GROWING = re.compile(r"metrics\.jsonl|events\.jsonl|logs/(?:worker|server)-\d{1,4}\.log")
_OF_CHECKPOINT = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}")
_BESIDE = (epoch_hashes.NAME, reduce_history.NAME)  # files of the run's directory that a resume reads


class CopiedBytes(msgspec.Struct, frozen=True, tag=10):
    """A part of a file of the run's directory, or of the checkpoint that is being sent. Parts come in order."""

    name: str
    offset: Number
    data: Annotated[bytes, msgspec.Meta(max_length=PIECE_BYTES)]
    is_of_checkpoint: bool = False


class CheckpointBegin(msgspec.Struct, frozen=True, tag=11):
    """Announces a checkpoint, whose files follow in chunks."""

    size_bytes: Number


class Complete(msgspec.Struct, frozen=True, tag=12):
    """Tells the standby machine that the whole checkpoint of ``step`` was sent.

    ``step`` is None if the run has no checkpoint yet, or both machines share the folder.
    """

    step: Number | None
    samples: Number


class ReplicationFailed(msgspec.Struct, frozen=True, tag=13):
    """Tells the coordinator's machine why another machine cannot write its copy of the run."""

    why: Annotated[str, msgspec.Meta(max_length=2000)]


CopyMessage = CopiedBytes | CheckpointBegin | Complete | ReplicationFailed | VariablesPiece | VariablesRanks


class _TransferThrottle:
    """Spaces out transfers, so that they take the fraction ``share`` of the time."""

    def __init__(self, share: float) -> None:
        self._share, self._due_s, self._took_s = share, 0.0, 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_s

    def note_transfer(self, began_s: float) -> None:
        # Uses the faster of the last two transfers, so that one network outage does not cause a long pause.
        before_s, self._took_s = self._took_s, time.monotonic() - began_s
        self._due_s = began_s + min(before_s, self._took_s) / self._share


class CopySender(threading.Thread):
    """Sends the files of ``directory`` to another machine, until the link ends or ``finish`` is called.

    ``is_shared``: that machine shares the folder, and needs no files. ``is_standby()``: True if it also needs
    checkpoints and variables. ``samples_at(step)``: the number of samples trained on up to that step.
    """

    def __init__(
        self,
        link: Link,
        directory: Path,
        is_standby: Callable[[], bool],
        samples_at: Callable[[int], int],
        *,
        is_shared: bool,
    ) -> None:
        super().__init__(name="paceline-copies", daemon=True)
        self.link, self._directory, self._is_shared = link, directory, is_shared
        self._is_standby, self._samples_at = is_standby, samples_at
        # by file name: the content last sent; for append-only files, the number of bytes sent
        self._rewritten, self._offsets = dict[str, bytes](), dict[str, int]()
        self._checkpoint: str | None = None  # name of the checkpoint that was sent last; "" if the run had none
        self._variables = VariablesSender(directory)
        self._checkpoints_share, self._variables_share = (
            _TransferThrottle(_CHECKPOINTS_SHARE),
            _TransferThrottle(_VARIABLES_SHARE),
        )
        self._is_last = threading.Event()
        # True if another machine will continue the run: sends the last checkpoint, and no summary
        self.transfers_state = False

    def finish(self) -> None:
        """Makes the thread send the rest of the run's files, and then close the link."""
        self._is_last.set()

    def run(self) -> None:
        with suppress(LinkEnded):
            while self.link.ended is None and not self._is_last.is_set():
                self._send_files()
                if self._is_standby() and self._variables_share.is_due:
                    self._send_variables()
                if self._is_standby() and self._checkpoints_share.is_due:
                    # the checkpoint may have been deleted for a newer one meanwhile
                    with suppress(OSError, PacelineError):
                        self._send_checkpoint()
                self._is_last.wait(_EVERY_S)
            self._send_files()
            if self.transfers_state and self._is_standby():
                with suppress(OSError, PacelineError):
                    self._send_checkpoint()
                self._send_variables()  # the checkpoint lacks those of lost workers
            self.link.close()

    def _send_files(self) -> None:
        if self._is_shared:
            return
        rewritten = dict[str, bytes]()
        # these files are read first and sent last, so that a summary never arrives before the last log lines
        for name in _REWRITTEN:
            with suppress(OSError):
                rewritten[name] = (self._directory / name).read_bytes()
        # sends a summary only at the run's end: a restart from a checkpoint also writes one briefly
        if self.transfers_state or not self._is_last.is_set():
            rewritten.pop("summary.json", None)
        logs = (f"logs/{path.name}" for path in self._directory.glob("logs/*"))
        for name in filter(_GROWING.fullmatch, ("events.jsonl", "metrics.jsonl", *logs)):
            with suppress(OSError), (self._directory / name).open("rb") as file:
                size_bytes = os.fstat(file.fileno()).st_size
                self._send(name, file, self._offsets.get(name), size_bytes)
                self._offsets[name] = size_bytes
        for name, data in rewritten.items():
            if self._rewritten.get(name) != data and len(data) <= PIECE_BYTES:
                self._rewritten[name] = data
                self.link.send(CopiedBytes(name, 0, data))

    def _send(self, name: str, file: BinaryIO, start: int | None, stop: int, *, is_of_checkpoint: bool = False) -> None:
        """Sends the bytes ``[start, stop)`` of a file. ``start``: None for a new file, which is sent also if empty."""
        for offset in range(start or 0, max(stop, start is None), PIECE_BYTES):
            data = os.pread(file.fileno(), min(PIECE_BYTES, stop - offset), offset)
            self.link.send(CopiedBytes(name, offset, data, is_of_checkpoint))

    def _send_variables(self) -> None:
        if self._is_shared:
            return
        began_s, has_sent = time.monotonic(), False
        for message in self._variables.changes():
            self.link.send(message)
            has_sent = True
        if has_sent:
            self.link.flush()
            self._variables_share.note_transfer(began_s)

    def _send_checkpoint(self) -> None:
        newest = next(reversed(Checkpoints(self._directory).paths()), None)
        name, step = ("", 0) if newest is None else (newest.name, step_of(newest))
        if name == self._checkpoint:
            return
        if newest is None or self._is_shared:
            self.link.send(Complete(None, self._samples_at(step)))
        else:
            began_s = time.monotonic()
            with ExitStack() as opened:  # open files stay readable if the checkpoint is deleted
                beside = [path for one in _BESIDE if (path := self._directory / one).exists()]
                files = {path.name: opened.enter_context(path.open("rb")) for path in (*beside, *newest.iterdir())}
                sizes = {one: os.fstat(file.fileno()).st_size for one, file in files.items()}
                self.link.send(CheckpointBegin(sum(sizes.values())))
                for one, file in files.items():
                    self._send(one, file, None, sizes[one], is_of_checkpoint=True)
            self.link.send(Complete(step, self._samples_at(step)))
            self.link.flush()
            self._checkpoints_share.note_transfer(began_s)
        self._checkpoint = name


class CopySenders:
    """The threads that copy the run's files from the coordinator's machine, one for each other machine."""

    def __init__(self) -> None:
        self._senders = list[CopySender]()

    def add(self, new: CopySender) -> None:
        self._senders = [*(sender for sender in self._senders if sender.link.ended is None), new]

    def start(self) -> None:
        for sender in self._senders:
            if sender.ident is None:
                sender.start()

    def prepare_to_leave(self, is_so: bool) -> None:
        for sender in self._senders:
            sender.transfers_state = is_so

    def finish(self) -> None:
        for sender in self._senders:
            sender.finish()
        self.start()

    def wait(self, timeout_s: float) -> bool:
        """Waits until all sender threads have ended, and returns False after a timeout. Call ``finish`` first."""
        until_s = time.monotonic() + timeout_s
        started = [sender for sender in self._senders if sender.ident is not None]
        for sender in started:
            sender.join(max(until_s - time.monotonic(), 0.0))
        return not any(sender.is_alive() for sender in started)

    def end(self, reason: str) -> None:
        for sender in self._senders:
            sender.link.end(reason)
        self._senders = []


class CopyReceiver:
    """Writes the run's files that arrive on one connection to ``directory``.

    ``incoming``: a folder on the same disk, for an arriving checkpoint. ``saved(samples)`` is called when the run can
    be continued from this copy.
    """

    def __init__(self, directory: Path, incoming: Path, saved: Callable[[int], None]) -> None:
        self._directory, self._incoming, self._saved = directory, incoming, saved
        self._offsets = dict[Path, int]()  # file -> the byte offset at which its next chunk must begin
        self._left_bytes = 0  # bytes of the announced checkpoint that have not arrived yet
        self._is_dropped = False  # True if the arriving checkpoint cannot be written, and is discarded
        self._has_begun = self._has_complained = False
        self._variables = VariablesReceiver(directory)

    def __call__(self, event: Event) -> None:
        if not isinstance(event, Received):
            return
        try:
            self.take(event.message)
        except (OSError, PacelineError) as error:
            if not self._has_complained:
                self._has_complained = True
                with suppress(LinkEnded, TimeoutError):
                    event.link.send(ReplicationFailed(str(error).partition("\n")[0][:2000]), timeout_s=0)

    def take(self, message: object) -> None:
        """Handles one message of the sender.

        Raises InvalidMessage for a wrong name or size, OSError or PacelineError if the copy cannot be written.
        """
        match message:
            case CopiedBytes(is_of_checkpoint=True):
                self._take_of_checkpoint(message)
            case CopiedBytes():
                self._take_of_run(message)
            case VariablesPiece() | VariablesRanks():
                self._variables.take(message)
            case CheckpointBegin(size_bytes=size_bytes):
                self._left_bytes, self._is_dropped = size_bytes, True
                shutil.rmtree(self._incoming, ignore_errors=True)
                self._incoming.mkdir()
                if 2 * size_bytes > (free_bytes := shutil.disk_usage(self._incoming).free):
                    raise OSError(f"it needs {size_bytes / 1e6:,.0f} MB, more than half of {free_bytes / 1e6:,.0f} MB")
                self._is_dropped = False
            case Complete(step=None):
                self._saved(message.samples)
            case Complete(step=int(step)) if not self._is_dropped:
                Checkpoints(self._directory).adopt(self._incoming, step, _BESIDE)
                self._saved(message.samples)

    def _take_of_run(self, piece: CopiedBytes) -> None:
        is_whole = piece.name in _REWRITTEN and not piece.offset
        if not is_whole and not _GROWING.fullmatch(piece.name):
            raise InvalidMessage(f"a run has no file {piece.name[:200]!r}")
        path = self._directory / piece.name
        if not is_whole:
            self._count(path, piece)
        if not self._has_begun:
            self._has_begun = True
            (self._directory / "logs").mkdir(exist_ok=True)
            # a coordinator that has stepped down here may have left a summary
            (self._directory / "summary.json").unlink(missing_ok=True)
        if is_whole:
            replace_file(path, [piece.data])
        else:
            _write(path, piece)

    def _take_of_checkpoint(self, piece: CopiedBytes) -> None:
        self._left_bytes -= len(piece.data)
        if not _OF_CHECKPOINT.fullmatch(piece.name) or self._left_bytes < 0:
            raise InvalidMessage(f"the file {piece.name[:200]!r} does not belong to the announced checkpoint")
        self._count(self._incoming / piece.name, piece)
        if not self._is_dropped:
            self._is_dropped = True
            _write(self._incoming / piece.name, piece)
            self._is_dropped = False

    def _count(self, path: Path, piece: CopiedBytes) -> None:
        if piece.offset not in (0, self._offsets.get(path)):
            raise InvalidMessage(f"a piece of {piece.name} begins at byte {piece.offset}, not after the last one")
        self._offsets[path] = piece.offset + len(piece.data)


def _write(path: Path, piece: CopiedBytes) -> None:
    """Writes a chunk into the file in place, so that machines that share a folder can write the same file."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o666), "wb") as file:
        file.seek(piece.offset)
        file.write(piece.data)
        if not piece.offset:
            file.truncate()
