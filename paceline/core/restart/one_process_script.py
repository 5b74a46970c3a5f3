"""Tells whether all workers save the same results to the same paths, as a script for one process does.

That holds for a script that calls ``paceline.wrap``, until it reads ``run.rank``. Before the call, the source tells.
"""

from __future__ import annotations

import ast
import sys
from functools import cache

from paceline.core.patches.patch import iter_callers
from paceline.core.process.user_traceback import is_user_file
from paceline.system.source_files import parse_source_file

has_called_wrap = False
has_own_results = False  # True once the script has read its rank, and if each worker has its own data


def saves_same_files() -> bool:
    files = (frame.f_code.co_filename for frame in iter_callers(sys._getframe()))
    return not has_own_results and (has_called_wrap or any(map(_calls_wrap, filter(is_user_file, files))))


@cache
def _calls_wrap(file: str) -> bool:
    attributes = (node for node in ast.walk(parse_source_file(file)) if isinstance(node, ast.Attribute))
    return any(node.attr == "wrap" and ast.unparse(node.value) == "paceline" for node in attributes)
