"""Creates a codec by its name, and warns of gradients that it does not compress."""

from __future__ import annotations

import torch

from paceline.core.params.average import ACCUMULATION_DTYPES
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.errors import format_names, format_warning
from paceline.hosts.codecs.codec import Bf16Codec, Codec
from paceline.hosts.codecs.integers import Int2Codec, Int4Codec, Int8Codec


def make_codec(name: str) -> Codec | None:
    """Returns the codec with this ``--codec`` name; None for "none"."""
    codec_types: dict[str, type[Codec]] = {"bf16": Bf16Codec, "int8": Int8Codec, "int4": Int4Codec, "int2": Int2Codec}
    return codec_types[name]() if name in codec_types else None


def uncompressed_dtypes_warning(name: str, layout: FlatLayout, *, compresses_16_bits: bool) -> str:
    """Returns a warning if codec ``name`` leaves dense gradients as they are because of their dtype; else ""."""
    dtypes = {vector_dtype(vector) for vector, size in layout.dense_vector_sizes.items() if size} - {torch.float32}
    dtypes -= {*ACCUMULATION_DTYPES} if compresses_16_bits else set()
    if name == "none" or not dtypes:
        return ""
    dtype_names = format_names(sorted(str(dtype).removeprefix("torch.") for dtype in dtypes))
    return format_warning(
        f"--codec {name} does not compress the gradients of {dtype_names} parameters",
        why="a codec compresses only float32, and 16-bit values if the machines all-reduce them",
        fix="keep the trained parameters in float32; torch.autocast still computes in bfloat16",
    )
