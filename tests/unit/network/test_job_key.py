"""Job keys: only their reducer can read them, nothing shows them, and every mistake is told without them."""

from __future__ import annotations

import base64
import copy
import logging
import os
import pickle  # noqa: TID251 (only to see that it is refused)
import socket
from pathlib import Path

import pytest

from paceline.errors import ConfigError
from paceline.network.job_key import (
    KEY_BYTES,
    KEY_ENV_VAR,
    KEY_FILE_ENV_VAR,
    JobKey,
    create_job_key_file,
    job_key_from_env,
    read_job_key,
)

SECRET = bytes(range(KEY_BYTES))
SECRET_ENCODINGS = (SECRET.hex(), base64.b64encode(SECRET).decode(), repr(SECRET)[2:20])


def test_new_key_round_trips_and_is_unique(tmp_path: Path) -> None:
    key = create_job_key_file(tmp_path / "job.key")
    assert (tmp_path / "job.key").stat().st_mode & 0o777 == 0o600
    assert read_job_key(tmp_path / "job.key") == key
    assert job_key_from_env({KEY_FILE_ENV_VAR: str(tmp_path / "job.key")}) == key
    assert create_job_key_file(tmp_path / "other.key") != key


def test_key_file_is_not_overwritten(tmp_path: Path) -> None:
    key = create_job_key_file(tmp_path / "job.key")
    with pytest.raises(ConfigError, match="exists already"):
        create_job_key_file(tmp_path / "job.key")
    assert read_job_key(tmp_path / "job.key") == key


@pytest.mark.parametrize(
    "text", [SECRET.hex(), SECRET.hex().upper(), f" {SECRET_ENCODINGS[1]}\n", base64.urlsafe_b64encode(SECRET).decode()]
)
def test_hex_and_base64_variables_give_same_key(text: str) -> None:
    assert job_key_from_env({KEY_ENV_VAR: text}) == JobKey(SECRET)


def test_missing_key_gives_none() -> None:
    assert job_key_from_env({}) is None
    assert job_key_from_env({KEY_ENV_VAR: "", KEY_FILE_ENV_VAR: ""}) is None


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("x" * 64, "64 characters are not 32 bytes"),
        ("short!", "6 characters are not 32 bytes"),
        (SECRET.hex()[:-2], "62 characters are not 32 bytes"),
        (base64.b64encode(SECRET + b"a").decode(), "33 bytes"),
        ("00" * 32, "32 times the same byte"),
        ("é" * 40, "40 characters are not 32 bytes"),
    ],
)
def test_invalid_key_is_refused_without_leaking(text: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        job_key_from_env({KEY_ENV_VAR: text})
    assert says in str(caught.value)
    assert text not in str(caught.value)


def test_two_key_sources_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="both set"):
        job_key_from_env({KEY_ENV_VAR: SECRET.hex(), KEY_FILE_ENV_VAR: str(tmp_path)})


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o604, 0o660, 0o700])
def test_open_key_file_permissions_are_refused_with_fix(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "job.key"
    create_job_key_file(path)
    path.chmod(mode)
    with pytest.raises(ConfigError) as caught:
        read_job_key(path)
    assert f"has mode {mode:04o}; it must be 0600" in str(caught.value)
    assert caught.value.fix == f"chmod 600 {path}"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_key_file_of_other_user_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "job.key"
    create_job_key_file(path)
    os.chown(path, 12345, -1)
    with pytest.raises(ConfigError, match="belongs to user 12345; it must belong to user 0"):
        read_job_key(path)


def test_non_regular_key_file_is_refused_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    with socket.socket(socket.AF_UNIX) as unix:
        unix.bind(str(tmp_path / "socket"))
    (tmp_path / "large").touch(0o600)
    (tmp_path / "large").write_bytes(b"a" * 10**6)
    for name in ("pipe", "socket", "large", ".", "absent"):
        with pytest.raises(ConfigError, match="the job key's file"):
            read_job_key(tmp_path / name)


def test_key_is_never_printed(caplog: pytest.LogCaptureFixture) -> None:
    key = JobKey(SECRET)
    with caplog.at_level(logging.DEBUG):
        logging.getLogger("test").info("%s %r %s", key, key, [key])
    for text in (str(key), repr(key), repr([key]), caplog.text, key.fingerprint, f"{key}"):
        assert not any(secret in text for secret in SECRET_ENCODINGS)
    for travel in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(TypeError, match="cannot be pickled"):
            travel(key)


def test_derivation_depends_only_on_key_and_purpose() -> None:
    key, other = JobKey(SECRET), JobKey(SECRET[::-1])
    assert key.derive_subkey("a") == JobKey(SECRET).derive_subkey("a")
    assert len({key.derive_subkey("a"), key.derive_subkey("b"), other.derive_subkey("a"), SECRET}) == 4
    assert key.fingerprint == JobKey(SECRET).fingerprint != other.fingerprint
