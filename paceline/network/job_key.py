"""The job key: 32 secret bytes that only the processes of one job have.

``tls.py`` derives certificates from it. It is read from a file that only its owner can read (``PACELINE_JOB_KEY_FILE``)
or from the environment (``PACELINE_JOB_KEY``, hex or base64), never from a command line, which all users of a machine
can read. No log, ``repr`` or message contains it, only its fingerprint.
"""

from __future__ import annotations

import base64
import binascii
import os
import secrets
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from paceline.errors import ConfigError
from paceline.system.file_io import open_file
from paceline.system.users import find_exposure

KEY_BYTES = 32
KEY_FILE_ENV_VAR = "PACELINE_JOB_KEY_FILE"
KEY_ENV_VAR = "PACELINE_JOB_KEY"
_MAX_FILE_BYTES = 1024
_CREATE_KEY_HINT = "create a key: paceline key job.key"


class JobKey:
    """The key of one job. It cannot be pickled. Comparing or printing keys does not reveal them."""

    __slots__ = ("_secret",)

    def __init__(self, secret: bytes) -> None:
        if len(secret) != KEY_BYTES:
            raise ConfigError(f"a job key has {len(secret)} bytes; it must have {KEY_BYTES}", fix=_CREATE_KEY_HINT)
        if len(set(secret)) == 1:
            raise ConfigError(f"a job key is {KEY_BYTES} times the same byte; it must be random", fix=_CREATE_KEY_HINT)
        self._secret = bytes(secret)

    @property
    def fingerprint(self) -> str:
        """16 hex digits that identify the key in logs and do not reveal it."""
        return self.derive_subkey("fingerprint").hex()[:16]

    def derive_subkey(self, purpose: str) -> bytes:
        """Derives a 32-byte key for ``purpose`` (HKDF-SHA256, RFC 5869). Every process derives the same key."""
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        info = b"paceline job key 1: " + purpose.encode()
        return HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=info).derive(self._secret)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, JobKey) and secrets.compare_digest(self._secret, other._secret)

    def __hash__(self) -> int:
        return hash(self._secret)

    def __repr__(self) -> str:
        return f"JobKey(fingerprint={self.fingerprint!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a job key cannot be pickled; every process must read the key itself")


def create_job_key_file(path: str | Path, secret: bytes = b"") -> JobKey:
    """Writes a key, by default a new one, to a file of mode 0600. Raises ConfigError if the file exists or cannot be
    created."""
    secret = secret or secrets.token_bytes(KEY_BYTES)
    try:
        fd = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ConfigError(
            f"{path} exists already",
            why="if the key were replaced, processes that use it could no longer connect",
            fix="choose another file name",
        ) from None
    except OSError as error:
        raise ConfigError(f"the job key's file {path} cannot be created: {error.strerror}") from None
    with os.fdopen(fd, "w", encoding="ascii") as file:
        os.chmod(path, 0o600)  # regardless of the umask
        file.write(secret.hex() + "\n")
    return JobKey(secret)


def job_key_from_env(environment: Mapping[str, str]) -> JobKey | None:
    """Returns the job key from the environment or its key file, or None. Raises ConfigError, whose text never contains
    the key."""
    path = environment.get(KEY_FILE_ENV_VAR, "")
    text = environment.get(KEY_ENV_VAR, "")
    if path and text:
        raise ConfigError(f"{KEY_FILE_ENV_VAR} and {KEY_ENV_VAR} are both set", fix=f"unset {KEY_ENV_VAR}")
    if path:
        return read_job_key(path)
    return JobKey(_parse_key(text, KEY_ENV_VAR)) if text else None


def read_job_key(path: str | Path) -> JobKey:
    """Reads a key from a file that belongs to this user and that no other user can read. Raises ConfigError."""
    try:
        fd = open_file(path, os.O_RDONLY, wait_for_pipe=False)
    except OSError as error:
        raise ConfigError(f"the job key's file {path} cannot be read: {error.strerror}", fix=_CREATE_KEY_HINT) from None
    try:
        # check the open file, not the path, which may point to another file by now
        _check_file_permissions(path, fd)
        text = os.read(fd, _MAX_FILE_BYTES + 1)
    finally:
        os.close(fd)
    if len(text) > _MAX_FILE_BYTES:
        raise ConfigError(f"the job key's file {path} is longer than {_MAX_FILE_BYTES} bytes: it holds no job key")
    return JobKey(_parse_key(text.decode("ascii", "replace"), str(path)))


def _check_file_permissions(path: str | Path, fd: int) -> None:
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        raise ConfigError(f"the job key's file {path} is not a regular file")
    if exposure := find_exposure(fd, str(path)):
        why = "others could read the key, and with it join the job"
        raise ConfigError(f"the job key's file {path} {exposure.what}", why=why, fix=exposure.fix)


def _parse_key(text: str, source: str) -> bytes:
    text = text.strip()
    try:
        if len(text) == 2 * KEY_BYTES:
            return bytes.fromhex(text)
        return base64.b64decode(text.replace("-", "+").replace("_", "/"), validate=True)
    except (binascii.Error, ValueError):
        raise ConfigError(
            f"{source} holds no job key: its {len(text)} characters are not {KEY_BYTES} bytes in hex or base64",
            fix=_CREATE_KEY_HINT,
        ) from None
