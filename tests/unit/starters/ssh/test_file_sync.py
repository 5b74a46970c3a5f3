"""Claims about the copy of this machine's files that a host keeps, with both ends in one process."""

from __future__ import annotations

import io
import json
import os
import platform
from contextlib import suppress
from pathlib import Path

import pytest

from paceline.starters.ssh.file_sync import Sender, pieces
from paceline.starters.ssh.file_sync_manifest import CopiedFiles, importable, imported_packages, in_copy, small
from paceline.starters.ssh.file_sync_progress import CopyProgress
from paceline.starters.ssh.file_sync_receiver import HostCopy, private_cache
from paceline.starters.ssh.ssh_hosts import has_older_libc, never_connected


class Machine:
    """A machine with some files, and the copy of them on a host, which sees the same disk."""

    def __init__(self, directory: Path) -> None:
        self.here, self.root = directory / "here", directory / "host"
        self.here.mkdir()

    def write(self, name: str, text: str) -> Path:
        path = self.here / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def there(self, name: str) -> Path:
        return self.root / "files" / in_copy(str(self.here / name))

    def copy(self, *names: str, data: str = "", directory: str = "/no such folder") -> list[str]:
        """Copies files and folders. Returns the names of those that were sent."""
        files = CopiedFiles()
        for name in names:
            files.add(str(self.here / name))
        by_path = {file.there: file for file in files}
        order = {
            "groups": {"a": [file.told for file in files]},
            "data": [in_copy(data)] if data else [],
            "folders": [in_copy(directory)],
            "python": "",
        }
        told = json.loads(json.dumps(order))
        copy, stream = HostCopy(str(self.root)), io.BytesIO()
        wanted = [by_path[path] for path in copy.compare(told)["wanted"]]
        Sender(stream, CopyProgress(lambda text: None)).send(pieces(file for file in wanted if file.same is None))
        stream.seek(0)
        copy.receive(stream)
        copy.finish(told)
        return [os.path.relpath(file.path, self.here) for file in wanted]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


NAMES = ["train.py", 'ünit\'s "model" $x.py', "new\nline", "with space/b.py", "empty"]


def test_only_what_has_changed_is_sent_again(machine: Machine) -> None:
    for name in NAMES:
        machine.write(name, "" if name == "empty" else name * 3)
    assert sorted(machine.copy(*NAMES)) == sorted(NAMES)
    assert [machine.there(name).read_text() for name in NAMES[:4]] == [name * 3 for name in NAMES[:4]]
    assert machine.copy(*NAMES) == []
    machine.write("train.py", "other")
    assert machine.copy(*NAMES) == ["train.py"]
    assert machine.there("train.py").read_text() == "other"


def test_files_larger_than_a_frame_arrive_whole(machine: Machine) -> None:
    content = os.urandom(3_000_001)
    (machine.here / "large").write_bytes(content)
    machine.write("small", "x")
    machine.copy("large", "small")
    assert machine.there("large").read_bytes() == content
    assert machine.there("small").read_text() == "x"


def test_a_module_that_is_gone_is_removed_and_other_files_stay(machine: Machine) -> None:
    machine.write("old/__init__.py", "")
    machine.write("train.py", "")
    machine.copy("old", "train.py")
    manually = machine.there("data.csv")
    manually.write_text("1")
    machine.copy("train.py")
    assert not machine.there("old").exists()
    assert manually.read_text() == "1"


def test_a_file_with_two_names_is_sent_once(machine: Machine) -> None:
    machine.write("libx.so.1", "x")
    (machine.here / "libx.so").symlink_to("libx.so.1")
    machine.copy("libx.so", "libx.so.1")
    assert machine.there("libx.so").samefile(machine.there("libx.so.1"))


def test_the_script_finds_what_the_host_has_in_the_same_folder(machine: Machine) -> None:
    machine.write("work/train.py", "new")
    machine.write("work/data/a.csv", "1")
    machine.copy("work/train.py", directory=str(machine.here / "work"))
    assert machine.there("work/data/a.csv").read_text() == "1"
    assert not machine.there("work/train.py").is_symlink()


def test_data_that_was_brought_is_not_missed(machine: Machine) -> None:
    data = machine.write("data/a.csv", "1").parent
    machine.copy("data")
    copy = HostCopy(str(machine.root))
    assert copy.has(in_copy(str(data)))
    assert not copy.has(in_copy(str(machine.here / "other")))


def test_data_that_the_host_has_is_not_replaced(machine: Machine) -> None:
    data = machine.write("data/a.csv", "its own").parent
    assert machine.copy("data", data=str(data)) == []
    assert machine.there("data").is_symlink()


@pytest.mark.parametrize("path", ["../a", "a/../../b", "/etc/a", "a//b", "./a", ""])
def test_nothing_is_written_outside_of_the_copy(tmp_path: Path, path: str) -> None:
    order = {"groups": {"a": [[path, 0, 0, 0o600, None]]}, "data": [], "folders": [], "python": ""}
    with pytest.raises(ValueError, match="not a path in the copy"):
        HostCopy(str(tmp_path / "host")).compare(order)


def test_a_link_does_not_lead_out_of_the_copy(machine: Machine, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    machine.write("data/a", "1")
    machine.there("data").parent.mkdir(parents=True)
    machine.there("data").symlink_to(outside)
    machine.copy("data")
    assert machine.there("data/a").read_text() == "1"
    assert not any(outside.iterdir())


def test_large_data_is_left_to_the_user(machine: Machine) -> None:
    with (machine.here / "large").open("wb") as file:
        file.truncate(200_000_000)
    paths = [str(machine.here / "large"), str(machine.write("small", "1"))]
    assert list(small(paths)) == paths[1:]


class Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


def test_what_follows_a_copy_begins_on_an_empty_line(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", io.TextIOWrapper(terminal, line_buffering=True))
    monkeypatch.setattr("paceline.starters.ssh.file_sync_progress._REDRAW_S", 0)
    for error in ("", "the disk is full"):
        with suppress(OSError), CopyProgress(lambda text: None) as progress:
            progress.begin("node7", 8_000_000)
            progress.add(4_000_000)
            assert b"copying to node7: 4.0 of 8.0 MB" in terminal.getvalue().rpartition(b"\x1b[2K")[2]
            if error:
                raise OSError(error)
        assert terminal.getvalue().endswith(b"\r\x1b[2K")


@pytest.mark.parametrize("exists", [False, True])
def test_only_the_owner_can_enter_the_copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", "relative")
    directory = tmp_path / ".cache" / "paceline"
    if exists:
        directory.mkdir(parents=True)
        directory.chmod(0o755)
    assert private_cache() == str(directory)
    assert directory.stat().st_mode & 0o777 == 0o700


def test_a_folder_of_pythonpath_is_copied_with_all_packages_and_without_data(machine: Machine) -> None:
    needed = ["plain/__init__.py", "plain/words.txt", "no_init/deep/models.py", "fast.abi3.so", "numpy.libs/blas.so.3"]
    needed += ["a-1.dist-info/RECORD", "b.egg-info/PKG-INFO", "nvidia/lib/libcublas.so.12"]
    for name in [*needed, "data/rows.csv", "no_init/rows.csv", "venv/pyvenv.cfg", "venv/lib/x.py", ".hidden/x.py"]:
        machine.write(name, "")
    machine.write("a-1.dist-info/RECORD", "nvidia/lib/libcublas.so.12,,\n../../bin/tool,,\n")
    files = CopiedFiles()
    for path in importable(str(machine.here)):
        files.add(path)
    assert sorted(os.path.relpath(file.path, machine.here) for file in files) == sorted(needed)


def test_a_host_with_an_older_glibc_must_import_the_packages_that_the_script_needs(machine: Machine) -> None:
    assert has_older_libc("2.9")
    assert not has_older_libc(platform.libc_ver()[1])
    text = "import os, numpy.random, model, not_installed\nfrom torch import nn\nif os.name:\n    import yaml\n"
    files = [machine.write("train.py", text), machine.write("model.py", "import msgspec\nfrom . import rich\n")]
    assert imported_packages([*map(str, files)]) == ["msgspec", "numpy", "torch"]


def test_a_failed_import_is_not_blamed_on_the_network() -> None:
    assert never_connected(1, "node7", "ImportError: libgomp.so.1").fix == "install what is missing on node7"
