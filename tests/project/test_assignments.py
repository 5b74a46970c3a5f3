"""The package has one assignment a line (CONTRIBUTING.md). Tuples are for unpacking a result, or for a swap."""

from __future__ import annotations

import ast

import pytest

from tests.support.syntax_trees import package_trees, walk_statements


def multiple_assignment_lines(tree: ast.Module) -> list[int]:
    return [node.lineno for node in walk_statements(tree) if isinstance(node, ast.Assign) and should_be_split(node)]


def should_be_split(assignment: ast.Assign) -> bool:
    """True for ``a = b = x``, and for ``a, b = x, y`` unless one of the values is one of the targets."""
    match assignment.targets, assignment.value:
        case [ast.Tuple(targets) | ast.List(targets)], ast.Tuple(values) | ast.List(values):
            if len(targets) != len(values) or any(isinstance(node, ast.Starred) for node in (*targets, *values)):
                return False
            return set(map(ast.unparse, targets)).isdisjoint(map(ast.unparse, values))
    return len(assignment.targets) > 1


def test_package_has_one_assignment_per_line() -> None:
    trees = package_trees()
    assert [f"paceline/{file}:{line}" for file in trees for line in multiple_assignment_lines(trees[file])] == []


@pytest.mark.parametrize(
    "source",
    [
        "a = b = 0",
        "a, b = pair = f()",
        "a, b = x, y",
        "[a, b] = [x, y]",
        "a, b = b + 1, f(a)",
        "class A:\n def f(self):\n  self.a, self.b = a, b",
        "try: pass\nexcept OSError: a = b = 0",
        "try: pass\nfinally: a = b = 0",
        "if x: pass\nelse: a = b = 0",
        "match x:\n case 1: a = b = 0",
    ],
)
def test_multiple_assignment_is_found(source: str) -> None:
    assert multiple_assignment_lines(ast.parse(source)) == [len(source.splitlines())]


@pytest.mark.parametrize(
    "source",
    ["a, b = f()", "pair = x, y", "a, b = b, a", "old, self.items[0] = self.items[0], None", "a, *b = x, *y"],
)
def test_unpacking_and_swaps_are_allowed(source: str) -> None:
    assert multiple_assignment_lines(ast.parse(source)) == []
