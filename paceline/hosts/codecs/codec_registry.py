"""Creates a codec by its name."""

from __future__ import annotations

from paceline.hosts.codecs.codec import Bf16Codec, Codec
from paceline.hosts.codecs.integers import Int2Codec, Int4Codec, Int8Codec


def make_codec(name: str) -> Codec | None:
    """Returns the codec with this ``--codec`` name; None for "none"."""
    codec_types: dict[str, type[Codec]] = {"bf16": Bf16Codec, "int8": Int8Codec, "int4": Int4Codec, "int2": Int2Codec}
    return codec_types[name]() if name in codec_types else None
