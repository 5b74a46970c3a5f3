"""Makes ``os.path.exists`` and similar checks call the patched ``os.stat``. On Windows, their C versions bypass it."""

from __future__ import annotations

import genericpath
import inspect
import os

from paceline.core.patches import patch_list


def route_path_checks_through_stat() -> None:
    for name in ("exists", "lexists", "isfile", "isdir"):
        if inspect.isbuiltin(getattr(os.path, name)):
            patch_list.PATH_CHECKS.replace(name, getattr(genericpath, name))
