"""Compiles what is written in C, a library a folder, when paceline is installed or packed, if there is a C compiler.

On x86-64 it is not needed: without it steps take longer, those with sparse rows or a codec a few times, and
``paceline doctor`` says so. On other processors several processes cannot train without it (core/memory/atomics.py).
Nothing is compiled for Windows.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FOLDERS = ("core/params", "core/memory", "hosts/codecs", "extensions/embeddings")
FLAGS = ("-O3", "-ffp-contract=off", "-fno-math-errno", "-fPIC", "-shared", "-Wall")


class Compile(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """A library lies beside its source, so that an editable installation finds it."""
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        is_windows = platform.startswith("win")
        folders = () if is_windows else FOLDERS
        made = [library for folder in folders if (library := self._compile(Path(self.root, "paceline", folder)))]
        if made or is_windows:  # a wheel for any platform would keep pip from compiling the source package elsewhere
            build_data["artifacts"] += [str(library.relative_to(self.root)) for library in made]
            build_data["pure_python"] = False
            build_data["tag"] = f"py3-none-{platform}"

    def _compile(self, folder: Path) -> Path | None:
        library, sources = folder / "libcompiled.so", sorted(folder.glob("*.c"))
        made = library.with_suffix(f".{os.getpid()}")
        try:
            subprocess.run([*shlex.split(os.environ.get("CC", "cc")), *FLAGS, "-o", made, *sources, "-lm"], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            self.app.display_warning(f"paceline: {folder.name} is not compiled, see paceline doctor: {error}")
            library.unlink(missing_ok=True)
            return None
        return made.replace(library)
