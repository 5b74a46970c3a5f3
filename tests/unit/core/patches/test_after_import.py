"""Claims about callbacks that wait for a module's import."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from paceline.core.patches.after_import import call_after_import


def test_only_the_latest_of_many_callbacks_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each ``paceline.init`` of a process asks again."""
    (tmp_path / "late_library.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    called = []
    for number in range(1000):
        call_after_import({"late_library": lambda _, number=number: called.append(number)})
    importlib.import_module("late_library")
    del sys.modules["late_library"]
    assert called == [999]
