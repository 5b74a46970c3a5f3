"""Writes a package as pip would install it, but without the executables of its commands."""

from collections.abc import Mapping
from pathlib import Path


def install_package(parent: Path, name: str, modules: Mapping[str, str], commands: Mapping[str, str]) -> Path:
    """Returns the directory to put on Python's path. ``commands``: name -> "module:function"."""
    packages = parent / "site-packages"
    metadata = packages / f"{name}-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")
    lines = (f"{command} = {target}\n" for command, target in commands.items())
    (metadata / "entry_points.txt").write_text("".join(["[console_scripts]\n", *lines]))
    (packages / name).mkdir()
    for module, source in modules.items():
        (packages / name / f"{module}.py").write_text(source)
    return packages
