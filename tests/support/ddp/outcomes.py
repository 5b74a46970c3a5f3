"""Reads what a script has left in its directory, and compares that with what it leaves under torchrun."""

from __future__ import annotations

import csv
import json
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

TOLERANCE = 1e-9
_TIMING_KEY = re.compile(r"(_runtime|_per_second|_time)$")
_RANDOM_NAME = re.compile(r"run-\d+-[0-9a-f]{8}")


@dataclass(frozen=True)
class Outcome:
    """``ranks``: each rank's result. ``names``: the paths below out/, with the random part masked. ``contents``: what
    these files hold, by path."""

    ranks: list[dict[str, Any]]
    names: list[str]
    contents: dict[str, Any]

    @property
    def counters(self) -> list[dict[str, Any]]:
        return [result["counters"] for result in self.ranks]


def read_outcome(directory: Path) -> Outcome:
    paths = sorted((directory / "out").rglob("*"))
    names = [_RANDOM_NAME.sub("run-*", str(path.relative_to(directory / "out"))) for path in paths]
    contents = {name: _read_file(path) for name, path in zip(names, paths, strict=True) if path.is_file()}
    ranks = [_read_file(path) for path in sorted(directory.glob("result-*.json"))]
    return Outcome(_to_plain(ranks), names, _to_plain(contents))


def assert_close(actual: Any, expected: Any, tolerance: float = TOLERANCE) -> None:
    """Compares outcomes, or parts of them."""
    differences = list(_find_differences(actual, expected, "", tolerance))
    assert not differences, "\n".join([f"{len(differences)} differences, actual != expected:", *differences[:40]])


def assert_equal_parameters_on_all_ranks(outcome: Outcome) -> None:
    parameters = [result["parameters"] for result in outcome.ranks]
    assert_close(parameters, parameters[:1] * len(parameters))


def _read_file(path: Path) -> Any:
    """Returns None for files that are compared by name only, such as the libraries' random states."""
    if path.suffix == ".json":
        return json.loads(path.read_text())
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in path.read_text().splitlines()]
    if path.suffix == ".csv":
        rows = csv.DictReader(path.read_text().splitlines())
        return [{key: float(text) for key, text in row.items() if text} for row in rows]
    if path.suffix == ".safetensors":
        return load_file(path)
    if path.suffix == ".pt" or path.name in ("optimizer.bin", "scheduler.bin"):
        return torch.load(path)  # noqa: TID251  # the script's own file
    if path.suffix == ".ckpt":
        checkpoint = torch.load(path)  # noqa: TID251  # the script's own file
        return {key: checkpoint[key] for key in ("epoch", "global_step", "state_dict", "optimizer_states")}
    return None


def _to_plain(value: Any) -> Any:
    """Converts to the types of JSON, and drops timings."""
    if isinstance(value, dict):
        return {str(key): _to_plain(item) for key, item in value.items() if not _TIMING_KEY.search(str(key))}
    if isinstance(value, list | tuple):
        return [_to_plain(item) for item in value]
    return value.tolist() if isinstance(value, torch.Tensor) else value


def _find_differences(actual: Any, expected: Any, path: str, tolerance: float) -> Iterator[str]:
    """Yields one difference for each list of numbers, so that a wrong tensor does not hide the rest."""
    if isinstance(actual, Outcome):
        yield from _find_differences(vars(actual), vars(expected), path, tolerance)
    elif isinstance(actual, dict) and isinstance(expected, dict):
        for key in actual | expected:
            yield from _find_differences(
                actual.get(key, "absent"), expected.get(key, "absent"), f"{path}/{key}", tolerance
            )
    elif isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        for index, (item, expected_item) in enumerate(zip(actual, expected, strict=True)):
            if differences := list(_find_differences(item, expected_item, f"{path}/{index}", tolerance)):
                yield from differences
                if not isinstance(item, dict):
                    return
    elif isinstance(actual, float) and isinstance(expected, float):
        if not math.isclose(actual, expected, rel_tol=tolerance, abs_tol=tolerance):
            yield f"{path}: {actual} != {expected}"
    elif actual != expected:
        yield f"{path}: {actual!s:.600} != {expected!s:.600}"
