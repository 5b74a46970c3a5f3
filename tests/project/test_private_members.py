"""A private member of one of our classes is used only by that class, its subclasses, and the functions of its file.

The check goes by name, since a syntax tree has no types.
"""

from __future__ import annotations

import ast
from collections import defaultdict

import pytest

from tests.support.syntax_trees import package_trees, walk_statements

# Private members of torch and its libraries, which some of our classes happen to have too.
TORCH_NAMES = {
    *("_buffers", "_modules", "_parameters"),  # of a module
    *("_base", "_indices", "_values", "_version"),  # of a tensor
    *("_num_yielded", "_workers"),  # of a loader's iterator
    *("_devices", "_schedulers"),  # of gloo's options, and of SequentialLR
    "_models",  # of Accelerate's Accelerator
    "_shapes",  # of FSDP's flat parameter
}
LOADER_SLOT = "_paceline"  # private only to the script, whose loader carries it


def member_names(cls: ast.ClassDef) -> set[str]:
    names = {node.name for node in cls.body if isinstance(node, ast.FunctionDef)}
    for node in walk_statements(cls):
        if isinstance(node, ast.Assign | ast.AnnAssign):
            for part in ast.walk(node.targets[0] if isinstance(node, ast.Assign) else node.target):
                match part:
                    case ast.Attribute(ast.Name("self"), name, ast.Store()):
                        names.add(name)
                    case ast.Name(name) if node in cls.body:
                        names.add(name)
    return names


def find_outside_uses(trees: dict[str, ast.Module]) -> list[str]:
    owners = defaultdict[str, set[str]](set)  # private name -> the classes that define it, and their files
    bases = dict[str, list[str]]()
    for file, tree in trees.items():
        for cls in walk_statements(tree):
            if isinstance(cls, ast.ClassDef):
                bases[cls.name] = [base.id for base in cls.bases if isinstance(base, ast.Name)]
                for name in member_names(cls) - TORCH_NAMES - {LOADER_SLOT}:
                    if name.startswith("_") and not name.endswith("__"):
                        owners[name] |= {cls.name, file}

    def is_owner(user: str, name: str) -> bool:
        return user in owners[name] or any(is_owner(base, name) for base in bases.get(user, ()))

    return [
        f"{file}:{node.lineno}: {ast.unparse(node)}"
        for file, tree in trees.items()
        for statement in tree.body
        for node in ast.walk(statement)
        if isinstance(node, ast.Attribute)
        and node.attr in owners
        and getattr(node.value, "id", None) not in ("self", "cls")
        and not is_owner(statement.name if isinstance(statement, ast.ClassDef) else file, node.attr)
    ]


@pytest.mark.slow
def test_private_members_are_not_used_from_outside() -> None:
    assert find_outside_uses(package_trees()) == []


@pytest.mark.parametrize("member", ["_x = 0", "_x: int", "def _x(self): ...", "def f(self): self._x, y = g()"])
def test_outside_use_is_found(member: str) -> None:
    own_file = f"class A:\n {member}\nclass B:\n def f(self): self.a._x\ndef f(a): a._x"
    other_file = "def g(a): a._x\nclass C(A):\n def f(self, other): other._x, other._unknown"
    trees = {"a.py": ast.parse(own_file), "b.py": ast.parse(other_file)}
    assert find_outside_uses(trees) == ["a.py:4: self.a._x", "b.py:1: a._x"]
