"""Builds the packages of a release in dist/: ``python -m tests.packages``.

There is the source package, and a wheel for each of these: Linux on x86-64, Linux on ARM, Apple's processors, Windows.
Zig's C compiler builds the two for ARM. The one for Windows has no C libraries. On other processors, pip compiles the
source package.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT

DIST = ROOT / "dist"
_NUM_LIBRARIES = 4


class CrossTarget(NamedTuple):
    """``header``: the offset and the bytes by which a library shows its format and processor."""

    platform_tag: str
    zig_target: str = ""
    header: tuple[int, bytes] = (0, b"")


CROSS_TARGETS = (
    CrossTarget("manylinux_2_17_aarch64", "aarch64-linux-gnu.2.17", (18, b"\xb7\x00")),
    CrossTarget("macosx_11_0_arm64", "aarch64-macos.11.0", (0, b"\xcf\xfa\xed\xfe\x0c\x00\x00\x01")),
    CrossTarget("win_amd64"),
)


def build_packages() -> tuple[Path, Path]:
    """Returns the source package, and this machine's wheel. All wheels are built from the source package."""
    shutil.rmtree(DIST, ignore_errors=True)
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([sys.executable, "-m", "build", "--outdir", directory, ROOT], check=True)
        (source,) = Path(directory).glob("*.tar.gz")
        (built,) = Path(directory).glob("*.whl")
        if built.stem.endswith("-any"):
            sys.exit("error: the wheel has no compiled parts\nfix:   install a C compiler, or set CC")
        repair = [sys.executable, "-m", "auditwheel", "repair", "--wheel-dir", DIST, built]
        tools = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # patchelf, which auditwheel needs
        subprocess.run(repair, check=True, env=os.environ | {"PATH": tools})
        shutil.copy(source, DIST)
    (wheel,) = DIST.glob("*.whl")
    for target in CROSS_TARGETS:
        _cross_build(DIST / source.name, target)
    subprocess.run([sys.executable, "-m", "twine", "check", "--strict", *sorted(DIST.iterdir())], check=True)
    return DIST / source.name, wheel


@contextmanager
def unpacked_source(source: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        with tarfile.open(source) as packed:
            packed.extractall(directory, filter="data")
        yield Path(directory, source.name.removesuffix(".tar.gz"))


def _cross_build(source: Path, target: CrossTarget) -> None:
    compiler = shlex.join([sys.executable, "-m", "ziglang", "cc", "-target", target.zig_target, "-s"])
    variables = {"_PYTHON_HOST_PLATFORM": target.platform_tag, "CC": compiler}  # the first is sysconfig's
    with unpacked_source(source) as unpacked:
        command = [sys.executable, "-m", "build", "--wheel", "--outdir", DIST, unpacked]
        subprocess.run(command, check=True, env=os.environ | variables)
    (path,) = DIST.glob(f"*-{target.platform_tag}.whl")
    with zipfile.ZipFile(path) as wheel:
        libraries = [wheel.read(name) for name in wheel.namelist() if name.endswith(".so")]
    offset, header = target.header
    assert len(libraries) == (_NUM_LIBRARIES if target.zig_target else 0), path
    assert all(library.startswith(header, offset) for library in libraries), path


if __name__ == "__main__":
    build_packages()
