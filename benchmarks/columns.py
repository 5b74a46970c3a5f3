"""What does it cost to leave two tables with their owners, and what does it gain on a second core?

    python -m benchmarks.columns
    python -m benchmarks.columns --sizes small --ways one,apart --rounds 15

One model is trained on the fields of three tables (``tables``), in steps of 1,024 rows with AdamW. Slices of all ways
are interleaved, as in ``one_host``. Rates are steps a second, and ratios in the same round: to the faster form of one
process, and to the faster one of NVFLARE. Two workers get 512 rows each. ``nvflare`` is split learning with NVFLARE's
Collab API (``collab``). It has an environment of its own, which the first call makes in ``--nvflare``.
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from benchmarks.harness.cores import QUIET, cores_apart
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.quiet_slice import take_slice
from benchmarks.harness.rounds import ratios, spread
from benchmarks.harness.teams import ROOT, Team, TeamError
from benchmarks.workloads.rivals import Way
from benchmarks.workloads.tables import PARTIES, SIZES

_NVFLARE = Path(tempfile.gettempdir()) / "paceline-nvflare-2.9.0"
_PACKAGES = ("torch==2.16.0", "nvflare==2.9.0")
_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class TableWay(Way):
    """``options``: for ``paceline run`` or ``collab``. ``joins``: parties use ``paceline join``, over TLS."""

    options: tuple[str, ...] = ()
    joins: bool = False

    @property
    def started(self) -> int:
        return 1 + len(PARTIES) * self.joins


WAYS = {
    way.name: way
    for way in (
        TableWay("one", "one process, all columns", "apart", workers=1, keeps=True),
        TableWay("threads", "the same with 2 threads", "apart", workers=1, keeps=True, threads=2),
        TableWay("workers", "paceline --workers 2, all columns", "paceline"),
        TableWay(
            "apart", "paceline --local-parties", "paceline", workers=1, options=("--local-parties", ",".join(PARTIES))
        ),
        TableWay("tls", "paceline --party, over TLS", "paceline", workers=1, joins=True),
        TableWay("nvflare", "NVFLARE 2.9, as its example", "nvflare", workers=1, options=("example",)),
        TableWay("nvflare_best", "the same, 1 call a step", "nvflare", workers=1, options=("best",)),
    )
}
_BASES = {"one process": ("one", "threads"), "NVFLARE": ("nvflare", "nvflare_best")}  # compared with the faster of each


class TableTeam(Team):
    """``nvflare``: the folder of its environment."""

    def __init__(self, way: TableWay, size: str, directory: Path, nvflare: Path) -> None:
        self._table_way, self._nvflare = way, nvflare
        self._keys = {party: directory / f"{size}-{party}.key" for party in PARTIES}
        if way.joins:
            self._port = _free_ports(len(PARTIES))
            for key in self._keys.values():
                subprocess.run([sys.executable, "-m", "paceline", "key", key], check=True, stdout=subprocess.DEVNULL)
        super().__init__(way, size, directory)

    def close(self) -> None:
        """Ends also what NVFLARE's simulator has started, which outlives it."""
        super().close()
        for entry in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if str(self._path).encode() in entry.read_bytes() and int(entry.parent.name) != os.getpid():
                    os.kill(int(entry.parent.name), signal.SIGKILL)

    def _command(self, job: str, rank: int) -> list[str]:
        way, path = self._table_way, str(self._path)
        if way.kind == "apart":
            return [sys.executable, "-m", "benchmarks.workloads.tables", job, path, str(way.threads)]
        if way.kind == "nvflare":
            return [str(self._nvflare / "bin/python"), "-m", "benchmarks.workloads.collab", job, path, *way.options]
        paceline = [sys.executable, "-m", "paceline"]
        if rank:
            party, script = PARTIES[rank - 1], f"{ROOT}/benchmarks/workloads/tables.py"
            address, directory = f"{_LOOPBACK}:{self._port + rank - 1}", f"{path}.{party}"
            key = str(self._keys[party])
            return [*paceline, "join", address, "--key", key, "--run-dir", directory, script, job, party]
        options = ["--workers", str(way.workers), "--threads", "1", "--json", "--run-dir", f"{path}.runs", *way.options]
        if way.joins:
            parties = ",".join(f"{party}={key}" for party, key in self._keys.items())
            options += ["--party", parties, "--interface", "lo", "--port", str(self._port)]
        return [*paceline, "run", *options, "-m", "benchmarks.workloads.tables", job, path]


def _free_ports(count: int) -> int:
    """Returns the first of so many free ports in a row."""
    for first in range(29_800, 32_000, count):
        with ExitStack() as stack:
            try:
                for port in range(first, first + count):
                    stack.enter_context(socket.create_server((_LOOPBACK, port)))
            except OSError:
                continue
            return first
    raise TeamError("no free ports from 29800 on")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--sizes", type=names(SIZES), default=list(SIZES), help=f"of {','.join(SIZES)}")
    parser.add_argument("--ways", type=names(WAYS), default=list(WAYS), help=f"of {','.join(WAYS)}")
    parser.add_argument("--rounds", type=positive(int), default=9, help="slices of each way (default 9)")
    parser.add_argument("--seconds", type=positive(float), default=1.0, help="of a slice (default 1)")
    parser.add_argument("--nvflare", type=Path, default=_NVFLARE, help=f"its environment (default {_NVFLARE})")
    options = parser.parse_args(argv)
    cores = cores_apart()
    os.sched_setaffinity(0, cores)
    try:
        if "nvflare" in options.ways:
            _install(options.nvflare)
        for size in options.sizes:
            dimensions = SIZES[size]
            print(
                f"\n{size}: each table's net has layers of {dimensions.fields}, {dimensions.hidden} and "
                f"{dimensions.out}"
            )
            _measure(size, options.ways, options.rounds, options.seconds, cores, options.nvflare)
    except (TeamError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def _install(directory: Path) -> None:
    """Makes the environment if it is not there."""
    if (directory / "ready").exists():
        return
    print(f"installing {' and '.join(_PACKAGES)} in {directory}", file=sys.stderr)
    subprocess.run([sys.executable, "-m", "venv", "--clear", directory], check=True)
    subprocess.run([directory / "bin/pip", "install", "-q", *_PACKAGES], check=True)
    (directory / "ready").touch()


def _measure(size: str, ways: list[str], rounds: int, seconds: float, cores: list[int], nvflare: Path) -> None:
    """Prints a table. Raises TeamError."""
    rates: dict[str, list[float]] = {way: [] for way in ways}
    disturbed = 0
    with tempfile.TemporaryDirectory(prefix="columns-") as directory, ExitStack() as stack:
        teams = [stack.enter_context(TableTeam(WAYS[way], size, Path(directory), nvflare)) for way in ways]
        for team in teams:
            team.ready()
            team.warm_up(seconds)
        for number in range(rounds):
            first = number % len(teams)
            for team in teams[first:] + teams[:first]:
                rate, others = take_slice(team, seconds, cores)
                rates[team.way.name].append(rate / team.way.workers)
                disturbed += others > QUIET
    found = {base: [rates[way] for way in group if way in rates] for base, group in _BASES.items()}
    bases = {base: max(group, key=median) for base, group in found.items() if group}
    print(f"{'':47}{'steps/s':>25}" + "".join(f"{f'x {base}':>25}" for base in bases))
    for way, own in rates.items():
        compared = "".join(f"{_format_spread(ratios(own, group), 2):>25}" for group in bases.values())
        print(f"{way:13}{WAYS[way].description:34}{_format_spread(own, 1):>25}{compared}", flush=True)
    if disturbed:
        print(f"other programs disturbed {disturbed} of {rounds * len(teams)} slices")


def _format_spread(values: list[float], digits: int) -> str:
    stats = spread(values)
    return f"{stats.median:.{digits}f} ({stats.min:.{digits}f} to {stats.max:.{digits}f})"


if __name__ == "__main__":
    sys.exit(main())
