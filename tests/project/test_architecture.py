"""Claims about the shape of the package: who may import whom, and what importing costs."""

import ast
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGE = ROOT / "paceline"

# Each folder imports only from those above it in this list, so no folders import each other in a circle. The first
# entry stands for the files beside the folders; "a b" are two folders that know nothing of each other.
DIRECTORIES = """
    .
    protocol
    params  data  codecs
    memory
    engine/process
    engine/variables
    engine/exchange
    engine/checkpoint
    engine/steps
    engine/epochs
    engine/advice
    engine/worker
    engine/launcher
    protocol/hosts
    network
    layouts  columns/tables  federated
    layouts/hosts
    columns
    embeddings
    embeddings/servers
    hosts/links
    hosts/allreduce
    hosts/servers
    hosts
    hosts/starters
    report
    first_step
    run
    cli
"""
LEVEL = {directory: level for level, line in enumerate(DIRECTORIES.split("\n")) for directory in line.split()}
TEMPLATES = "federated/flower"  # of a user's app
ONLY = {"report": {"."}, "protocol/hosts": {".", "protocol"}}  # these may import only from ...

FILES = {"errors", "events", "paces", "config", "config_values", "config_conflicts", "config_file", "run_lock"}
PURE = {"torch", "socket", "threading", "time", "os", "mmap", "numpy"}  # what protocol/ does without
RESERVED = {"rich": {"cli", "report"}, "matplotlib": {"report"}}


def imported(path: Path, root: Path) -> set[str]:
    """Every module or name imported anywhere in the file, as an absolute dotted path."""
    directory = ["paceline", *path.relative_to(root).parent.parts]
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            above = directory[: len(directory) - node.level + 1] if node.level else []
            source = ".".join(above + ([node.module] if node.module else []))
            found |= {f"{source}.{alias.name}" for alias in node.names}
    return found


def directory_of(name: str) -> str | None:
    """The folder that a module belongs to, or what it defines; None for the public names of the package itself."""
    parts = name.split(".")[1:]
    found = ["/".join(parts[:end]) for end in range(1, len(parts) + 1)]
    return next(
        (directory for directory in reversed(found) if directory in LEVEL),
        "." if parts[:1] and parts[0] in FILES else None,
    )


def is_allowed(directory: str, name: str) -> bool:
    """True if a file of this folder may import this name."""
    top = name.partition(".")[0]
    if top != "paceline":
        unit = directory.partition("/")[0]
        return unit in RESERVED.get(top, {unit}) and not (unit == "protocol" and top in PURE)
    target = directory_of(name)
    if target is None:
        return directory == "cli"
    return target == directory or (LEVEL[target] < LEVEL[directory] and target in ONLY.get(directory, LEVEL))


def violations(root: Path) -> list[str]:
    """One line for each import that the order of folders forbids, in the package at ``root``."""
    broken = []
    for path in sorted(root.rglob("*.py")):
        where = path.relative_to(root)
        directory = where.parent.as_posix()
        if directory == TEMPLATES:
            continue
        if where.as_posix() in {"__init__.py", "__main__.py"} or (
            path.name == "__init__.py" and not imported(path, root)
        ):
            continue
        if directory not in LEVEL or (directory == "." and where.stem not in FILES):
            broken.append(f"{where} belongs to no folder")
            continue
        names = sorted(imported(path, root) - {"paceline.__version__"})
        broken += [f"{where} imports {name}" for name in names if not is_allowed(directory, name)]
    return broken


def plant(root: Path, files: dict[str, str]) -> Path:
    for name, source in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(source, encoding="utf-8")
    return root


def test_folders_import_only_from_those_below_them() -> None:
    assert PACKAGE.is_dir()
    assert violations(PACKAGE) == []


def test_no_file_name_is_used_twice() -> None:
    names = Counter(path.name for path in PACKAGE.rglob("*.py") if path.name != "__init__.py")
    assert [name for name, count in names.items() if count > 1] == []


def test_no_class_name_is_defined_twice() -> None:
    trees = (ast.parse(path.read_text(encoding="utf-8")) for path in PACKAGE.rglob("*.py"))
    names = Counter(node.name for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == []


def test_the_map_has_a_line_for_each_folder() -> None:
    text = (PACKAGE.parent / "docs" / "design" / "overview.md").read_text(encoding="utf-8")
    directories = text.partition("## Folders")[2].partition("## ")[0]
    assert re.findall(r"^\| `([a-z_/]+)/` \|", directories, re.MULTILINE) == DIRECTORIES.split()[1:]


@pytest.mark.parametrize(
    ("file", "source", "name"),
    [
        (
            "protocol/gate.py",
            "from paceline.core.memory.optimizer_memory import Slot",
            "paceline.core.memory.optimizer_memory.Slot",
        ),
        ("protocol/gate.py", "from ..engine import worker", "paceline.core.worker"),
        ("protocol/hosts/gate.py", "from ...engine import worker", "paceline.core.worker"),
        ("core/data/lease_table.py", "import paceline.hosts.codecs.sign", "paceline.hosts.codecs.sign"),
        ("config.py", "from paceline.core import params", "paceline.core.params"),
        ("core/worker/worker.py", "from paceline import Trainer", "paceline.Trainer"),
        ("core/worker/worker.py", "import paceline", "paceline"),
        ("core/worker/worker.py", "from paceline.network.link import Link", "paceline.network.link.Link"),
        ("core/worker/worker.py", "from paceline.hosts import servers", "paceline.hosts.servers"),
        ("core/exchange/shard_updater.py", "from paceline.core.worker import worker", "paceline.core.worker.worker"),
        ("core/process/context.py", "from paceline.report import plots", "paceline.report.plots"),
        ("report/plots.py", "from paceline.core.params import Flat", "paceline.core.params.Flat"),
        ("protocol/gate.py", "def now():\n    import time\n", "time"),
        ("protocol/gate.py", "import os.path", "os.path"),
        ("run/context.py", "from rich.console import Console", "rich.console.Console"),
        ("cli/main.py", "import matplotlib.pyplot as plt", "matplotlib.pyplot"),
    ],
)
def test_a_planted_violation_is_found(tmp_path: Path, file: str, source: str, name: str) -> None:
    assert violations(plant(tmp_path, {file: source})) == [f"{file} imports {name}"]


def test_a_file_outside_the_folders_is_found(tmp_path: Path) -> None:
    assert violations(plant(tmp_path, {"utils.py": ""})) == ["utils.py belongs to no folder"]


def test_legal_imports_pass(tmp_path: Path) -> None:
    files = {
        "__init__.py": "from paceline.run import init",
        "__main__.py": "from paceline.cli.main import main",
        "config.py": "from paceline.errors import ConfigError",
        "protocol/shard.py": "from . import gate\nfrom .gate import allow\nfrom ..events import Step",
        "core/worker/worker.py": "import time, torch\nfrom paceline import __version__, protocol",
        "report/plots.py": "import matplotlib\nimport rich\nfrom paceline.events import Step",
        "cli/main.py": "import rich\nfrom paceline.report import plots\nfrom paceline import run",
    }
    assert violations(plant(tmp_path, files)) == []


@pytest.mark.parametrize("module", ["paceline", "paceline.cli.main"])
def test_import_leaves_torch_alone(module: str) -> None:
    code = f"import sys, {module}; print([name for name in ('torch', 'matplotlib', 'ray') if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=PACKAGE.parent)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == "[]"
