"""A host whose C library cannot run this machine's Python or packages is refused with the reason.

The host is this machine: a script named ``ssh`` runs each command here.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from numpy.random import mtrand

from paceline.errors import ConfigError
from paceline.starters.ssh.file_sync import FileSyncer
from paceline.starters.ssh.file_sync_manifest import ManifestFile, PythonEnvironment
from paceline.starters.ssh.file_sync_progress import FileSyncProgress
from paceline.starters.ssh.ssh_paths import _check_imports_on_host


@pytest.fixture
def on_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str, bytes], object]:
    """Returns a function that adds a file to the host's PYTHONPATH."""
    (host := tmp_path / "host").mkdir()
    (host / "python3").symlink_to(sys.executable)
    (host / "ssh").write_text(f'#!/bin/sh\nfor last; do :; done\nPYTHONPATH={host} exec sh -c "$last"\n')
    (host / "ssh").chmod(0o755)
    (tmp_path / "train.py").write_text("import compiled\n")
    monkeypatch.setenv("PATH", f"{host}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(host)
    return lambda name, content: (host / name).write_bytes(content)


@pytest.mark.parametrize(
    ("libc", "expected"),
    [
        (("", ""), "node7 has another C library than glibc"),
        (("musl", "1.2.5"), "node7 has another C library than glibc"),
        (("glibc", "2.17"), "node7 has glibc 2.17, and this machine's Python needs 2.28"),
    ],
)
def test_nothing_is_copied_to_host_with_incompatible_libc(
    libc: tuple[str, str], expected: str, on_host: Callable[[str, bytes], object]
) -> None:
    on_host("sitecustomize.py", f"import platform\nplatform.libc_ver = lambda: {libc}".encode())
    environment = PythonEnvironment([ManifestFile("train.py", "train.py")], "python", [], "", min_glibc_version="2.28")
    copies = FileSyncer(environment, FileSyncProgress(lambda text: None))
    with pytest.raises(ConfigError, match=expected):
        copies.sync_host("node7")
    assert not list(Path("cache").rglob("train.py"))


@pytest.mark.long
def test_package_needing_newer_glibc_is_named(on_host: Callable[[str, bytes], object]) -> None:
    library = Path(mtrand.__file__).read_bytes()
    if b"GLIBC_2.2.5\0" not in library:
        pytest.skip("needs x86-64 with glibc")
    on_host("compiled.py", b"")
    _check_imports_on_host("node7", [sys.executable], ["compiled"])
    on_host("compiled.so", library.replace(b"GLIBC_2.2.5\0", b"GLIBC_9.9.9\0"))  # takes precedence over compiled.py
    with pytest.raises(ConfigError, match="node7 cannot import the packages") as caught:
        _check_imports_on_host("node7", [sys.executable], ["compiled"])
    assert "GLIBC_9.9.9' not found" in caught.value.why
    assert "compiled.so" in caught.value.why
