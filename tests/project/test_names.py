"""Names use the field's terms (CONTRIBUTING.md): no identifier or file name contains one of these private words."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PRIVATE_WORDS = """
    afar alike anew aside beside board border bring brings brought bury came carve comes coming course courses crew
    danger deal dealing deals dealt door doors everybody excused fewest goes hand hands hear hears heed heir its
    keeper keepers knows lies looked looks mail mails meeting mend mine mistaken newcomer newcomers obey obeyed
    obstacle ours owed owes rehearsed said say seat seats stands strange strangers strike strikes succession tells
    theirs told trouble usual whose wish wishes
"""
WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")


def private_names(path: Path) -> list[str]:
    names = {path.stem, path.parent.name, *identifiers(ast.parse(path.read_bytes()))}
    banned = set(PRIVATE_WORDS.split())
    return sorted(name for name in names if not banned.isdisjoint(map(str.lower, WORD.findall(name))))


def identifiers(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        for field in ("id", "attr", "arg", "name", "asname"):
            if isinstance(name := getattr(node, field, None), str):
                yield name


@pytest.mark.parametrize("directory", ["paceline", "tests", "benchmarks", "examples"])
def test_no_name_has_private_word(directory: str) -> None:
    paths = sorted((ROOT / directory).rglob("*.py"))
    assert paths
    assert {str(path.relative_to(ROOT)): names for path in paths if (names := private_names(path))} == {}


def test_private_words_are_found_in_any_case_style(tmp_path: Path) -> None:
    path = tmp_path / "sample.py"
    path.write_text("class LocalSeat:\n    MAIL_BYTES = 1\n    def handle(self, its_rank): return self.keyboard")
    assert private_names(path) == ["LocalSeat", "MAIL_BYTES", "its_rank"]
