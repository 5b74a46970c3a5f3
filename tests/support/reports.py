"""Writes the metrics of a run, and reads the size of a plot."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from pathlib import Path

import msgspec

from paceline.events import Metric


def png_size(path: Path) -> tuple[int, int]:
    header = path.read_bytes()[:24]
    assert header.startswith(b"\x89PNG")
    width, height = struct.unpack(">II", header[16:])
    return width, height


def write_metrics(directory: Path, losses: Sequence[float | None]) -> Path:
    path = directory / "metrics.jsonl"
    lines = [
        msgspec.json.encode(Metric(step, 1, float(step), loss, 8, 0.08, 0.015, 0.005))
        for step, loss in enumerate(losses, start=1)
    ]
    path.write_bytes(b"".join(line + b"\n" for line in lines))
    return path
