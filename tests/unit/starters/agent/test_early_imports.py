"""Claims about which of a script's imports may run before the script."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.core.process.entrypoint import Script
from paceline.starters.agent.early_imports import list_early_imports

IMPORTS = "import accelerate\nfrom transformers import Trainer as T, set_seed\n"
NAMES = ["accelerate", "transformers:Trainer", "transformers:set_seed"]


@pytest.mark.parametrize(
    ("before", "module", "expected"),
    [
        ('"""Trains."""\nimport os, torch.nn', "", NAMES),
        ("import paceline", "", NAMES),
        ("import data", "import os\nrank = os.environ['RANK'] == '0'", NAMES),
        ("import os\nos.environ['HF_HOME'] = 'cache'", "", []),
        ("from data import load", "import os\nos.environ['HF_HOME'] = 'cache'", []),
        ("import data", "import settings", []),
        ("import unsloth", "", []),
        ("from . import data", "", []),
        ("import (", "", []),
    ],
)
def test_early_imports_end_where_script_could_change_them(
    tmp_path: Path, before: str, module: str, expected: list[str]
) -> None:
    (tmp_path / "train.py").write_text(f"{before}\n{IMPORTS}")
    (tmp_path / "data.py").write_text(module)
    (tmp_path / "settings.py").write_text("import dotenv\ndotenv.load_dotenv()")
    assert list_early_imports(Script(tmp_path / "train.py", ())) == expected


def test_own_module_with_name_of_library_is_not_imported_early(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(IMPORTS)
    (tmp_path / "transformers.py").touch()
    assert list_early_imports(Script(tmp_path / "train.py", ())) == ["accelerate"]
