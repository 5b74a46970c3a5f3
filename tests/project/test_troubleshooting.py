"""The pages about messages, in English and Chinese, quote messages as the package prints them."""

from __future__ import annotations

import ast
import re
from functools import cache

import pytest

from tests.support import readme
from tests.support.syntax_trees import package_trees

_TABLE = re.compile(r"^\| (?:The message contains|消息) \|.*\n\|[-|]+\|\n((?:\|.*\n)+)", re.MULTILINE)


def quoted_messages(page: str) -> list[str]:
    """Returns the messages in the first column of the page's tables."""
    text = (readme.ROOT / "docs" / page).read_text(encoding="utf-8")
    cells = [row.split("|")[1] for table in _TABLE.findall(text) for row in table.splitlines()]
    return [message for cell in cells for message in re.findall(r"`([^`]+)`", cell)]


QUOTED, QUOTED_IN_CHINESE = quoted_messages("troubleshooting.md"), quoted_messages("zh/troubleshooting.md")


@cache
def source_strings() -> list[str]:
    """Every string in the package's source, with ``...`` for what is filled in."""
    found = []
    for tree in package_trees().values():
        nodes = list(ast.walk(tree))
        docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                parts = [part.value if isinstance(part, ast.Constant) else "..." for part in node.values]
                found.append("".join(map(str, parts)))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
                found.append(node.value)
    return found


def test_both_pages_quote_messages_once() -> None:
    assert QUOTED
    assert QUOTED_IN_CHINESE
    for page in (QUOTED, QUOTED_IN_CHINESE):
        assert len(set(page)) == len(page)


def test_english_page_has_every_message_of_chinese_page() -> None:
    assert set(QUOTED_IN_CHINESE) <= set(QUOTED)


@pytest.mark.slow
@pytest.mark.parametrize("message", sorted({*QUOTED, *QUOTED_IN_CHINESE}))
def test_quoted_message_exists_in_package(message: str) -> None:
    assert any(message in text for text in source_strings())
