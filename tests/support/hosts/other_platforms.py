"""Installs this paceline for another Python and PyTorch, or for ARM under qemu, below .cache/versions."""

from __future__ import annotations

import compileall
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.versions import PROJECT, Environment

ARM_TOOLS = ("qemu-aarch64", "aarch64-linux-gnu-gcc")  # Debian: qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross
_ARM_LIBC = "/usr/aarch64-linux-gnu"
_ARM_PYTHON = "3.14"
_ARM_TORCH = "torch==2.9.1"  # its wheel for ARM needs no CUDA
# pip would choose the dependencies of this machine's processor, which include CUDA.
_TORCH_DEPENDENCIES = ("filelock", "typing-extensions", "sympy", "networkx", "jinja2", "fsspec")
_ARM_PLATFORMS = ("manylinux_2_28_aarch64", "manylinux2014_aarch64")
_C_FLAGS = ("-O3", "-ffp-contract=off", "-fno-math-errno", "-fPIC", "-shared")  # as in hatch_build.py


def install_other_python() -> Path:
    return Environment("other-machine", ("python=3.13", "pytorch=2.7=cpu*", "numpy")).python()


def install_arm_python() -> Path:
    """Returns a script that Python takes for its own executable, so that its child processes are emulated too."""
    system = ROOT / ".cache" / "versions" / "arm"
    packages = system / "lib" / f"python{_ARM_PYTHON}" / "site-packages"
    python = system / "bin" / "emulated-python"
    if not python.exists():
        shutil.rmtree(system, ignore_errors=True)
        create = ["micromamba", "create", "-qy", "-p", system, "--platform", "linux-aarch64", "--override-channels"]
        subprocess.run([*create, "-c", "conda-forge", "--no-pyc", f"python={_ARM_PYTHON}", "libstdcxx"], check=True)
        platforms = (f"--platform={name}" for name in _ARM_PLATFORMS)
        install = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "-q",
            "--target",
            packages,
            "--only-binary=:all:",
            f"--python-version={_ARM_PYTHON}",
            *platforms,
        ]
        others = [each for each in PROJECT["dependencies"] if not each.startswith("torch")]
        subprocess.run([*install, *others, *_TORCH_DEPENDENCIES], check=True)
        subprocess.run([*install, "--no-deps", _ARM_TORCH], check=True)
        words = ARM_TOOLS[0], "-cpu", "neoverse-n1", "-L", _ARM_LIBC, "-0", python, python.with_name("python")
        python.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
        python.chmod(0o755)
    own = packages / "paceline"
    shutil.rmtree(own, ignore_errors=True)
    shutil.copytree(ROOT / "paceline", own, ignore=shutil.ignore_patterns("*.so"))
    for folder in {source.parent for source in own.rglob("*.c")}:
        subprocess.run(
            [ARM_TOOLS[1], *_C_FLAGS, "-o", folder / "libcompiled.so", *folder.glob("*.c"), "-lm"], check=True
        )
    compileall.compile_dir(own, quiet=1)  # much faster here than under emulation
    return python
