"""The installed versions of Python and the libraries have the names that paceline patches, and the private names that
it uses. ``make newest`` runs this with the newest versions."""

from __future__ import annotations

import ast
import atexit
import os
import runpy
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest
import torch

from paceline.core.patches import patch_list
from paceline.core.patches.patch import is_private
from tests.support.syntax_trees import package_trees

pytestmark = pytest.mark.filterwarnings("ignore")  # of the libraries' imports

SLOW_LIBRARIES = (
    *("accelerate", "datasets", "deepspeed", "huggingface_hub", "lightning", "lightning_fabric", "pytorch_lightning"),
    *("ray", "transformers", "webdataset"),
)
OBJECT_LIBRARIES = ("torch", "datasets", "lightning", "transformers", "accelerate", "collections", "multiprocessing")
# Name -> the first version of torch that has it, and the first that has dropped it.
TORCH_VERSIONS = {
    "torch._C._autograd._top_saved_tensors_default_hooks": ("2.7", "3"),
    "torch.distributed.shrink_group": ("2.10", "3"),
    "torch.jit.load": ("2", "2.16"),
    "torch.jit.save": ("2", "2.16"),
}
# These exist only for type checkers, on Windows, or in a process group.
UNAVAILABLE_NAMES = ("_typeshed", "hashlib._Hash", "_winapi", "torch.distributed.group.WORLD")


def iter_private_names(tree: ast.Module) -> Iterator[str]:
    """Yields the full names that the code imports, or reaches from an import, if a part of them is private."""
    full_name_by_alias = {}
    attributes = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            roots = {each.name.partition(".")[0] for each in node.names if not each.asname}
            full_name_by_alias |= {root: root for root in roots} | {each.asname: each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            full_name_by_alias |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            attributes.append(node)
    yield from filter(is_private, full_name_by_alias.values())
    for attribute in attributes:
        path, root = [], attribute
        while isinstance(root, ast.Attribute):
            path.insert(0, root.attr)
            root = root.value
        if isinstance(root, ast.Name) and root.id in full_name_by_alias:
            yield from filter(is_private, [".".join([full_name_by_alias[root.id], *path])])


@cache
def list_names_by_library() -> dict[str, set[str]]:
    names = {target for patch in patch_list.Patch.all for target in patch.targets}
    names |= {name for tree in package_trees().values() for name in iter_private_names(tree)}
    names_by_library = defaultdict(set)
    for name in names:
        library = name.replace(":", ".").partition(".")[0]
        if library != "paceline" and not name.startswith(UNAVAILABLE_NAMES):
            names_by_library[library if library in SLOW_LIBRARIES else "torch"].add(name)
    return names_by_library


def exists(name: str) -> bool:
    try:
        resolve_name(name)
    except (AttributeError, ImportError):
        return False
    return True


def is_expected(name: str) -> bool:
    first, dropped = TORCH_VERSIONS.get(name.replace(":", "."), ("2", "3"))
    return torch.__version__ >= first and torch.__version__ < dropped


@pytest.mark.parametrize("library", ["torch", *(pytest.param(each, marks=pytest.mark.slow) for each in SLOW_LIBRARIES)])
def test_patch_targets_and_private_names_exist(library: str) -> None:
    """The case ``torch`` includes Python's own modules, and the libraries that are quick to import."""
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    names = list_names_by_library()[library]
    assert names
    assert sorted(name for name in names if is_expected(name) and not exists(name)) == []


@pytest.mark.slow
def test_private_attributes_of_library_objects_are_in_library_sources() -> None:
    """A syntax tree does not say whose attribute ``loader._index_sampler`` is, so any library may have the name."""
    folders = [os.path.dirname(pytest.importorskip(name).__file__) for name in OBJECT_LIBRARIES]
    search = ["grep", "-rhoE", "--include=*.py", "--include=*.pyi", r"\b_\w+", *folders]
    known = {*subprocess.check_output(search, text=True, env=os.environ | {"LC_ALL": "C"}).split()}
    multiplication = (torch.ones(1, requires_grad=True) * torch.ones(1)).grad_fn
    loss = torch.nn.functional.cross_entropy(torch.ones(1, 2, requires_grad=True), torch.tensor([0])).grad_fn
    groups = torch.distributed.ProcessGroup, torch.distributed.ProcessGroupGloo
    owners = os, sys, atexit, runpy, threading, torch, torch._C, multiplication, loss, *groups
    known |= {name for owner in owners for name in dir(owner)}
    known |= {part for names in list_names_by_library().values() for name in names for part in name.split(".")}
    read = set()
    for node in (node for tree in package_trees().values() for node in ast.walk(tree)):
        match node:
            case ast.Attribute(attr=name, ctx=ast.Load()):
                read.add(name)
            case ast.Attribute(attr=name) | ast.FunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                known.add(name)
    assert sorted(filter(is_private, read - known)) == []


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from torch._compile import disable", "torch._compile.disable"),
        ("import torch\ntorch._C.call()", "torch._C.call"),
        ("import torch.distributed as dist\ndist.c10d._world", "torch.distributed.c10d._world"),
        ("from torch import nn\nnn.Module._call_impl", "torch.nn.Module._call_impl"),
    ],
)
def test_each_form_of_private_name_is_found(source: str, name: str) -> None:
    assert name in iter_private_names(ast.parse(source))
