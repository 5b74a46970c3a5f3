"""Claims about fetching the files that a script has written on another machine, with both ends in one process."""

from __future__ import annotations

import math
import os
from pathlib import Path

import pytest

from paceline.network.files.file_protocol import encode_listing
from paceline.network.files.file_server import FileServer
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.starters.copies.result_files import (
    FetchedFiles,
    fetch_script_files,
    offer_script_files,
)
from paceline.starters.copies.run_listing import ScriptFiles
from tests.support.file_channels import DirectChannel


def make_roots(directory: Path) -> dict[str, Path]:
    for name in ("run.json", "config.toml"):
        write(directory / "runs/a" / name, b"")
    return {"work": directory, "run": directory / "runs/a"}


def write(path: Path, data: bytes, time_s: int = 150) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    os.utime(path, (time_s, time_s))


def fetch(directory: Path, stop_s: float = math.inf) -> FetchedFiles:
    server = FileServer()
    offered = offer_script_files(server, make_roots(directory / "there"), 100 * 10**9, stop_s * 10**9)
    return fetch_script_files(DirectChannel(server.answer), offered, make_roots(directory / "here"))


def test_only_files_written_between_takeover_and_end_arrive(tmp_path: Path) -> None:
    wanted = {"out/it's $a\nmodel.pt": os.urandom(2_500_000), "empty": b"", "runs/a/plots/own.png": b"png"}
    others = dict.fromkeys([".git/index", "venv/pyvenv.cfg", "venv/x", "runs/a/hands/1/x", "runs/a/logs/a.log"], b"x")
    for name, data in (wanted | others).items():
        write(tmp_path / "there" / name, data)
    write(tmp_path / "there/data.csv", b"x", time_s=50)
    write(tmp_path / "there/later.pt", b"x", time_s=250)
    (tmp_path / "there/out/loop").symlink_to(tmp_path)
    os.mkfifo(tmp_path / "there/pipe")
    files = fetch(tmp_path, stop_s=200)
    assert {str(path.relative_to(tmp_path / "here")): path.read_bytes() for path in files.placed} == wanted
    assert (files.held_back, files.skipped) == ([], ["later.pt"])


def test_no_local_file_is_replaced_and_no_module_added(tmp_path: Path) -> None:
    for name in ("model.pt", "same.pt", "torch.py", "link/x"):
        write(tmp_path / "there" / name, b"new")
    write(tmp_path / "here/model.pt", b"old")
    write(tmp_path / "here/same.pt", b"new")
    write(tmp_path / "here/runs/a/fetched/model.pt", b"earlier")
    (tmp_path / "here/link").symlink_to(tmp_path)
    expected = [tmp_path / "here/runs/a/fetched" / name for name in ("model.pt.2", "torch.py", "link/x")]
    assert fetch(tmp_path) == fetch(tmp_path) == FetchedFiles(held_back=expected)
    assert [path.read_bytes() for path in (tmp_path / "here/model.pt", expected[0])] == [b"old", b"new"]


@pytest.mark.parametrize(
    ("name", "size_bytes"),
    [
        *((f"work/{path}", 2) for path in ("../x", "a/../../x", "", ".ssh/config", "a\0", "/proc/x")),
        *((f"run/{path}", 2) for path in ("hands/0/hosts.json", "summary.json", "checkpoints/x")),
        *(("work/x", size_bytes) for size_bytes in (1, 3, 2**61)),
        ("other/x", 2),
    ],
)
def test_wrong_path_or_size_stores_nothing(tmp_path: Path, name: str, size_bytes: int) -> None:
    roots, server = make_roots(tmp_path / "here"), FileServer()
    before = set(tmp_path.rglob("*"))
    listing = encode_listing([server.offer_bytes(name, b"xx")._replace(size_bytes=size_bytes)])
    with pytest.raises((InvalidMessageError, OSError), match=r"not a (file of|path below)|damaged|offered|of the free"):
        fetch_script_files(DirectChannel(server.answer), ScriptFiles(server.offer_bytes("listing", listing)), roots)
    assert {path for path in tmp_path.rglob("*") if ".fetched" not in path.parts} == before
