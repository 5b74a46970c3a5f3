"""The clock of files separates earlier changes from later ones, however close they are."""

import time

from paceline.system.file_clock import read_file_clock_ns


def test_file_clock_separates_earlier_and_later_files(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 0)
    for number in range(50):
        earlier, later = tmp_path / f"earlier{number}", tmp_path / f"later{number}"
        earlier.touch()
        now_ns = read_file_clock_ns(tmp_path / "not/made/yet")
        later.touch()
        assert earlier.stat().st_ctime_ns < now_ns <= later.stat().st_ctime_ns
    assert len([*tmp_path.iterdir()]) == 100


def test_file_clock_falls_back_to_system_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 7)
    (tmp_path / "file").touch()
    assert read_file_clock_ns(tmp_path / "file") == 7
