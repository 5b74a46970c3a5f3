"""Claims about the path that ``--include-files`` should name after a script has missed a file."""

from pathlib import Path

import pytest

from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.missing_files import choose_included_path, find_missing_path


@pytest.mark.parametrize(
    ("settings", "missing", "expected"),
    [
        ('{"data": "~/sets/my pets"}', "sets/my pets/cat/1.h5", "sets/my pets"),
        ("root: ~/sets\ntrain: ~/sets/my pets", "sets/my pets/cat/1.h5", "sets"),
        ("home: ~", "sets/my pets/cat/1.h5", "sets/my pets/cat"),
        ("", "sets/my pets/cat/labels.csv", "sets/my pets/cat/labels.csv"),
        ("", "1.h5", "1.h5"),
    ],
)
def test_fix_names_whole_folder_in_first_machines_home(settings, missing, expected, tmp_path, monkeypatch):
    for name in (
        "sets/my pets/cat/1.h5",
        "sets/my pets/cat/2.h5",
        "sets/my pets/cat/labels.csv",
        "1.h5",
        "2.h5",
        "a/b",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path / "a")
    monkeypatch.setenv("HOME", "/home/guest")
    path = find_missing_path(f"FileNotFoundError: [Errno 2] No such file or directory: '/home/guest/{missing}'")
    monkeypatch.setenv("HOME", str(tmp_path))
    snapshot = FileSnapshot(contents={"settings.yaml": settings.encode()})
    assert Path(choose_included_path(path, snapshot)) == tmp_path / expected


def test_file_that_no_machine_has_is_not_included():
    assert choose_included_path("~/no such file", FileSnapshot()) == choose_included_path("", FileSnapshot()) == ""
