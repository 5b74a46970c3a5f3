"""Builds the stand-in accelerator of card.cpp. A script gets its two devices with ``import card``.

Its copies end at once, so only ``tests/support/jobs/imitated_device.py`` finds a missing wait for the device.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import torch

_MODULE = """
import contextlib, ctypes, pathlib, torch
from torch.utils.backend_registration import _DummyBackendModule

library = ctypes.CDLL(str(pathlib.Path(__file__).with_name("libcard.so")))

def copied_bytes():
    return ctypes.c_long.in_dll(library, "copied_bytes").value

class Card(_DummyBackendModule):
    device_count = lambda self: 2
    device = lambda self, index: contextlib.nullcontext()
    get_amp_supported_dtype = lambda self: [torch.bfloat16, torch.float16]

torch.utils.rename_privateuse1_backend("card")
torch._register_device_module("card", Card())
"""


def build_card(directory: Path) -> Path:
    """Returns a new directory for PYTHONPATH. Takes about 10 s."""
    site = compile_device(Path(__file__).with_suffix(".cpp"), directory)
    (site / "card.py").write_text(_MODULE)
    return site


def compile_device(source: Path, directory: Path) -> Path:
    """Compiles NAME.cpp to libNAME.so, and returns the new directory that holds it."""
    if shutil.which("g++") is None or not hasattr(torch.utils.backend_registration, "_DummyBackendModule"):
        pytest.skip("the stand-in device needs g++ and a recent PyTorch")
    site = directory / "site-packages"  # so that the module does not count as the user's code
    site.mkdir()
    root = Path(torch.__file__).parent
    flags = ["-std=c++20", "-shared", "-fPIC", "-DAT_PER_OPERATOR_HEADERS", f"-I{root}/include", f"-L{root}/lib"]
    libraries = [f"-Wl,-rpath,{root}/lib", "-ltorch_cpu", "-lc10"]
    subprocess.run(["g++", *flags, source, *libraries, "-o", site / f"lib{source.stem}.so"], check=True)
    return site
