"""Stores the snapshots of a worker's variables with its position in the data, and reads them after a restart.

It runs where the run's directory is: in the worker, or in a remote worker's proxy. A snapshot is opaque here.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from paceline.core.epochs.data_position import loader_of, make_epoch_id, number_of, trained_batches
from paceline.core.epochs.fast_forward import FastForward
from paceline.core.epochs.leases import Leases
from paceline.core.epochs.reconciler import Reconciler
from paceline.core.epochs.script_counters import finished_epochs
from paceline.core.process.context import Context
from paceline.core.steps.worker_progress import Progress
from paceline.core.variables import variable_files
from paceline.core.variables.variable_files import SnapshotHeader
from paceline.errors import warning
from paceline.protocol import messages
from paceline.protocol.sync_steps import LEFT

REPLACED, ADDED, RESUMED = "replaced", "added", "resumed"
_PEER_TIMEOUT_S, _POLL_S = 60.0, 0.005


class VariableCalls(Protocol):
    """How a script's side of a worker stores and finds snapshots of its variables."""

    @property
    def restart(self) -> str:
        """Why this process has to catch up: REPLACED, ADDED or RESUMED. "" if it does not."""

    def save_variables(self, loader: int, snapshot: bytes) -> None:
        """Stores a snapshot that was taken just now, in a loop over ``loader``."""

    def load_variables(self, rank: int) -> bytes:
        """Returns the newest snapshot of worker ``rank``; empty bytes if there is none."""

    def current_epoch(self, loader: int) -> int:
        """Returns how many epochs over ``loader`` the script has finished or replayed."""

    def missed_batches(self) -> int | None:
        """Returns how many batches the replaced process had trained on after its last snapshot; None if that is not
        known, or they cannot be replayed. Call it in the loop of that snapshot."""

    def await_peer(self, loader: int) -> int | None:
        """Blocks until another worker has begun this epoch. Returns its rank if its snapshot is from this epoch."""

    def forbid_replay(self) -> None:
        """Called when the script reads ahead or from several loaders: a replay would use up batches that count."""

    def mute(self, is_muted: bool) -> None:
        """While muted, the script replays batches: its steps, sums and logged values do not count."""


class StoredVariables:
    """Implements ``VariableCalls``."""

    def __init__(
        self,
        context: Context,
        catching_up: FastForward,
        progress: Progress,
        settling: Reconciler,
        leases: Mapping[int, Leases],
    ) -> None:
        self._context, self._run_state, self._rank = context, context.run_state, context.rank
        self._catching_up, self._progress, self._settling, self._leases = catching_up, progress, settling, leases
        self.places: Mapping[int, tuple[int, int]] = {}  # loader -> (ID of its epoch, number of batches read)
        self.epoch_of: Callable[[int], int] = lambda _: 0
        kinds = {"": catching_up.joined, ADDED: catching_up.is_added, RESUMED: catching_up.resumed is not None}
        self.restart = next((kind for kind, is_so in kinds.items() if is_so), REPLACED)
        self._path = variable_files.path_of(context.directory, context.rank)
        self._header: SnapshotHeader | None = None  # of the file that the replaced process has left
        self.is_beginning = False  # True while a loop begins, before ``places`` has its epoch
        self._can_replay, self._has_warned = True, False

    @property
    def is_new(self) -> bool:
        """True if ``paceline scale``, or a resume with more workers, has added this worker."""
        lacks_snapshot = bool(self._context.job.save_variables) and self._header is None
        return self.restart == ADDED or (self.restart == RESUMED and self._rank > 0 and lacks_snapshot)

    def save_variables(self, loader: int, snapshot: bytes | memoryview) -> None:
        self._write(self._header_here(loader, len(snapshot)), snapshot)

    def _header_here(self, loader: int, size_bytes: int) -> SnapshotHeader:
        epoch_id, batches = self.places.get(loader, (0, 0))
        if self.is_beginning and (not epoch_id or number_of(epoch_id) < self.epoch_of(loader)):
            epoch_id, batches = make_epoch_id(loader, self.epoch_of(loader)), 0
        if loader in self._leases:
            batches = self._leases[loader].place
        return SnapshotHeader(size_bytes, self._progress.step_number, epoch_id, batches, can_replay=self._can_replay)

    def forbid_replay(self) -> None:
        self._can_replay = False
        if (found := variable_files.read(self._path)) is not None:
            self._write(replace(found[0], can_replay=False), found[1])

    def _write(self, header: SnapshotHeader, snapshot: bytes | memoryview) -> None:
        try:
            variable_files.write(self._path, header, snapshot)
        except OSError as error:
            variable_files.remove(self._path)  # an older snapshot might pass for the newest
            if not self._has_warned:
                what = f"the script's variables cannot be saved: {error.strerror}"
                fix = f"make room in {self._context.directory}"
                self._context.channel.send(
                    messages.UserNotice(warning(what, why="a restarted worker needs them", fix=fix))
                )
            self._has_warned = True

    def for_checkpoint(self, new: tuple[int, memoryview] | None) -> bytes:
        """Returns the content of this worker's file. ``new``: the arguments of a ``save_variables`` before that."""
        if new is not None:
            self.save_variables(*new)
        found = variable_files.read(self._path) if self._context.job.save_variables else None
        return b"" if found is None else variable_files.encode(found[0]) + found[1]

    def load_variables(self, rank: int) -> bytes:
        if rank == self._rank and self.restart == ADDED:
            variable_files.remove(self._path)  # it is of an earlier worker with this rank
        found = variable_files.read(variable_files.path_of(self._context.directory, rank))
        if found is None:
            return b""
        if rank == self._rank:
            self._header = header = found[0]
            if self._run_state.trained[loader_of(header.epoch_id)]:  # what came before that loop is finished
                self._catching_up.note_begun(header.epoch_id)
        return bytes(found[1])

    def current_epoch(self, loader: int) -> int:
        catching_up = self._catching_up
        return catching_up.num_replayed_epochs(loader) if catching_up.is_muted else self.epoch_of(loader)

    def missed_batches(self) -> int | None:
        if self._header is None:
            return None
        with self._context.lock:
            self._settling.settle_places()
            trained = trained_batches(self._context, self._leases)
        missed = variable_files.missed_batches(self._header, self._rank, trained)
        loader = loader_of(self._header.epoch_id)
        is_of_checkpoint = self._header.missed >= 0 and not self._catching_up.is_muted and loader in self.places
        if is_of_checkpoint and (found := variable_files.read(self._path)) is not None:
            # The resumed run counts positions anew, and this worker may die before its next snapshot.
            here = self._header_here(loader, len(found[1]))
            self._write(replace(here, batches=here.batches - found[0].missed, can_replay=found[0].can_replay), found[1])
        return missed

    def await_peer(self, loader: int) -> int | None:
        run_state, until_s = self._run_state, time.monotonic() + _PEER_TIMEOUT_S
        wanted = loader, self.epoch_of(loader)
        while True:
            peers = [w for w in reversed(range(self._rank)) if run_state.gone[w] != LEFT]
            # A worker takes its snapshot before it records its first batch of an epoch.
            awaited = [
                w for w in peers if not run_state.gone[w] and finished_epochs(run_state, w) < self._progress.passes
            ]
            for peer in peers:
                found = variable_files.read(variable_files.path_of(self._context.directory, peer))
                if found is not None and (loader_of(found[0].epoch_id), number_of(found[0].epoch_id)) == wanted:
                    return peer
            if not awaited or run_state.abort or run_state.interrupt or time.monotonic() > until_s:
                return None
            time.sleep(_POLL_S)

    def mute(self, is_muted: bool) -> None:
        self._catching_up.is_replaying_batches = is_muted
