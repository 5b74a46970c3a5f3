"""The package's docstrings name only exceptions that exist.

A word names an exception if it follows "raise" or "raises", also in a list, or if it ends in Error or Exception. An
exception exists if it is a built-in, a class of the package, or a library's exception that the package's code uses.
"""

from __future__ import annotations

import ast
import builtins
import re

import pytest

from tests.support.syntax_trees import package_trees, walk_statements

BUILT_IN_EXCEPTIONS = {
    name for name, value in vars(builtins).items() if isinstance(value, type) and issubclass(value, BaseException)
}
# Capitalized words that may follow a comma, "and" or "or" in a sentence about exceptions.
OTHER_WORDS = {"None", "True", "False", "NaN"}

_ERROR_NAME = re.compile(r"\b\w+(?:Error|Exception)\b")
_REST_OF_SENTENCE = re.compile(r"\b[Rr]aises?:? (.*?)(?:\. |$)")
# A class name at the start or after a separator, with or without its module. Not "Ray's", "Ctrl-C" or "TCP".
_LIST_ITEM = re.compile(r"(?:^|[,;] |\b(?:and|or) )(?:an? )?(?:\w+\.)*(_?[A-Z]+[a-z]\w*)(?![\w'-])")


def unknown_exceptions(trees: dict[str, ast.Module]) -> list[str]:
    """Returns "file:line name" for each exception that a docstring names and that does not exist."""
    statements = [(file, node) for file, tree in trees.items() for node in walk_statements(tree)]
    existing = existing_exceptions([node for _, node in statements])
    return [
        f"{file}:{node.lineno} {name}"
        for file, node in statements
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
        for name in sorted(named_exceptions(node.value.value) - existing)
    ]


def named_exceptions(docstring: str) -> set[str]:
    if not any(part in docstring for part in ("aise", "Error", "Exception")):
        return set()
    text = " ".join(docstring.replace("`", "").split())
    listed = {name for sentence in _REST_OF_SENTENCE.findall(text) for name in _LIST_ITEM.findall(sentence)}
    return (listed | set(_ERROR_NAME.findall(text))) - OTHER_WORDS


def existing_exceptions(statements: list[ast.AST]) -> set[str]:
    """Returns the names of the built-in exceptions, of those that the code uses, and of their subclasses."""
    names = set(BUILT_IN_EXCEPTIONS)
    bases_by_class: dict[str, set[str]] = {}
    for node in statements:
        match node:
            case ast.ImportFrom(module=str(module), level=0) if module.partition(".")[0] != "paceline":
                names.update(alias.name for alias in node.names if _ERROR_NAME.fullmatch(alias.name))
            case ast.ExceptHandler(type=ast.expr() as used) | ast.Raise(exc=ast.expr() as used):
                names |= class_names(used)  # the type checker ensures that these exist
            case ast.ClassDef():
                bases_by_class.setdefault(node.name, set()).update(*map(class_names, node.bases))
    while subclasses := {name for name, bases in bases_by_class.items() if name not in names and bases & names}:
        names |= subclasses
    return names


def class_names(expression: ast.expr) -> set[str]:
    """Returns the class names in ``A``, ``module.A``, ``A(...)`` or ``(A, B)``."""
    match expression:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return {name}
        case ast.Call(func=function):
            return class_names(function)
        case ast.Tuple(elts=elements):
            return {name for element in elements for name in class_names(element)}
    return set()


@pytest.mark.slow
def test_docstrings_name_only_existing_exceptions() -> None:
    assert unknown_exceptions(package_trees()) == []


_DEFINITIONS = """
import subprocess
from safetensors import SafetensorError
from paceline.errors import RemovedError
class ServerLost(WorkersLost): pass
class WorkersLost(Exception): pass
class Worker: pass
try: pass
except (subprocess.TimeoutExpired, OSError): pass
"""


@pytest.mark.parametrize(
    ("docstring", "unknown"),
    [
        ("Raises Aborted.", ["Aborted"]),
        ("All methods may raise ``errors.NodeLost``.", ["NodeLost"]),
        ("In the copy, raises\n    _Started instead of returning.", ["_Started"]),
        ("Raises OSError, Aborted or Closed.", ["Aborted", "Closed"]),
        ("Raises OSError if run.json is missing, Closed if it ends, and Aborted otherwise.", ["Aborted", "Closed"]),
        ("Raises OSError, the sender's error, or a Closed.", ["Closed"]),
        ("A RemovedError or LostException ends the run.", ["LostException", "RemovedError"]),
        ("Raises Worker.", ["Worker"]),
        ("Raises KeyboardInterrupt, ServerLost, SafetensorError or subprocess.TimeoutExpired.", []),
        ("Raises Ray's exceptions, or OSError for TCP, TLS and Ctrl-C. Works with Linux, Slurm and Ray.", []),
        ("Raises ValueError for infinity, NaN or None.", []),
    ],
)
def test_unknown_exceptions_are_found(docstring: str, unknown: list[str]) -> None:
    source = f'class A:\n  def f(self):\n    """{docstring}"""'
    trees = {"a.py": ast.parse(source), "definitions.py": ast.parse(_DEFINITIONS)}
    assert unknown_exceptions(trees) == [f"a.py:3 {name}" for name in unknown]
