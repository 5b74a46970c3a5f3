"""Builds the stand-in of apple_gpu.cpp, with which paceline, torch and its libraries take this machine for a Mac."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.device.card import compile_device

_SITE_CUSTOMIZE = """
import ctypes, os, platform, sys

ctypes.CDLL(os.path.join(os.path.dirname(__file__), "libapple_gpu.so"), ctypes.RTLD_GLOBAL)
platform.processor = lambda: "arm"

class BuiltWithMps:  # this flag is fixed when torch is compiled
    def find_spec(self, name, path=None, target=None):
        if name == "torch.mps":
            sys.modules["torch._C"]._has_mps = True

sys.meta_path.insert(0, BuiltWithMps())
"""


def build_apple_gpu(directory: Path) -> dict[str, str]:
    """Returns the variables that give a process the device, and paceline's code for macOS. Takes about 10 s."""
    site = compile_device(Path(__file__).with_suffix(".cpp"), directory)
    (site / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
    paths = filter(None, [str(site), os.environ.get("PYTHONPATH")])
    return {"PYTHONPATH": os.pathsep.join(paths), "_PACELINE_PORTABLE": "1"}
