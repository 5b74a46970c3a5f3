"""Only ``core/patches/`` changes foreign code, and its list is true.

These tests read the source. ``tests/process/test_installed_patches.py`` looks at running workers.
"""

import ast
import re
from collections.abc import Iterator

import pytest

from paceline.core.patches import patch_list
from paceline.core.patches.patch import Patch
from tests.support.paths import ROOT
from tests.support.syntax_trees import package_trees

PATCHES = {name: patch for name, patch in vars(patch_list).items() if isinstance(patch, Patch)}
# Containers that Python provides for programs to fill.
SETTINGS = ("os.environ[", "sys.argv[", "sys.path[", "sys.modules['__main__']", "linecache.cache[")
GLOBAL_HOOKS = re.compile(
    r"addaudithook|settrace|setprofile|(meta_path|path_hooks)\.(insert|append)"
    r"|register_(optimizer_step|module)_\w*hook|register_backend"
)


def root_name(node: ast.expr) -> str | None:
    """Returns ``torch`` for ``torch.nn.Module``, ``vars(torch)["save"]`` and ``getattr(torch, name)``."""
    match node:
        case ast.Attribute(value=inner) | ast.Subscript(value=inner):
            return root_name(inner)
        case ast.Call(func=ast.Name(id="vars" | "getattr"), args=[inner, *_]):
            return root_name(inner)
    return getattr(node, "id", None)


def foreign_names(nodes: list[ast.AST]) -> set[str]:
    """Returns the names that are imported from other packages, and those that are assigned such a name."""
    names = set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom) and not getattr(node, "level", 0):
            imported = (alias for alias in node.names if not getattr(node, "module", alias.name).startswith("paceline"))
            names |= {alias.asname or alias.name.partition(".")[0] for alias in imported}
    for node in nodes:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value) | ast.AnnAssign(ast.Name(id=name), value=value):
                if isinstance(value, ast.Name | ast.Attribute) and root_name(value) in names:
                    names.add(name)
    return names


def foreign_changes(tree: ast.Module) -> Iterator[str]:
    nodes = list(ast.walk(tree))
    foreign = foreign_names(nodes)
    for node in nodes:
        match node:
            case ast.Subscript(value=ast.Name()):
                pass  # an item of a variable, which may shadow an import
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                if root_name(node) in foreign and not ast.unparse(node).startswith(SETTINGS):
                    yield ast.unparse(node)
            case ast.Call(func=ast.Name(id="setattr" | "delattr"), args=[owner, *_]) if root_name(owner) in foreign:
                yield ast.unparse(node)
            case ast.Call(func=function) if root_name(function) in foreign:
                if GLOBAL_HOOKS.search(ast.unparse(function)):
                    yield ast.unparse(node)


@pytest.mark.slow
def test_no_other_file_changes_foreign_code() -> None:
    assert [f"{file}: {change}" for file, tree in package_trees().items() for change in foreign_changes(tree)] == []


@pytest.mark.parametrize(
    "source",
    [
        "import torch\ntorch.save = f",
        "from torch import nn\ndel nn.Parameter.grad",
        "import os as system\nsetattr(system, name, f)",
        "import torch\nvars(torch)['save'] = f",
        "import safetensors.torch\nmodule: Any = safetensors.torch\nmodule.serialize_file = f",
        "import sys\nsys.modules['torch'] = f",
        "import sys\nsys.addaudithook(f)",
        "import sys\nsys.meta_path.insert(0, f)",
        "from torch.optim.optimizer import register_optimizer_step_pre_hook\nregister_optimizer_step_pre_hook(f)",
        "from torch.nn.utils import clip_grad_norm_\nclip_grad_norm_.__closure__[0].cell_contents = f",
    ],
)
def test_each_form_of_patching_is_found(source: str) -> None:
    assert len(list(foreign_changes(ast.parse(source)))) == 1


def test_each_patch_is_listed_and_used() -> None:
    assert list(PATCHES.values()) == Patch.all
    sources = (path.read_text(encoding="utf-8") for path in (ROOT / "paceline").rglob("*.py"))
    assert {name for source in sources for name in re.findall(r"patch_list\.([A-Z_]+)", source)} == {*PATCHES}
