"""Stores an open run's invitations on its first machine. The file is in no copy of the run, and outlasts a resume."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from paceline.errors import HostError
from paceline.network.job_key import KEY_BYTES, JobKey
from paceline.network.tls import derive_authority_certificate
from paceline.protocol.hosts.invitations import Authority, IssuedInvitation
from paceline.protocol.hosts.member_table import FIRST_HOST
from paceline.run_lock import agent_directory
from paceline.starters.invitations.join_messages import RunOffer
from paceline.system.file_io import fsync_file, open_private, replace_file
from paceline.system.file_locks import lock_file

_FILE_NAME = ".invitations"  # hidden, since other machines may read the project's other files


class RunInvitations(msgspec.Struct):
    """``host``, ``port``: where other machines connect. ``inviter_secret`` proves to them which run answers."""

    inviter_secret: bytes
    host: str
    port: int
    offer: RunOffer
    issued: list[IssuedInvitation] = []

    def update(self, record: IssuedInvitation) -> None:
        self.issued = [record if each.authority == record.authority else each for each in self.issued]


def describe_key(key: JobKey) -> Authority:
    return Authority(key.fingerprint, derive_authority_certificate(key))


class InvitationFile:
    """Any thread or process may call the methods. They raise HostError."""

    def __init__(self, run_directory: Path) -> None:
        self.path = agent_directory(run_directory.absolute(), FIRST_HOST) / _FILE_NAME
        self._last_read: tuple[tuple[int, ...], RunInvitations] | None = None

    def announce_session(self, host: str, port: int, offer: RunOffer) -> None:
        with self._lock():
            new = RunInvitations(secrets.token_bytes(KEY_BYTES), host, port, offer)
            old = self.read() if self.path.exists() else new
            self._write(RunInvitations(old.inviter_secret, host, port, offer, old.issued))

    def read(self) -> RunInvitations:
        """Returns the same object while the file is unchanged."""
        with self._explain_errors():
            status = self.path.stat()
            version = status.st_ino, status.st_mtime_ns, status.st_size
            if (last := self._last_read) is None or last[0] != version:
                last = version, msgspec.json.decode(self.path.read_bytes(), type=RunInvitations)
                self._last_read = last
            return last[1]

    @contextmanager
    def edit(self) -> Iterator[RunInvitations]:
        with self._lock():
            invitations = msgspec.json.decode(self.path.read_bytes(), type=RunInvitations)
            yield invitations
            self._write(invitations)

    def _write(self, invitations: RunInvitations) -> None:
        temporary_path = self.path.with_suffix(".tmp")
        with open(temporary_path, "wb", opener=open_private) as file:
            file.write(msgspec.json.encode(invitations))
            file.flush()
            fsync_file(file.fileno())  # a revocation must outlast a power cut
        replace_file(temporary_path, self.path)

    @contextmanager
    def _lock(self) -> Iterator[None]:
        with self._explain_errors():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with open(self.path.with_suffix(".lock"), "wb", opener=open_private) as lock:
                lock_file(lock.fileno())
                yield

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, msgspec.DecodeError) as error:
            raise HostError(f"cannot use the run's list of invitations, {self.path}", why=str(error)) from None
