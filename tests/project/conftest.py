"""Frees the package's syntax trees after the tests of this directory, because they take much memory."""

from __future__ import annotations

import pytest

from tests.support.syntax_trees import package_trees


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    if nextitem is None or nextitem.path.parent != item.path.parent:
        package_trees.cache_clear()
