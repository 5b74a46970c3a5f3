"""How fast does DeepFM train with 10^5 to 10^8 rows in paceline.Embedding, nn.Embedding(sparse=True) and FBGEMM?

    python -m benchmarks.rows
    python -m benchmarks.rows --rows 5.2e5 --ids batch,computed --ways torch-sync,paceline-sync
    python -m benchmarks.rows --rows 1e6 --hosts 2 --rate 1gbit
    python -m benchmarks.rows --rows 1e7 --ways paceline-sync,paceline-checkpoints --memory 160 --seconds 3

``deepfm.py`` has the job, and README.md explains the columns. A run has two workers with one thread each. One process
has two threads and both workers' samples in a batch. All share two cores.

As in ``one_host.py``, a round gives each way a short slice, one after the other. Ways that do not fit into the memory
together are measured in several groups. Files are in TMPDIR: 16 GB for a way with 10^8 rows. ``--hosts 2`` needs root,
``ip`` and ``tc``: it puts each worker into a network namespace, with TLS and a limited link.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import astuple, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from statistics import quantiles
from typing import Any
from unittest.mock import patch

import psutil

from benchmarks.harness.cores import QUIET, cores_apart, worked_s
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.rounds import ratios
from benchmarks.harness.row_memory import MemoryCgroup, processes_in
from benchmarks.harness.teams import Team, TeamError
from benchmarks.workloads.deepfm import FBGEMM_INSTALL, IDS, SAMPLES, ClickData, fbgemm_difference
from benchmarks.workloads.row_trainings import WAYS, WORKERS, record_layout
from paceline.network.job_key import KEY_FILE_ENV_VAR, create_job_key_file
from paceline.system.offloading import disk_temp_directory
from tests.support.hosts.namespaces import Host, some_hosts, unavailable_reason

_RIVAL = "torch-sync"  # ratios are to this way, or to the first one if it is not measured
_SYNC = "paceline-sync"
_FBGEMM = "fbgemm-one-process"
_HOST_WAYS = (_RIVAL, _SYNC)  # the default with --hosts 2
_VARIANTS = ("paceline-async", "paceline-checkpoints")  # of _SYNC; a group of their own would take minutes to fill
_SPARSE_COPIES = 4  # of values and state, roughly: each worker makes its own before they share one
_INDEX_BYTES = 16  # for each row of a paceline.Embedding, roughly
_PROCESS_BYTES = 700 * 10**6  # of a run without its rows, roughly
_FILL_S = 900.0  # time limit for filling the tables
_USABLE = 0.8  # share of the machine's memory
_FBGEMM_TOLERANCE = 1e-3  # float32 sums in another order; a missing step of the rows gives more than 0.1
_ports = itertools.count(29900)


@dataclass
class Measured:
    """One way's figures. ``steps``: of all slices; a step is one global batch. The totals are of all
    processes: ``cpu_s`` and ``link_bytes`` during the slices, the disk's bytes also between them, where a checkpoint
    may still be written."""

    group: int
    samples_per_s: list[float] = field(default_factory=list)  # in each round
    steps: float = 0.0
    cpu_s: float = 0.0
    link_bytes: int = 0
    written_bytes: int = 0
    read_bytes: int = 0


class RowTeam(Team):
    """Has a TMPDIR of its own, ``directory``. A way under paceline has one worker on each of ``hosts``, if there are
    any. ``batches``: how many all workers have trained so far."""

    def __init__(self, name: str, data: ClickData, directory: Path, hosts: Sequence[Host], memory_mb: int) -> None:
        self._data, self._directory, self._memory_mb = data, directory, memory_mb
        self.cgroup = None  # keeps Linux from caching all the rows that are on disk
        if memory_mb and WAYS[name].rows and WAYS[name].kind == "paceline" and not hosts:
            self.cgroup = MemoryCgroup(name, _PROCESS_BYTES + 2 * memory_mb * 10**6)
        self._hosts, self._port = hosts if WAYS[name].kind == "paceline" else (), next(_ports)
        self.batches = 0
        if self._hosts:
            create_job_key_file(directory / "job.key")
        with patch.dict(os.environ, TMPDIR=str(directory)):
            os.environ.pop("RANK", None)
            super().__init__(replace(WAYS[name], kind="elsewhere") if self._hosts else WAYS[name], "rows", directory)

    def _command(self, job: str, rank: int) -> list[str]:
        words = self.way.name, *astuple(self._data), self._memory_mb, self._path
        command = [sys.executable, "-m", "benchmarks.workloads.row_trainings", *map(str, words)]
        if not self._hosts:
            return [*(self.cgroup.exec_prefix if self.cgroup else ()), *command]
        variables = {
            "RANK": rank,
            "WORLD_SIZE": len(self._hosts),
            "LOCAL_WORLD_SIZE": 1,
            "MASTER_ADDR": self._hosts[0].address,
            "MASTER_PORT": self._port,
            KEY_FILE_ENV_VAR: self._directory / "job.key",
        }
        return [
            *self._hosts[rank].exec_prefix,
            "env",
            *(f"{key}={value}" for key, value in variables.items()),
            *command,
        ]

    def close(self) -> None:
        with self.cgroup or ExitStack():
            super().close()

    def ready(self) -> None:
        with patch("benchmarks.harness.teams._START_S", _FILL_S):
            super().ready()

    def _train(self, steps: int, seconds: float) -> list[Any]:
        answers = super()._train(steps, seconds)
        self.batches += sum(answer["steps"] + answer["warm_up_steps"] for answer in answers)
        return answers

    def cpu_s(self) -> float:
        """Returns the CPU time of all processes so far, with that of their children that have ended."""
        total_s = 0.0
        for member in processes_in(self._directory):
            with suppress(psutil.NoSuchProcess):
                total_s += sum(member.cpu_times()[:4])
        return total_s

    def disk_bytes(self) -> Counter[str]:
        """Returns the bytes "written" and "read" by all processes so far. Linux counts a page as written when it
        becomes dirty."""
        total = Counter[str]()
        for member in processes_in(self._directory):
            with suppress(psutil.NoSuchProcess):
                counters = member.io_counters()
                total.update(written=counters.write_bytes, read=counters.read_bytes)
        return total

    def link_bytes(self) -> int:
        """Returns the bytes that have crossed the link so far, in both directions and for any way."""
        return self._hosts[0].count_bytes() if self._hosts else 0


def main(argv: Sequence[str] | None = None) -> int:
    options, cores = _parse(argv), cores_apart()
    if options.hosts > 1 and (why := unavailable_reason()):
        print(f"error: {why}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up then, too
    os.sched_setaffinity(0, cores)
    place = f"{options.hosts} hosts with TLS at {options.rate}" if options.hosts > 1 else "one host"
    limit = f", --embedding-memory {options.memory}MB" if options.memory else ""
    print(f"torch {version('torch')}, {len(cores)} cores, {place}{limit}; {options.rounds} x {options.seconds:g} s")
    try:
        if _FBGEMM in options.ways and not _check_fbgemm(options.tables, options.width):
            options.ways.remove(_FBGEMM)
        with ExitStack() as stack:
            hosts = stack.enter_context(some_hosts(options.hosts)) if options.hosts > 1 else ()
            for host in hosts:
                host.slow(options.rate)
            for rows, tables, ids in itertools.product(options.rows, options.tables, options.ids):
                modulus = rows // tables if ids == "computed" else 0
                _compare(ClickData(rows, tables, options.width, modulus), hosts, options, cores)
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

    def table_counts(text: str) -> list[int]:
        return [int(word) for word in names(("1", "2", "13", str(IDS)))(text)]

    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=sizes, default="1e5,1e6,1e7,1e8", help="of all tables (default %(default)s)")
    parser.add_argument("--tables", type=table_counts, default=str(IDS), help="of 1,2,13,26 (default %(default)s)")
    parser.add_argument(
        "--ids",
        type=names(("batch", "computed")),
        default="batch",
        help="batch: the loader's batch has the ids (default); computed: the model looks up x %% n; or both",
    )
    parser.add_argument("--width", type=positive(int), default=16, help="floats of a row (default 16)")
    parser.add_argument(
        "--ways", type=names(WAYS), help=f"of {','.join(WAYS)} (default: all; on two hosts {','.join(_HOST_WAYS)})"
    )
    parser.add_argument("--hosts", type=int, choices=(1, 2), default=1, help="for the two workers (default 1)")
    parser.add_argument("--rate", default="1gbit", help="of the link between hosts, as tc has it (default 1gbit)")
    parser.add_argument("--rounds", type=positive(int), default=7, help="slices of each way (default 7)")
    parser.add_argument("--seconds", type=positive(float), default=1.0, help="of a slice (default 1)")
    parser.add_argument(
        "--memory",
        type=positive(int),
        default=0,
        metavar="MB",
        help="--embedding-memory of the runs with paceline.Embedding; a cgroup (v1) leaves as much for the page cache",
    )
    options = parser.parse_args(argv)
    options.ways = options.ways or list(_HOST_WAYS if options.hosts > 1 else WAYS)
    return options


def _check_fbgemm(table_counts: list[int], width: int) -> bool:
    """Prints FBGEMM's version, or why it is left out. True if it computes what ``nn.Embedding`` does."""
    try:
        difference = max(fbgemm_difference(tables, width) for tables in table_counts)
    except (ImportError, OSError) as error:
        print(f"fbgemm is left out, since it cannot be imported: {error}\n  fix: {FBGEMM_INSTALL}")
        return False
    import fbgemm_gpu

    agrees = difference < _FBGEMM_TOLERANCE
    outcome = f"after three steps its outputs differ from nn.Embedding's by {difference:.0e} of their size"
    print(f"FBGEMM {fbgemm_gpu.__version__}{'' if agrees else ' is left out'}: {outcome}")
    return agrees


def _compare(data: ClickData, hosts: Sequence[Host], options: Any, cores: list[int]) -> None:
    """Measures all ways at one size, and prints their table. Raises TeamError."""
    tables = f"{data.tables} tables" if data.tables > 1 else "one table"
    ids = "computed ids" if data.modulus else "ids from the batch"
    print(f"\n{data.rows:,} rows in {tables}, {ids}; {data.distinct_rows(WORKERS):,.0f} rows in a step", flush=True)
    groups, left_out = _groups(options.ways, data, options.memory, options.hosts)
    found: dict[str, Measured] = {}
    for number, ways in enumerate(groups, 1):
        with tempfile.TemporaryDirectory(prefix="rows-", dir=disk_temp_directory()) as directory, ExitStack() as stack:
            teams: list[RowTeam] = []
            stack.callback(_close_together, teams)
            for way in ways:
                (folder := Path(directory, way)).mkdir()
                teams.append(RowTeam(way, data, folder, hosts, options.memory))
            found |= _measure(number, teams, options, cores)
            if number == len(groups):  # the processes take a while to end
                print("\n".join(_lines(found, data)), flush=True)
    for line in left_out:
        print(line, flush=True)


def _close_together(teams: list[RowTeam]) -> None:
    with ThreadPoolExecutor(len(WAYS)) as threads:
        list(threads.map(RowTeam.close, teams))


def _groups(ways: list[str], data: ClickData, memory_mb: int, hosts: int) -> tuple[list[list[str]], list[str]]:
    """Returns groups of ways that fit into the memory together, and a line for each way that is left out."""

    def size_bytes(way: str) -> int:
        if not WAYS[way].rows:
            return data.rows * 8 * data.width * (_SPARSE_COPIES if way == _RIVAL else 1)
        records_bytes = data.rows * record_layout(data.width).record_bytes
        if memory_mb and WAYS[way].kind == "paceline":
            records_bytes = min(records_bytes, hosts * memory_mb * 10**6)
        return records_bytes + data.rows * _INDEX_BYTES

    room_bytes, groups, left_out = _USABLE * psutil.virtual_memory().total, list[list[str]](), []
    for way in ways:
        if not WAYS[way].rows and size_bytes(way) > room_bytes:
            left_out.append(f"{_label(way)}does not fit: needs about {size_bytes(way) / 1e9:.0f} GB")
        elif groups and sum(map(size_bytes, [*groups[-1], way])) <= room_bytes:
            groups[-1].append(way)
        elif way in _VARIANTS and _SYNC in ways[: ways.index(way)]:
            left_out.append(f"{_label(way)}does not fit beside {_SYNC}; alone: --ways {way}")
        else:
            groups.append([way])
    return groups, left_out


def _measure(group: int, teams: list[RowTeam], options: Any, cores: list[int]) -> dict[str, Measured]:
    """Raises TeamError."""
    found = {team.way.name: Measured(group) for team in teams}
    for team in teams:
        team.ready()
    for team in teams:
        team.warm_up(options.seconds)
    disk_before = [team.disk_bytes() for team in teams]
    began_s, busy_s, own_s = time.monotonic(), worked_s(cores), time.process_time()
    for number in range(options.rounds):
        for team in teams[number % len(teams) :] + teams[: number % len(teams)]:
            own, batches, cpu_s, link_bytes = found[team.way.name], team.batches, team.cpu_s(), team.link_bytes()
            own.samples_per_s.append(team.slice(options.seconds) * SAMPLES * WORKERS / team.way.workers)
            own.link_bytes += team.link_bytes() - link_bytes
            own.cpu_s += team.cpu_s() - cpu_s
            own.steps += (team.batches - batches) / team.way.workers
    own_s = time.process_time() - own_s + sum(measured.cpu_s for measured in found.values())
    if (others := (worked_s(cores) - busy_s - own_s) / (time.monotonic() - began_s) / len(cores)) > QUIET:
        print(f"group {group}: other programs, the kernel, or ways between their slices took {others:.0%} of the cores")
    for team, before in zip(teams, disk_before, strict=True):
        own, moved = found[team.way.name], team.disk_bytes() - before
        own.written_bytes, own.read_bytes = moved["written"], moved["read"]
    return found


def _lines(found: dict[str, Measured], data: ClickData) -> list[str]:
    base = _RIVAL if _RIVAL in found else next(iter(found))
    has_link = any(own.link_bytes for own in found.values())
    columns = ["CPU ms", "changed kB", "written kB", "read kB", *["link kB"] * has_link]
    lines = [
        f"{'':86}in a step of {WORKERS * SAMPLES} samples:",
        f"{'':41}{'1000 samples/s':>22}{f'x {base}':>19}" + "".join(f"{column:>12}" for column in columns),
    ]
    for way, own in found.items():
        speed = _median_and_quartiles([rate / 1000 for rate in own.samples_per_s], 1)
        times = _median_and_quartiles(ratios(own.samples_per_s, found[base].samples_per_s), 2)
        totals = [own.written_bytes, own.read_bytes, *[own.link_bytes] * has_link]
        sizes = [_changed_bytes(way, data), *(total / own.steps for total in totals)]
        lines.append(
            f"{_label(way)}{speed:>22}{times:>19}{1000 * own.cpu_s / own.steps:12.1f}"
            + "".join(f"{size / 1000:12,.0f}" for size in sizes)
            + ("" if own.group == found[base].group else f"  (not interleaved with {base})")
        )
    return lines


def _label(way: str) -> str:
    return f"{way:22}{WAYS[way].description:19}"


def _median_and_quartiles(values: list[float], digits: int) -> str:
    low, middle, high = quantiles(values, n=4, method="inclusive") if len(values) > 1 else values * 3
    return f"{middle:.{digits}f} ({low:.{digits}f}..{high:.{digits}f})"


def _changed_bytes(name: str, data: ClickData) -> float:
    """Returns the size of the records that a step changes. At sync, a row in both workers' batches changes once."""
    way = WAYS[name]
    rows = WORKERS * data.distinct_rows() if way.pace == "async" else data.distinct_rows(WORKERS)
    return rows * (record_layout(data.width).record_bytes if way.rows else 8 * data.width)


if __name__ == "__main__":
    sys.exit(main())
