"""How many rows a second does a click model look up and step, with 10^5 to 10^8 trained rows?

    python -m benchmarks.rows
    python -m benchmarks.rows --rows 1e6 --tables 26 --ways torch,alone,sync
    python -m benchmarks.rows --rows 5.5e6 --width 64 --ways sync,late --server-memory 300 --seconds 3

A batch has 512 samples of 26 ids, by Zipf's law. A row has 16 floats and Adagrad's state, and counts once in each batch
that has its id. Ways with servers have two workers. All processes have one thread, and two cores together.

As in ``one_host.py``, a round gives each way a short slice, one after the other. Ways that do not fit into the memory
together are measured in several groups. The files are in TMPDIR: 17 GB for 10^8 rows. Once the
files of a group exceed a tenth of the memory, Linux keeps writing them to disk, which slows all its ways with files. So
measure only one such way with 10^7 rows.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import astuple, dataclass, field
from pathlib import Path
from statistics import median, quantiles
from typing import Any
from unittest.mock import patch

import psutil

from benchmarks.one_host import QUIET, cores_apart, names, positive, ratios, worked_s
from benchmarks.row_memory import ServerMemory, processes_in
from benchmarks.row_trainings import IDS, SIZED, WAYS, ClickData
from benchmarks.teams import Team, TeamError
from paceline.core.memory.disk_tensors import disk_temp_directory

_VARIANTS = ("async", "late", "saving")  # of "sync"; a group of their own would take minutes to fill
_SPARSE_COPIES = 4  # of values and state, roughly: each worker makes its own before they share one
_RECORD_BYTES = 48  # of a paceline.Embedding's row besides values and state: its header, and its part of the index
_FILL_S = 900.0  # time limit for filling the tables
_USABLE = 0.8  # share of the machine's memory


@dataclass
class Measured:
    """``steps_per_s``: of all workers, in each round. ``cpu_s``: of all processes, in all slices."""

    group: int
    steps_per_s: list[float] = field(default_factory=list)
    steps: float = 0.0
    cpu_s: float = 0.0


class RowTeam(Team):
    """Has a TMPDIR of its own, ``directory``."""

    def __init__(self, way: str, data: ClickData, directory: Path) -> None:
        self._data, self._directory = data, directory
        self._members: list[psutil.Process] = []
        with patch.dict(os.environ, TMPDIR=str(directory)):
            super().__init__(WAYS[way], "rows", directory)

    def _command(self, job: str, rank: int) -> list[str]:
        words = self.way.name, *astuple(self._data), rank, self._path
        return [sys.executable, "-m", "benchmarks.row_trainings", *map(str, words)]

    def ready(self) -> None:
        with patch("benchmarks.teams._START_S", _FILL_S):
            super().ready()

    def cpu_s(self) -> float:
        self._members, total_s = self._members or processes_in(self._directory), 0.0
        for member in self._members:
            with suppress(psutil.NoSuchProcess):
                total_s += sum(member.cpu_times()[:2])
        return total_s


def main(argv: Sequence[str] | None = None) -> int:
    options, cores = _parse(argv), cores_apart()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up then, too
    os.sched_setaffinity(0, cores)
    try:
        for rows in options.rows:
            data, found = ClickData(rows, options.tables, options.width), dict[str, Measured]()
            print(f"\n{rows:,} rows in {data.tables} tables; {data.rows_of_batch():,.0f} in a batch", flush=True)
            groups, left_out = _groups(options.ways, data, is_limited=options.server_memory is not None)
            for number, ways in enumerate(groups, 1):
                found |= _measure(number, ways, data, options, cores)
            print("\n".join([*_lines(found, data.rows_of_batch()), *left_out]), flush=True)
    except (TeamError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _parse(argv: Sequence[str] | None) -> Any:
    def sizes(text: str) -> list[int]:
        found = [int(float(word)) for word in text.split(",")]
        if min(found) < 1000:
            raise argparse.ArgumentTypeError("a size must be 1000 or more")
        return found

    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=sizes, default="1e5,1e6,1e7,1e8", help="of all tables (default %(default)s)")
    parser.add_argument("--ways", type=names(WAYS), default=list(WAYS), help=f"of {','.join(WAYS)}")
    parser.add_argument("--tables", type=int, choices=(1, 2, 13, IDS), default=2, help="(default 2)")
    parser.add_argument("--width", type=positive(int), default=16, help="floats of a row (default 16)")
    parser.add_argument("--rounds", type=positive(int), default=7, help="slices of each way (default 7)")
    parser.add_argument("--seconds", type=positive(float), default=0.5, help="of a slice (default 0.5)")
    parser.add_argument(
        "--server-memory", type=positive(int), metavar="MB", help="limit embedding servers by a cgroup (v1)"
    )
    return parser.parse_args(argv)


def _groups(ways: list[str], data: ClickData, *, is_limited: bool) -> tuple[list[list[str]], list[str]]:
    """Returns groups of ways that fit into the memory together, and a line for each way that is left out."""

    def size_bytes(way: str) -> int:
        if way in SIZED:
            return data.rows * 8 * data.width * (_SPARSE_COPIES if way == "sparse" else 1)
        return 0 if is_limited and _has_embedding_server(way) else data.rows * (8 * data.width + _RECORD_BYTES)

    room_bytes, groups, left_out = _USABLE * psutil.virtual_memory().total, list[list[str]](), []
    for way in ways:
        if way in SIZED and size_bytes(way) > room_bytes:
            left_out.append(
                f"{way:8}{WAYS[way].description:39}does not fit: needs about {size_bytes(way) / 1e9:.0f} GB"
            )
        elif groups and sum(map(size_bytes, [*groups[-1], way])) <= room_bytes:
            groups[-1].append(way)
        elif way in _VARIANTS and "sync" in ways[: ways.index(way)]:
            left_out.append(f"{way:8}{WAYS[way].description:39}does not fit beside sync; alone: --ways {way}")
        else:
            groups.append([way])
    return groups, left_out


def _has_embedding_server(way: str) -> bool:
    return WAYS[way].kind == "paceline" and way not in SIZED


def _measure(group: int, ways: list[str], data: ClickData, options: Any, cores: list[int]) -> dict[str, Measured]:
    """Raises TeamError, and OSError if a cgroup cannot be made."""
    found, teams, limits = {way: Measured(group) for way in ways}, [], {}
    with tempfile.TemporaryDirectory(prefix="rows-", dir=disk_temp_directory()) as directory, ExitStack() as stack:
        for way in ways:
            (folder := Path(directory, way)).mkdir()
            if options.server_memory and _has_embedding_server(way):
                limits[way] = stack.enter_context(ServerMemory(folder, options.server_memory * 10**6))
            teams.append(stack.enter_context(RowTeam(way, data, folder)))
        for team in teams:
            team.ready()
        for team in teams:
            team.warm_up(options.seconds)
        began_s, busy_s = time.monotonic(), worked_s(cores)
        for number in range(options.rounds):
            for team in teams[number % len(teams) :] + teams[: number % len(teams)]:
                own, cpu_s, slice_s = found[team.way.name], team.cpu_s(), time.monotonic()
                own.steps_per_s.append(team.slice(options.seconds))
                own.steps += own.steps_per_s[-1] * (time.monotonic() - slice_s)
                own.cpu_s += team.cpu_s() - cpu_s
        others_s = worked_s(cores) - busy_s - sum(measured.cpu_s for measured in found.values())
        if (others := others_s / (time.monotonic() - began_s) / len(cores)) > QUIET:
            print(f"group {group}: other programs, or the kernel for the disk, took {others:.0%} of the cores")
        for way, limit in limits.items():
            print(f"{way}: the embedding server had at most {limit.peak_bytes / 1e6:,.0f} MB; {limit.kills} kills")
    return found


def _lines(found: dict[str, Measured], rows_of_batch: float) -> list[str]:
    lines = [f"{'':47}{'1000 rows/s':>12}{'quartiles':>16}{'x torch':>9}{'x sync':>8}{'CPU us/row':>12}{'group':>7}"]
    for way, own in found.items():
        rates = [rate * rows_of_batch / 1000 for rate in own.steps_per_s]
        low, middle, high = quantiles(rates, n=4, method="inclusive") if len(rates) > 1 else rates * 3
        line = f"{way:8}{WAYS[way].description:39}{middle:12,.0f}{f'{low:,.0f}..{high:,.0f}':>16}"
        for base, width in (("torch", 9), ("sync", 8)):
            times = f"{median(ratios(own.steps_per_s, found[base].steps_per_s)):.2f}" if base in found else "-"
            line += times.rjust(width)
        lines.append(f"{line}{1e6 * own.cpu_s / own.steps / rows_of_batch:12.2f}{own.group:7}")
    return lines


if __name__ == "__main__":
    sys.exit(main())
