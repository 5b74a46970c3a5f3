"""Refuses a Python whose frames and bytecode ``core/interpreter/`` cannot read. A restart needs them."""

from __future__ import annotations

import platform
import sys
import sysconfig

from paceline.errors import HostError

_NEWEST_VERSION = (3, 15)


def is_python_known() -> bool:
    return sys.implementation.name == "cpython" and sys.version_info[:2] <= _NEWEST_VERSION and not _is_free_threaded()


def check_python() -> None:
    """Raises HostError for a Python that cannot start workers."""
    if not is_python_known():
        name = f"{'free-threaded ' * _is_free_threaded()}{platform.python_implementation()} {platform.python_version()}"
        newest = ".".join(map(str, _NEWEST_VERSION))
        raise HostError(f"paceline's workers need the standard build of CPython 3.13 to {newest}; this is {name}")


def _is_free_threaded() -> bool:
    return bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
