"""Collects the workers' parts of a checkpoint in the launcher, and writes them while training continues.

Each part is in its own shared memory, which no process changes any more. Needs no torch.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import msgspec

from paceline.core.checkpoint.checkpoints import ROWS, Checkpoints, NotDeleted
from paceline.core.checkpoint.embedding_manifest import RowHolder, SavedRows
from paceline.core.checkpoint.safetensors import DTYPES, StreamedFile, Tensor
from paceline.errors import PacelineError, warning
from paceline.protocol import messages

TellUser = Callable[[str, str], None]  # sends a message to the user; arguments: kind of message, text


@dataclass
class _Gathered:
    number: int
    missing: set[int]
    shared: bool = False
    step: int = 0
    tensors: dict[str, dict[str, Tensor]] = field(default_factory=dict)
    documents: dict[str, Any] = field(default_factory=dict)

    @property
    def has_script_state(self) -> bool:
        """True if some worker has contributed up-to-date schedulers and buffers to this checkpoint."""
        own = [text for name, text in self.documents.items() if name.startswith("worker-")]
        return any(not msgspec.json.decode(text).get("is_behind") for text in own)


class AsyncCheckpointWriter:
    """Writes checkpoints in a background thread.

    ``tell``: reports to the user whether a checkpoint was saved; called only from ``turn`` and ``close``. ``first``:
    the message for the first automatic checkpoint, or "" if the user has asked for checkpoints. Later automatic
    checkpoints are not reported, and of several failures in a row only the first is.
    """

    def __init__(self, checkpoints: Checkpoints, workers: int, tell: TellUser, first: str = "") -> None:
        self._checkpoints, self._tell = checkpoints, tell
        self._first, self.is_automatic = first, bool(first)
        self._has_failed = False  # True if the last automatic checkpoint could not be saved
        self._has_leftovers = False  # True if old checkpoints could not be deleted after the last one
        self._present = set(range(workers))
        self._open: dict[int, _Gathered] = {}
        self._written = 0
        self._next: _Gathered | None = None
        self._thread: threading.Thread | None = None
        self.rows: RowHolder | None = None  # connection to the embedding servers, if the run has any
        self.documents: dict[str, Any] = {}  # the launcher's own files, which every checkpoint gets
        self._said: list[tuple[str, str]] = []

    def add_part(self, rank: int, part: messages.CheckpointPart, fd: int) -> None:
        """Adds a worker's part to its checkpoint. ``fd``: the shared memory with the part's tensors; closed here."""
        try:
            if part.number <= self._written:
                return
            gathered = self._open.setdefault(part.number, _Gathered(part.number, set(self._present)))
            memory = memoryview(mmap.mmap(fd, os.fstat(fd).st_size, prot=mmap.PROT_READ))
        finally:
            os.close(fd)
        layout, documents = msgspec.msgpack.decode(part.layout)
        for stem, group in layout.items():
            gathered.tensors[stem] = {name: _tensor(memory, *where) for name, where in group.items()}
        gathered.documents |= documents
        if "state" in documents:
            gathered.shared, gathered.step = True, part.step
        if f"worker-{rank}" in documents:
            gathered.missing.discard(rank)
        self._finish()

    def joined(self, rank: int) -> None:
        """Called when a worker was added. Only checkpoints that begin later wait for its part."""
        self._present.add(rank)

    def lost(self, rank: int, *, finished: bool = False) -> None:
        """Called when a worker has died or finished. Checkpoints no longer wait for its part."""
        if finished:
            self._present.discard(rank)
        for gathered in self._open.values():
            gathered.missing.discard(rank)
        self._finish()

    def turn(self, *, diverges: bool = False) -> None:
        """Tells the user which checkpoints were saved. Begins to write the next one if none is being written.
        ``diverges``: the loss is not finite, so an automatic checkpoint must not replace an earlier one."""
        if diverges and self.is_automatic:
            self._next = None
        if self._thread is not None and not self._thread.is_alive():
            self._thread.join()
            self._thread = None
        said, self._said = self._said, []
        for kind, text in said:
            self._tell(kind, text)
        if self._thread is None and self._next is not None:
            self._thread = threading.Thread(target=self._write, args=(self._next,))
            self._next = None
            self._thread.start()

    def close(self, *, trim: bool = False) -> None:
        """Blocks until all complete checkpoints are written. ``trim``: then deletes all but the last one."""
        while self._thread is not None or self._next is not None:
            if self._thread is not None:
                self._thread.join()
            self.turn()
        self.turn()
        if trim:
            self._checkpoints.trim()

    def _finish(self) -> None:
        whole = [number for number, gathered in self._open.items() if gathered.shared and not gathered.missing]
        if whole:
            self._written = max(whole)
            if self._open[self._written].has_script_state:
                self._next = self._open[self._written]  # replaces an older checkpoint that is not being written yet
            self._open = {number: gathered for number, gathered in self._open.items() if number > self._written}

    def _write(self, gathered: _Gathered) -> None:
        is_optional = self.is_automatic
        try:
            with self._files_of_rows(gathered) as rows:
                contents = gathered.step, gathered.tensors, gathered.documents | self.documents
                path = self._checkpoints.write(*contents, is_optional=is_optional, streamed=rows)
        except NotDeleted as error:
            if not (is_optional and self._has_leftovers):
                self._said.append(("alarm", warning(error.what, fix=error.fix)))
            self._has_failed, self._has_leftovers = False, True
            return
        except PacelineError as error:
            if not (is_optional and self._has_failed):
                self._said.append(("alarm", warning(error.what, why=error.why, fix=error.fix)))
            self._has_failed = is_optional
            return
        self._has_failed = self._has_leftovers = False
        if not is_optional:
            self._said.append(("checkpoint", f"checkpoint of step {gathered.step} saved in {path}"))
        elif self._first:
            self._said.append(("checkpoint", self._first))
            self._first = ""

    def _files_of_rows(self, gathered: _Gathered) -> AbstractContextManager[Mapping[str, StreamedFile]]:
        if self.rows is None or ROWS not in gathered.documents:
            return nullcontext({})
        return self.rows.files(gathered.number, msgspec.json.decode(gathered.documents[ROWS], type=SavedRows))


def _tensor(memory: memoryview, dtype: str, shape: list[int], place: int) -> Tensor:
    size = DTYPES[dtype][1] if dtype in DTYPES else 1
    for length in shape:
        size *= length
    return Tensor(dtype, tuple(shape), memory[place : place + size])
