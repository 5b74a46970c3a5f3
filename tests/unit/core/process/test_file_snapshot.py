"""Claims about which files a run's snapshot has, and how two snapshots differ."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import FileChanges, FileSnapshot, diff_file_snapshots, take_file_snapshot
from paceline.core.process.referenced_files import MAX_FILE_BYTES, MAX_TOTAL_BYTES


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def snapshot(files: dict[str, str], *command: str) -> FileSnapshot:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    script, *args = command or ("train.py",)
    return take_file_snapshot(Script(Path(script), tuple(args)))


def stored_names(found: FileSnapshot) -> set[str]:
    return {found.path_relative_to_script(path) for path in found.contents} - {"train.py"}


@pytest.mark.parametrize(
    ("source", "files"),
    [
        ("def late():\n    import model", {"model.py": "from nets import deep", "nets/deep.py": ""}),
        ("import nets", {"nets/__init__.py": "from . import a", "nets/a.py": "from .b import c", "nets/b.py": ""}),
        ("sys.path.append('../src'); import common", {"../src/common.py": ""}),
        ("sys.path.append(Path(__file__).parents[1] / 'src'); import common", {"../src/common.py": ""}),
        ("sys.path.append(dirname(dirname(__file__))); import src.common", {"../src/common.py": ""}),
        ("import_module(f'nets.{name}')", {"nets/a.py": "", "nets/b.py": ""}),
        ("exec(open('config.py').read())", {"config.py": ""}),
        ("open('labels.txt')", {"labels.txt": "cat"}),
        ("open(dirname(__file__) + '/a.toml')", {"a.toml": ""}),
        ("open(f'{name}.yaml')", {"a.yaml": ""}),
        ("open(join('data', 'words.txt'))", {"data/words.txt": ""}),
        ("main(config_path='conf')", {"conf/net/a.yaml": "_target_: model.Net", "model.py": ""}),
        ("open('a.yaml')", {"a.yaml": "base: ../base.yaml", "../base.yaml": ""}),
        ("open(os.environ['THE_SETTINGS'])", {"chosen.ini": ""}),
        ("print('.', '..', '/', '/etc/hostname'); import json, torch, paceline", {}),
        (r"re.sub('[\ud800-\udfff]', '', open('labels.txt').read())", {"labels.txt": "cat"}),
        ("this is no Python", {}),
    ],
)
def test_snapshot_includes_files_named_in_script(
    source: str, files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("THE_SETTINGS", "chosen.ini")
    assert stored_names(snapshot({"train.py": source, "other.py": "", "secret.json": "", **files})) == set(files)


def test_snapshot_includes_files_named_in_arguments() -> None:
    files = {"train.py": "", "a.json": "", "b.json": ""}
    assert stored_names(snapshot(files, "train.py", "a.json", "--more=b.json", "x" * 5000)) == {"a.json", "b.json"}


def test_binary_and_large_files_are_only_hashed() -> None:
    large = {f"{number}.txt": "x" * MAX_FILE_BYTES for number in range(5)}
    files = {"a.pt": "\0", "huge.csv": "x" * (MAX_FILE_BYTES + 1), **large}
    found = snapshot({"train.py": repr(list(files)), **files})
    assert sum(map(len, found.contents.values())) <= MAX_TOTAL_BYTES
    assert set(map(found.path_relative_to_script, found.data_hashes)) == {"a.pt", "huge.csv", "3.txt", "4.txt"}


def test_hosts_with_local_data_get_only_modules() -> None:
    found = snapshot({"train.py": "import model; 'a.csv', 'a.yaml'", "model.py": "", "a.csv": "", "a.yaml": ""})
    sent = found.for_remote_hosts(Job("train", data="own"))
    assert (stored_names(sent), set(map(sent.path_relative_to_script, sent.hashes))) == (
        {"model.py"},
        {"train.py", "model.py", "a.yaml"},
    )


def test_files_without_suffix_are_not_sent_to_hosts() -> None:
    found = snapshot({"train.py": "'a.csv', 'node'", "a.csv": "", "node": ""})
    assert (stored_names(found), stored_names(found.for_remote_hosts(Job("train")))) == ({"a.csv", "node"}, {"a.csv"})


def test_changes_are_detected_in_moved_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {"train.py": "import model; 'a.json', 'b.json', 'c.json'", "model.py": "", "a.json": "", "b.json": ""}
    before = snapshot(files).for_storage()
    monkeypatch.chdir(shutil.copytree(".", tmp_path / "moved"))
    assert diff_file_snapshots(before, snapshot({}), tmp_path) == FileChanges([], [], [])
    Path("b.json").unlink()
    now = snapshot({"model.py": "width = 2", "c.json": ""})
    assert diff_file_snapshots(before, now, tmp_path) == FileChanges(["model.py"], ["c.json"], ["b.json"])
