"""Claims about the names and hashes with which machines compare their inputs."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

from paceline.core.process.input_fingerprints import (
    MAX_FULLY_HASHED_BYTES,
    MachinePaths,
    find_package_versions,
    fingerprint_file,
    run_with_time_limit,
)


def test_names_in_copy_are_those_of_first_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = tmp_path / ".cache/paceline/me@a/files"
    (root / "me/project").mkdir(parents=True)
    monkeypatch.chdir(root / "me/project")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("HF_HOME", "/hf")
    monkeypatch.delenv("HF_HUB_CACHE", raising=False)
    names = {f"{root}/me/project/a": "a", f"{root}/data/a": "/data/a", f"{tmp_path}/a": "~/a"}
    names |= {"/hf/hub/a": "$HF_HUB_CACHE/a"} | {name: name for name in ("../../a", "/data/a", ".env")}
    names |= dict.fromkeys(("/hf/token", "/etc/hostname", "a/.paceline-x/b", ".git/HEAD", "runs/1/a", "a\udcff"), "")
    assert {path: MachinePaths("/me/project", "runs/1").to_portable_name(path) for path in names} == names


@pytest.mark.parametrize(("size", "offset"), [(MAX_FULLY_HASHED_BYTES, 1_234_567), (1 << 36, (1 << 36) - 1)])
def test_changed_byte_changes_checksum(tmp_path: Path, size: int, offset: int) -> None:
    checksums = []
    for name, byte in (("a", b"1"), ("b", b"1"), ("c", b"2")):
        with open(tmp_path / name, "wb") as file:
            file.truncate(size)
            os.pwrite(file.fileno(), byte, offset)
        checksums.append((fingerprint_file(file.name) or "?")[0])
        os.remove(file.name)
    assert checksums[0] == checksums[1] != checksums[2]


def test_pipe_and_missing_file_have_no_fingerprint(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert [fingerprint_file(str(tmp_path / name)) for name in ("pipe", "missing", ".")] == [None] * 3


def test_package_versions_match_importlib() -> None:
    expected = {name: version(name).partition("+")[0] for name in ("torch", "pillow", "typing_extensions")}
    assert find_package_versions({"torch", "PIL", "typing_extensions"}) == expected


def test_blocked_read_does_not_block_caller() -> None:
    has_returned = threading.Event()

    def block() -> Iterator[None]:
        has_returned.wait()
        yield

    run_with_time_limit(block, 0.01)
    has_returned.set()
