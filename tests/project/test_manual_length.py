"""The pages stay short enough to be read. Words are counted as by ``wc -w``."""

from __future__ import annotations

import pytest

from tests.support.paths import ROOT

GENERATED_REFERENCES = {ROOT / "docs/cli.md", ROOT / "docs/patches.md"}


@pytest.mark.parametrize(
    ("pattern", "max_words"), [("README.md", 1_197), ("docs/*.md", 20_500), ("docs/design/*.md", 35_800)]
)
def test_pages_stay_within_word_limit(pattern: str, max_words: int) -> None:
    pages = set(ROOT.glob(pattern)) - GENERATED_REFERENCES
    num_words = sum(len(page.read_text(encoding="utf-8").split()) for page in pages)
    assert 0 < num_words <= max_words, "remove what another page, a message or a docstring already says"
