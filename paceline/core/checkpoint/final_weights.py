"""Writes the file of ``--save-weights``: the trained weights of a run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from paceline.core.checkpoint import safetensors
from paceline.errors import HostError


def write_weights(path: Path, group: Mapping[str, safetensors.Tensor], notes: Mapping[str, str]) -> None:
    """Writes the weights as a safetensors file, atomically, and creates its folder. Raises ConfigError, HostError."""
    pieces = safetensors.to_pieces(path.name, group, notes)
    part = path.with_name(f"{path.name}.part")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with part.open("wb") as file:
            file.writelines(pieces)
        part.replace(path)
    except OSError as error:
        raise HostError(f"the weights cannot be written to {path}: {error.strerror}") from None
