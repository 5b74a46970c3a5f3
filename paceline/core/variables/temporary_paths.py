"""Recognizes variables that name a temporary file or directory, which is another one at each start of a script."""

from __future__ import annotations

import os
import tempfile

from paceline.core.variables import value_nodes
from paceline.core.variables.value_nodes import DescribedValue, ValueNode


def temporary_root(value: DescribedValue) -> str:
    """Returns the entry of the system's temporary directory that the path ``value`` leads into; "" for other values."""
    if isinstance(value, ValueNode) and value.kind == value_nodes.CONSTANT and value.details == ["path"]:
        value = value.data.decode(errors="surrogatepass")
    if not isinstance(value, str) or not value.startswith(prefix := tempfile.gettempdir() + os.sep):
        return ""
    return prefix + value.removeprefix(prefix).partition(os.sep)[0]
