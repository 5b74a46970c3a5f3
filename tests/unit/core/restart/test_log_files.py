"""Claims about finding the files that a script has open."""

import io

import pytest

from paceline.core.patches import patch_list
from paceline.core.restart.log_files import LogFileTracker


def test_unfinished_file_object_does_not_hide_an_open_log(tmp_path, request: pytest.FixtureRequest) -> None:
    request.addfinalizer(lambda: patch_list.TRACKED_LOGS.unwrap("open"))
    unfinished = io.TextIOWrapper.__new__(io.TextIOWrapper)
    with (tmp_path / "log.txt").open("w"):
        assert str(tmp_path / "log.txt") in LogFileTracker().append_mode_paths
    del unfinished
