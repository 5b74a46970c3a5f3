"""Finds the strings of a script that may be paths, and guesses which of them are outputs.

The guess decides only whether a file travels before the script starts, or when the script reads it.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from paceline.core.process.script_source import MAX_FULLY_PARSED_BYTES

_OUTPUT_NAME_PATTERN = re.compile(
    r"(^|[-_.])(out|output|save)($|[-_]?(dir|directory|file|folder|path)$)", re.IGNORECASE
)
_WRITER_PATTERN = re.compile(r"save\w*|dump|to_(csv|json|parquet|pickle)|write_(text|bytes)|SummaryWriter")


class PathLiterals(NamedTuple):
    words: set[str]
    outputs: set[str]  # the script seems to write these paths
    output_directories: set[str]  # and to write files into these


def find_path_literals(sources: Iterable[bytes], args: Sequence[str]) -> PathLiterals:
    """Returns the strings in the modules and arguments. Leaves out a word that is only the key of a dict."""
    words = {word.rpartition("=")[2] for word in args}
    options = [
        *(pair for pair in pairwise(args) if re.fullmatch("-[^=]+", pair[0])),
        *(word.rpartition("=")[::2] for word in args),
    ]
    outputs = {value for name, value in options if _OUTPUT_NAME_PATTERN.search(name)}
    literals = PathLiterals(words, outputs, set())
    parsed_bytes = 0
    for source in sources:
        if parsed_bytes >= MAX_FULLY_PARSED_BYTES:
            break
        parsed_bytes += len(source)
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
            keys = {key for node in nodes for key in _find_dict_keys(node)}
            for node in nodes:
                if isinstance(node, ast.Constant) and isinstance(text := node.value, str):
                    words.update(() if node in keys and text.isidentifier() else [text])
            _add_outputs(literals, nodes)
    words.update([word.partition("*")[0].rpartition("/")[0] for word in words if "*" in word])
    return literals


def _find_dict_keys(node: ast.AST) -> Sequence[ast.AST | None]:
    match node:
        case ast.Dict(keys=keys):
            return keys
        case ast.Subscript(slice=key) | ast.Call(func=ast.Attribute(attr="get" | "getenv" | "pop"), args=[key, *_]):
            return [key]
    return []


def _add_outputs(literals: PathLiterals, nodes: Sequence[ast.AST]) -> None:
    value_by_variable = dict[str, ast.expr]()
    for node in nodes:
        match node:
            case ast.Assign(targets=[target], value=value) | ast.For(target=target, iter=value):
                value_by_variable |= {each.id: value for each in ast.walk(target) if isinstance(each, ast.Name)}

    def iter_strings(expression: ast.AST, depth: int) -> Iterator[str]:
        for node in ast.walk(expression):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value
            elif depth and isinstance(node, ast.Name) and node.id in value_by_variable:
                yield from iter_strings(value_by_variable[node.id], depth - 1)

    for node in nodes:
        for target in _find_write_targets(node):
            match value_by_variable.get(target.id) if isinstance(target, ast.Name) else target:
                case ast.Constant(value=str(text)) | ast.Call(func=ast.Name("Path"), args=[ast.Constant(str(text))]):
                    literals.outputs.add(text)
                case _:
                    literals.output_directories.update(iter_strings(target, depth=2))


def _find_write_targets(node: ast.AST) -> Sequence[ast.expr]:
    match node:
        case (
            ast.keyword(arg=str(name), value=value)
            | ast.Assign(targets=[ast.Name(name)], value=value)
            | ast.AnnAssign(target=ast.Name(name), value=ast.expr() as value)
        ) if _OUTPUT_NAME_PATTERN.search(name):
            return [value]
        case ast.Call(func=ast.Name("open"), args=[path, ast.Constant(str(mode)), *_]) if mode.startswith(("w", "a")):
            return [path]
        case ast.Call(func=ast.Name(name) | ast.Attribute(attr=name)) if _WRITER_PATTERN.fullmatch(name):
            return [*node.args, *([node.func.value] if isinstance(node.func, ast.Attribute) else [])]
        case ast.Call(func=ast.Name(name) | ast.Attribute(attr=name)) if name.endswith("TrainingArguments"):
            return node.args[:1]
        case ast.Call(args=[ast.Constant(str(option)), *_]) if _OUTPUT_NAME_PATTERN.search(option):
            return [keyword.value for keyword in node.keywords if keyword.arg == "default"]
    return []
