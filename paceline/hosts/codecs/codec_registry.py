"""Creates a codec by its name."""

from __future__ import annotations

from paceline.hosts.codecs.codec import Bf16, Codec
from paceline.hosts.codecs.integers import Int2, Int4, Int8


def make(name: str) -> Codec | None:
    """Returns the codec with this ``--codec`` name; None for "none"."""
    kinds: dict[str, type[Codec]] = {"bf16": Bf16, "int8": Int8, "int4": Int4, "int2": Int2}
    return kinds[name]() if name in kinds else None
