"""Claims about what is known of a script before it runs."""

from pathlib import Path

import pytest

from paceline.cli.parsing.script_inspection import words_of
from paceline.core.process.entrypoint import Script
from paceline.core.process.script_source import file_of


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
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
def test_options_are_found_in_the_modules_that_a_script_imports(script: str) -> None:
    path, *args = script.split()
    words = words_of(Script(Path(path), tuple(args)))
    assert {"servers", "learning-rate"} <= words
    assert ("batch-size" in words) == (not script.endswith("project.train"))
    assert not {"workers", "pace"} & words  # a variable, a comment


def test_what_cannot_be_read_has_no_options(folder: Path) -> None:
    assert words_of(Script(folder / "broken.py")) == words_of(Script(Path("absent.py"))) == set()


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
def test_a_module_is_found_and_not_imported(folder: Path, script: str, file: str | None) -> None:
    path, *args = script.split()
    found = file_of(Script(Path(path), tuple(args)))
    assert found == (None if file is None else folder / file)
