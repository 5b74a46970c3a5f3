"""Claims about the script's copy on another machine. One directory stands for both machines, one after the other."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from paceline.protocol.hosts.file_plan import FilePlan, PathRole
from paceline.starters.agent.project_copy import Project, ProjectPaths, copy_project_if_needed, describe_project


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    work = tmp_path / "it's my work"
    (work / "models").mkdir(parents=True)
    for name in ("train.py", "models/net.py", "labels.csv"):
        (work / name).write_text("new")
    monkeypatch.chdir(work)
    return work


def describe(*sources: str, args: tuple[str, ...] = (), roles: dict[Path, PathRole] | None = None) -> Project:
    role_by_path = {str(path): role for path, role in (roles or {}).items()}
    paths = frozenset(map(os.path.abspath, sources))
    listed = dict.fromkeys([*paths, *role_by_path], False)
    return describe_project(sources, args, FilePlan({}, role_by_path, (), (), True, paths, listed))


def test_machine_with_same_sources_needs_no_copy(work: Path) -> None:
    assert copy_project_if_needed(describe("train.py", "models/net.py")) == ProjectPaths()


def test_old_module_is_replaced_in_copy_that_links_to_own_data(work: Path) -> None:
    project = describe("train.py", "models/net.py")
    for name in ("models/net.py", "labels.csv"):
        (work / name).write_text("old")
    copy = Path(copy_project_if_needed(project).translate(str(work)))
    assert [(copy / name).read_text() for name in ("train.py", "models/net.py", "labels.csv")] == ["new", "new", "old"]
    assert (work / "models/net.py").read_text() == "old"


def test_other_version_of_included_file_is_not_linked(work: Path) -> None:
    project = describe("train.py", roles={work / "labels.csv": PathRole.INCLUDED})
    (work / "labels.csv").write_text("older")
    copy = Path(copy_project_if_needed(project).translate(str(work)))
    assert sorted(path.name for path in copy.iterdir()) == ["models", "train.py"]


@pytest.mark.parametrize("role", [PathRole.PREFETCHED, PathRole.INCLUDED])
def test_input_with_other_content_is_not_linked(work: Path, role: PathRole) -> None:
    project = describe("train.py", roles={work / "models": role})
    (work / "models/net.py").write_text("new")
    assert copy_project_if_needed(project) == ProjectPaths()
    (work / "models/net.py").write_text("old")
    copy = Path(copy_project_if_needed(project).translate(str(work)))
    assert [(copy / name).exists() for name in ("labels.csv", "models/net.py")] == [True, False]


def test_arguments_name_copy_unless_machine_has_that_data(work: Path, tmp_path: Path) -> None:
    own, missing = tmp_path / "own", tmp_path / "missing"
    for path in (own, missing):
        path.mkdir()
    args = f"--data={own}", str(missing), "/no/such/path"
    project = describe("train.py", args=args, roles=dict.fromkeys((own, missing), PathRole.INPUT))
    missing.rmdir()
    (work / "train.py").unlink()
    paths = copy_project_if_needed(project)
    assert [paths.translate_argument(word, project) for word in args] == [args[0], paths.root + args[1], args[2]]


def test_deleted_module_leaves_copy(work: Path) -> None:
    first, second = describe("train.py", "models/net.py"), describe("train.py")
    shutil.rmtree(work)
    copy = Path(copy_project_if_needed(first).translate(str(work)))
    assert (copy / "models/net.py").exists()
    copy_project_if_needed(second)
    assert [path.name for path in copy.iterdir()] == ["train.py"]
