"""Declares the functions of Windows that Python does not offer. Import it only there."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from functools import cache
from typing import Any

assert sys.platform == "win32"


def declare(name: str, *arguments: Any, result: Any = ctypes.c_int, library: str = "kernel32") -> Callable[..., Any]:
    """Returns a function that raises OSError if its result is 0 or INVALID_HANDLE_VALUE."""
    function = load_library(library)[name]
    function.argtypes = arguments
    function.restype = result

    def call(*values: Any) -> Any:
        answer = function(*values)
        if not answer or answer == ctypes.c_void_p(-1).value:
            raise ctypes.WinError(ctypes.get_last_error())
        return answer

    return call


@cache
def load_library(name: str) -> ctypes.WinDLL:
    return ctypes.WinDLL(name, use_last_error=True)
