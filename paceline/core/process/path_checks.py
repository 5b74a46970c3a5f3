"""Lets the patches of ``os.stat`` see ``os.path.exists`` and its relatives, which Python has in C on Windows."""

from __future__ import annotations

import genericpath
import inspect
import os

from paceline.core.patches import patch_list


def route_path_checks_through_stat() -> None:
    for name in ("exists", "lexists", "isfile", "isdir"):
        if inspect.isbuiltin(getattr(os.path, name)):
            patch_list.PATH_CHECKS.replace(name, getattr(genericpath, name))
