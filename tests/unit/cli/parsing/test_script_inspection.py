"""Claims about what is known of a script before it runs."""

from pathlib import Path

import pytest

from paceline.cli.parsing.script_inspection import literals_and_names_by_file, possible_option_names
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.core.process.script_source import MAX_FULLY_PARSED_BYTES, find_imported_names, find_script_file


@pytest.fixture(autouse=True)
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project with a package, options in modules of their own, and folders without an __init__.py."""
    files = {
        "train.py": "import torch, project.options as options\nfrom tools import flags\nworkers = 3  # --pace",
        "tools/flags.py": "def main(batch_size: int): ...",
        "project/__init__.py": "raise RuntimeError('imported')",
        "project/options.py": "parser.add_argument('--servers')\nfrom . import more",
        "project/more.py": "class Args:\n    learning_rate: float\nimport project.options",
        "project/train.py": "from .options import read",
        "project/__main__.py": "",
        "broken.py": "import (",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("script", ["train.py", "-m train", "-m project.train"])
def test_options_are_found_in_imported_modules(script: str) -> None:
    path, *args = script.split()
    words = possible_option_names(Script(Path(path), tuple(args)))
    assert {"servers", "learning-rate"} <= words
    assert ("batch-size" in words) == (not script.endswith("project.train"))
    assert not {"workers", "pace"} & words  # a variable, a comment


def test_unreadable_script_has_no_options(workdir: Path) -> None:
    assert (
        possible_option_names(Script(workdir / "broken.py"))
        == possible_option_names(Script(Path("absent.py")))
        == set()
    )


@pytest.mark.parametrize(
    ("script", "file"),
    [
        ("train.py", "train.py"),
        ("-m train", "train.py"),
        ("-m tools.flags", "tools/flags.py"),
        ("-m project", "project/__main__.py"),
        ("project", "project/__main__.py"),
        ("-m tools", None),
        ("-m project.absent", None),
        ("-m absent.train", None),
        ("-m train.py", None),
        ("-m", None),
        ("tools", None),
    ],
)
def test_module_is_located_without_import(workdir: Path, script: str, file: str | None) -> None:
    path, *args = script.split()
    found = find_script_file(Script(Path(path), tuple(args)))
    assert found == (None if file is None else workdir / file)


def test_clone_of_paceline_in_script_directory_is_not_read(workdir: Path) -> None:
    Path("paceline").mkdir()
    Path("paceline/__init__.py").write_text("")
    Path("train.py").write_text("import paceline")
    script = Script(Path("train.py"), ())
    assert [*literals_and_names_by_file(script)] == [workdir / "train.py"]
    assert [*take_file_snapshot(script).contents] == [str(workdir / "train.py")]


def test_only_imports_are_read_from_far_modules_of_large_project() -> None:
    Path("train.py").write_text("import large")
    Path("large.py").write_text("import far; '--near'\n#" + "x" * MAX_FULLY_PARSED_BYTES)
    Path("far.py").write_text(
        "'--far'\ndef f():\n    from tools import (\n  flags,\n)\nimport a, \\\n torch.distributed"
    )
    script = Script(Path("train.py"), ())
    assert [file.name for file in literals_and_names_by_file(script)] == ["train.py", "large.py", "far.py", "flags.py"]
    assert possible_option_names(script) == {"near"}
    assert "torch.distributed" in find_imported_names(script, ["torch"])
