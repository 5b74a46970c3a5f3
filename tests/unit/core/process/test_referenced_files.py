"""The search for a script's files survives strings that the file system rejects."""

from pathlib import Path

from paceline.core.process.entrypoint import Script
from paceline.core.process.referenced_files import find_referenced_files


def test_search_for_dynamic_imports_skips_invalid_paths(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("x" * 300)
    (tmp_path / "models").mkdir()
    (model := tmp_path / "models/small.py").touch()
    (main := tmp_path / "train.py").write_text(f"__import__('models.' + name)\nprint('link', {'字' * 100!r})")
    assert find_referenced_files(Script(main, ()), main).keys() == {main, model}
