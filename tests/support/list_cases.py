"""Collects all tests, and writes the markers that each case has in the source to a JSON file.

python -m tests.support.list_cases FILE
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support.rotation import read_markers


class MarkerRecorder:
    def __init__(self) -> None:
        self.markers_by_case: dict[str, list[str]] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.markers_by_case[item.nodeid] = sorted(read_markers(item))


if __name__ == "__main__":
    recorder = MarkerRecorder()
    code = pytest.main(["--collect-only", "-qq", "--no-fork-server"], plugins=[recorder])
    Path(sys.argv[1]).write_text(json.dumps(recorder.markers_by_case))
    sys.exit(code)
