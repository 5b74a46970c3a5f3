"""Writes the files of a run, and reads the size of a plot."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from paceline.events import Metric, RunInfo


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


def step_metric(step: int, **values: float | None) -> Metric:
    return Metric(step, 1, float(step), 1 / step, 8, 0.08, 0.015, 0.005, values=values)


def append_records(path: Path, records: Iterable[msgspec.Struct]) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.Encoder().encode_lines(records))


def write_run_info(directory: Path, *, workers: int = 2, **fields: object) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    info = RunInfo(run=directory.name, status="running", argv=[], seed=0, pace="sync", workers=workers, servers=0)
    (directory / "run.json").write_bytes(msgspec.json.encode(msgspec.structs.replace(info, **fields)))
    return directory
