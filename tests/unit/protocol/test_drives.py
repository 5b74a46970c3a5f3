"""Paths travel between machines with and without drives."""

import pytest

from paceline.protocol.hosts.file_plan import CopyTime, FilePlan, PathRole, translate_path

WINDOWS = {"work": "D:/project", "home": "C:/Users/me", "copy": "/"}
LINUX = {"work": "/home/me/project", "home": "/home/me", "copy": "/"}
LINUX_GUEST = {"work": "/cache/files/@D/project", "home": "/home/you", "copy": "/cache/files"}
WINDOWS_GUEST = {"work": "C:/cache/files/home/me/project", "home": "C:/Users/you", "copy": "C:/cache/files"}


@pytest.mark.parametrize(
    ("first", "guest", "name", "path"),
    [
        (WINDOWS, LINUX_GUEST, "D:/project/a.csv", "/cache/files/@D/project/a.csv"),
        (WINDOWS, LINUX_GUEST, "C:/Users/me/b", "/home/you/b"),
        (WINDOWS, LINUX_GUEST, "E:/data/c", "/cache/files/@E/data/c"),
        (LINUX, WINDOWS_GUEST, "/home/me/project/a.csv", "C:/cache/files/home/me/project/a.csv"),
        (LINUX, WINDOWS_GUEST, "/data/c", "C:/cache/files/data/c"),
    ],
)
def test_path_is_translated_both_ways(first: dict, guest: dict, name: str, path: str) -> None:
    assert (translate_path(name, first, guest)[0], translate_path(path, guest, first)[0]) == (path, name)


def test_absolute_path_of_script_is_found_from_windows() -> None:
    assert "/data/c" in translate_path("C:/data/c", WINDOWS_GUEST, LINUX)


@pytest.mark.parametrize("name", ["SECRET.txt", "Token", ".GIT/config"])
def test_other_spelling_of_withheld_file_is_not_served(name: str) -> None:
    roots = WINDOWS | dict.fromkeys(("hub", "datasets", "torch"), "C:/cache")
    roles = {"D:/project": PathRole.INPUT}
    plan = FilePlan(roots, roles, (), ("D:/project/secret.*",), listed_paths={"D:/project": True}, ignores_case=True)
    assert plan.decide_copy_time("D:/project/a.csv", "D:/project/a.csv") is CopyTime.WHEN_READ
    assert plan.decide_copy_time(f"D:/project/{name}", f"D:/project/{name}") is CopyTime.NEVER
