"""Saves the feature scaling of tabular data (``Table.fit``) with a model's weights, and reads it again."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from paceline.core.checkpoint import safetensors
from paceline.core.process.table_scalings import Scalings

_NOTE = "scalings"


def as_notes(scalings: Scalings) -> dict[str, str]:
    return {_NOTE: msgspec.json.encode(scalings).decode()} if any(scalings.values()) else {}


def read_scalings(path: Path) -> Scalings:
    """Returns the feature scaling saved in a safetensors file; empty if the file has none. Raises OSError, Unusable."""
    text = safetensors.read_notes(path).get(_NOTE, "{}")
    found: Scalings = safetensors.decode(path.name, msgspec.json.Decoder(Scalings), text)
    return found


def first_scalings(begin_with: str | None, resumed: Mapping[str, Any] | None) -> Scalings:
    """Returns the feature scaling saved with a run's initial weights: in the ``resumed`` checkpoint, or else in the
    file ``begin_with``.
    """
    if resumed is not None:
        own = [document for name, document in resumed.items() if name.startswith("worker-")]
        return own[0].get("scalings", {}) if own else {}
    if begin_with is not None:
        with suppress(OSError, safetensors.InvalidFileError):  # worker 0 also reads this file, and reports errors
            return read_scalings(Path(begin_with))
    return {}
