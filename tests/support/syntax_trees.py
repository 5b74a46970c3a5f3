"""Parses the package once for all tests that read its source."""

from __future__ import annotations

import ast
import gc
from collections.abc import Iterator
from functools import cache

from tests.support.paths import ROOT


@cache
def package_trees() -> dict[str, ast.Module]:
    """Returns path relative to ``paceline/`` -> syntax tree. Callers share the result and must not change it."""
    package = ROOT / "paceline"
    paths = sorted(package.rglob("*.py"))
    assert paths
    gc.collect()  # garbage of earlier tests would never be freed once it is frozen
    was_enabled = gc.isenabled()
    gc.disable()  # the trees have no cycles, and searching them for cycles takes longer than parsing
    try:
        return {path.relative_to(package).as_posix(): ast.parse(path.read_bytes()) for path in paths}
    finally:
        gc.freeze()  # later collections skip the trees too; reference counting still frees them
        if was_enabled:
            gc.enable()


def walk_statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Yields all statements, ``except`` clauses and ``case`` clauses. Unlike ``ast.walk``, it skips expressions."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for node in getattr(tree, field, ()):
            yield node
            yield from walk_statements(node)
