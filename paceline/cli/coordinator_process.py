"""The coordinator of a run under torchrun: connects the workers and prints the progress. Rank 0 starts this process."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from paceline.cli.commands.resume import LAST, VARIABLE, announce, checkpoint_of_variable, directory_of
from paceline.cli.commands.run import train
from paceline.cli.parsing.options import resolve, show_flags
from paceline.cli.terminal.console import Console
from paceline.cli.terminal.output import report
from paceline.cli.terminal.safe_stdio import outlive
from paceline.config import Job, renamed
from paceline.config_values import MAX_SERVERS, parse_layout
from paceline.core.checkpoint.checkpoints import LoadedCheckpoint
from paceline.core.launcher.run_local import run_local
from paceline.core.process.entrypoint import Script
from paceline.errors import HostError, PacelineError, UsageError
from paceline.events import Record, Started, Summary
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.advertised_address import own_address
from paceline.network.job_key import job_key
from paceline.starters.coordinator_address import hold_ports, ports_of, told, warn_insecure
from paceline.starters.copies.received_run import Place
from paceline.starters.copies.saved_runs import SavedRun
from paceline.starters.torchrun.torchrun_coordinator import (
    COPIES,
    FETCHING,
    STARTED,
    CoordinatorOrder,
    TorchrunCoordinator,
)
from paceline.starters.torchrun.torchrun_replication import Copier, OtherNodes, fetch_newest
from paceline.system.map_via_proc import this_host

_HASHES = (
    "note: under torchrun, the order of a Python set of strings differs between processes. If the script numbers "
    "labels or words in the order of a set, sort the set, or start with: PYTHONHASHSEED=0 torchrun"
)
_CONNECT_S = 45.0  # time limit for all workers to connect; a worker stops trying after 30 s


def main() -> NoReturn:
    """Reads the script and the options from standard input, trains, and exits with the run's exit code."""
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=CoordinatorOrder)
    outlive()
    with contextlib.ExitStack() as opened:
        code = _run(order, opened)
    sys.exit(code)


def _run(order: CoordinatorOrder, opened: contextlib.ExitStack) -> int:
    try:
        script = Script(Path(order.script), tuple(order.args))
        job = resolved(order)
        nodes = opened.enter_context(contextlib.closing(_other_nodes(order, job))) if len(order.hosts) > 1 else None
        resume = _checkpoint(order, nodes, Place(job.run_dir, script.path), None if job.allow_changes else script.args)
        if resume is not None:
            job = resolved(order, directory_of(resume) / "config.toml")
        place = own_address(job.interface) if job.interface is not None else None
        host = order.host if place is None else place.address
        held = hold_ports(host, job)
    except PacelineError as error:
        report(error, sys.stderr)
        return error.exit_code
    ports, server_ports = ports_of(job, held)
    without = _server_only_hosts(job.servers_apart, job.server_hosts)
    stages, parts = parse_layout(job.layout)
    here = TorchrunCoordinator(
        job=order.job,
        host=host,
        ports=list(ports),
        server_ports=list(server_ports),
        without_workers=without,
        stages=stages,
        parts=parts,
        node=this_host(),
        pid=os.getpid(),
    )
    os.write(order.report, msgspec.json.encode(here) + b"\n")
    if job.insecure:
        warn_insecure()
    consoles: list[Console] = []

    def engine(job: Job, program: Script, *, watch: Callable[[Record], None], argv: Sequence[str]) -> Summary:
        connect_s = 0.0
        if len(order.hosts) > 1:  # torchrun has already started on every host, so a time limit for connecting is safe
            connect_s = job.return_timeout if order.restarts else _CONNECT_S
        endpoint = ProxyEndpoints(host, ports, order.job, order.starter, job.insecure, server_ports, connect_s)

        def seen(record: Record) -> None:
            if isinstance(record, Started):
                with contextlib.suppress(BrokenPipeError):
                    os.write(order.report, f"{STARTED} {Path(record.directory).resolve()}\n".encode())
                if nodes is not None:
                    copier = Copier(nodes, Path(record.directory), consoles[0].log, is_new=resume is None)
                    opened.callback(copier.close)
            watch(record)

        return run_local(
            job,
            program,
            watch=seen,
            argv=[str(program.path), *program.args],
            resume=resume,
            roles=lambda job, opened: endpoint.roles(),
            report=order.report,
            files=order.files,
        )

    def before(console: Console) -> None:
        consoles.append(console)
        if resume is not None:
            announce(resume, order.files, console)
        if job.workers > 1 and os.environ.get("PYTHONHASHSEED", "random") in ("", "random"):
            console.log(_HASHES)
        console.log(told(host, "from MASTER_ADDR" if place is None else place.reason, held, insecure=job.insecure))

    return train(job, script, show_flags({}, os.environ), engine, before=before)


def _other_nodes(order: CoordinatorOrder, job: Job) -> OtherNodes:
    """Opens a port for the job's other nodes, which keep copies of the checkpoints, and sends its address to rank 0.

    With a fixed ``--port``, uses the first port after the workers' and servers' ports.
    """
    host = order.host if job.interface is None else own_address(job.interface).address
    port = job.port and job.port + job.places + len(job.servers_elsewhere)
    nodes = OtherNodes(order.job, host, port, None if job.insecure else job_key(os.environ), len(order.hosts) - 1)
    _tell_rank_0(order, COPIES, msgspec.json.encode(nodes.address).decode())
    return nodes


def _checkpoint(
    order: CoordinatorOrder, nodes: OtherNodes | None, place: Place, args: tuple[str, ...] | None
) -> LoadedCheckpoint | None:
    """Returns the checkpoint that PACELINE_RESUME selects, or None for a new run. With PACELINE_RESUME=last, the other
    nodes are asked for their newest checkpoint too, and only runs with ``args`` count, unless that is None."""
    wanted = os.environ.get(VARIABLE, "")
    if nodes is not None and wanted == LAST:
        newest = fetch_newest(nodes, place, lambda: _tell_rank_0(order, FETCHING), args)
        if isinstance(newest, SavedRun):
            print(f"note: run {newest.name!r} is done, so {VARIABLE}={LAST} begins a new one", file=sys.stderr)
            return None
        wanted = str(newest or LAST)
    return checkpoint_of_variable({VARIABLE: wanted}, place.script, place.directory, args)


def _tell_rank_0(order: CoordinatorOrder, word: str, text: str = "") -> None:
    try:
        os.write(order.report, f"{word} {text}\n".encode())
    except BrokenPipeError:
        raise HostError("rank 0 ended before the run began", why="its output has the reason") from None


def resolved(order: CoordinatorOrder, config: Path | None = None) -> Job:
    """Returns the run's options: from ``paceline.init``, else from environment variables, else from the config file.

    ``config``: path of the config file; None: the path in PACELINE_CONFIG. Raises UsageError, ConfigError.
    """
    values: dict[str, Any] = dict(resolve({}, os.environ, str(config) if config else None).values)
    values = renamed(values | dict(order.options))
    apart = _server_only_hosts(values.get("servers_apart", False), values.get("server_hosts", 1))
    processes = sum(order.hosts[apart:])
    if not processes:
        raise _nobody_trains(order.hosts, apart)
    stages, _ = parse_layout(values.get("layout", "none"))
    if processes % stages:
        raise UsageError(
            f"layout is {values['layout']}, and torchrun has started {processes} processes",
            why=f"each worker needs {stages} processes",
            fix=f"start a multiple of {stages} processes: torchrun --nproc-per-node N, --nnodes N",
        )
    workers = processes // stages
    values |= {"workers": workers, "max_workers": workers, "engine": "torchrun"}
    if not order.restarts:  # torchrun was started without --max-restarts
        values["restarts"] = 0
    job = Job(name=Path(order.script).stem, **values)
    _check_server_hosts(job, order.hosts)
    return job


def _server_only_hosts(servers_apart: bool, server_hosts: object) -> int:
    """Returns how many hosts run only parameter servers. An invalid ``server_hosts`` counts as 1."""
    if not servers_apart:
        return 0
    return server_hosts if isinstance(server_hosts, int) and 1 <= server_hosts <= MAX_SERVERS else 1


def _nobody_trains(hosts: Sequence[int], apart: int) -> UsageError:
    """Returns the error for a run in which every host is reserved for parameter servers.

    ``hosts``: the number of processes on each host. ``apart``: the number of reserved hosts.
    """
    own = "own" if apart == 1 else f"own:{apart}"
    there = "the servers' host" if apart == 1 else "one host" if len(hosts) == 1 else f"{len(hosts)} hosts"
    return UsageError(
        f"server-hosts is {own}, and all {sum(hosts)} processes are on {there}: no host is left for workers",
        fix=f"start torchrun on {apart + 1} hosts or more, with --nnodes N",
    )


def _check_server_hosts(job: Job, hosts: Sequence[int]) -> None:
    """Raises UsageError if torchrun has started too few processes on a host for the host's parameter servers. Skips the
    first host, where the coordinator starts the servers itself."""
    for host in range(1, job.server_hosts):
        needed = len(job.servers_on(host))
        if hosts[host] < needed:
            has = "1 process" if hosts[host] == 1 else f"{hosts[host]} processes"
            raise UsageError(
                f"host {host} needs {needed} processes for its servers, and has {has}",
                why=f"{job.servers} servers are spread over {job.server_hosts} hosts",
                fix=f"--nproc-per-node {needed} there; or PACELINE_SERVERS={job.server_hosts}",
            )
