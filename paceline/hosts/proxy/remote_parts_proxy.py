"""Gathers a remote worker's parts on the coordinator's host (``core/checkpoint/host_parts.py``).
``remote/remote_parts.py`` is the worker's side."""

from __future__ import annotations

import math
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from paceline.core.checkpoint import host_parts
from paceline.core.checkpoint.checkpoints import CheckpointStore, fsync_path
from paceline.core.process.process_context import ProcessContext
from paceline.errors import HostError
from paceline.hosts.links.worker_link_proxy import WorkerConnection
from paceline.network.tcp_connection import TransferDetector
from paceline.protocol.hosts.remote_messages import FindPart, PartChunk, UploadParts

_QUICK_UPLOAD_S = 2.0  # a run that stops or ends waits for a part that takes at most this long
_POLL_INTERVAL_S = 1.0


class ProxyParts:
    """``host``: the name of the worker's host in ``--hosts``."""

    def __init__(self, context: ProcessContext, channel: WorkerConnection, host: str) -> None:
        self._job = context.job
        self._channel = channel
        self._host = host
        self._store = CheckpointStore(context.directory)
        self._directory = context.directory / host_parts.PARTS_DIRECTORY
        self._wanted_name = ""
        self._newest_names: Sequence[str] = ()
        self._last_names: Sequence[str] = ()  # the parts of the run's last checkpoint
        self._run_state = context.run_state
        self._next_poll_s = 0.0
        channel.on_part_chunk = self._write_chunk

    def _list_checkpoints(self) -> list[Path]:
        with suppress(HostError):  # the launcher reports it
            return self._store.list_checkpoint_paths()
        return []

    def names_in_use(self) -> tuple[str, ...]:
        return tuple(host_parts.parts_in_use(self._list_checkpoints()))

    def find_on_host(self, names: Sequence[str]) -> str:
        """Returns the first of these parts that the worker's host has; else ""."""
        found = self._channel.call_worker(FindPart([*names])).value if names else ""
        return str(found) if found in names else ""

    def describe(self, names: Sequence[str], *, is_last: bool) -> host_parts.HostParts:
        """``is_last``: the run stops or ends, so the worker uploads now. With SSH, it may skip a slow upload."""
        self._newest_names = names
        self._last_names = names if is_last else ()
        may_stay = self._job.engine == "ssh" and not self._job.copy_to
        absent = [name for name in self._last_names if not (self._directory / name).exists()]
        request = UploadParts(absent, _QUICK_UPLOAD_S if may_stay else math.inf)
        return host_parts.HostParts(self._host, str(self._channel.call_worker(request).value), tuple(names))

    def gather_last_checkpoint(self) -> None:
        """Uploads the newest checkpoint's parts at the script's end, if it was a periodic checkpoint that is kept."""
        is_kept = self._run_state.is_interrupted or (self._job.keeps_checkpoints and not self._job.copies_last_step)
        if is_kept and self._newest_names and not self._last_names:
            self.describe(self._newest_names, is_last=True)

    def choose_upload(self) -> str:
        """Returns the part that the worker is to upload in the background; "" for none."""
        if self._job.pace.averages_parameters and time.monotonic() >= self._next_poll_s:
            self._next_poll_s = time.monotonic() + _POLL_INTERVAL_S
            checkpoint = host_parts.checkpoint_to_gather(self._list_checkpoints())
            parts = None if checkpoint is None else host_parts.absent_parts(checkpoint).get(self._channel.rank)
            self._wanted_name = "" if parts is None else parts.names[0]
        return self._wanted_name

    def _write_chunk(self, chunk: PartChunk) -> None:
        if chunk.name not in (self._wanted_name, *self._last_names):
            return
        try:
            is_lost = not self._try_write_chunk(chunk)
        except OSError:
            is_lost = True
        if is_lost:
            host_parts.delete_parts(self._directory, [f"{chunk.name}.new"])
            host_parts.mark_lost(self._directory, chunk.name)
        if is_lost or (self._directory / chunk.name).exists():
            self._wanted_name = ""
            self._next_poll_s = 0.0

    def _try_write_chunk(self, chunk: PartChunk) -> bool:
        """Returns False if the worker lacks the part, or if it would take over half of the free space."""
        temporary = self._directory / f"{chunk.name}.new-{self._channel.rank}"
        self._directory.mkdir(exist_ok=True)
        if not chunk.offset and not 0 < 2 * chunk.size_bytes <= shutil.disk_usage(self._directory).free:
            return False
        if chunk.name in self._last_names:
            TransferDetector.announce(max(chunk.size_bytes - chunk.offset - len(chunk.data), 0))
        with temporary.open("ab" if chunk.offset else "wb") as file:
            if file.tell() != chunk.offset:  # the rest of an upload that was no longer wanted; the worker starts again
                return True
            file.write(chunk.data)
        if chunk.offset + len(chunk.data) >= chunk.size_bytes:
            if not host_parts.is_intact(temporary, chunk.name):
                return False
            fsync_path(temporary)
            os.rename(temporary, self._directory / chunk.name)
        return True
