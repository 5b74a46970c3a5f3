"""Gives a process another version of torch, in which a statement has run at the end of its import."""

from __future__ import annotations

import os
from pathlib import Path

DELETE_PRIVATE_NAME = "del torch.amp.GradScaler._maybe_opt_step"
_SITE_CUSTOMIZE = """
import sys
from importlib.machinery import PathFinder

class ChangedTorchFinder:
    def find_spec(self, name, path=None, target=None):
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name)
        load = spec.loader.exec_module
        def load_and_change(torch):
            load(torch)
            {statement}
        spec.loader.exec_module = load_and_change
        return spec

sys.meta_path.insert(0, ChangedTorchFinder())
"""


def change_torch(directory: Path, statement: str) -> str:
    """Returns the value for PYTHONPATH. The process must be a new interpreter."""
    site = directory / "changed-torch"
    site.mkdir()
    (site / "sitecustomize.py").write_text(_SITE_CUSTOMIZE.format(statement=statement))
    return f"{site}{os.pathsep}{os.environ['PYTHONPATH']}"
