"""Forms one run from the processes started by torchrun, or by any tool that sets RANK and WORLD_SIZE.

    rank 0 --starts--> the coordinator, which supervises the run, with a proxy for each worker (torchrun_coordinator.py)
       |  rank 0 publishes the proxies' addresses in torch's store, at MASTER_ADDR:MASTER_PORT
       v
    every rank --link--> its proxy

Ranks on the coordinator's host, rank 0 too, then use shared memory without a proxy
(``hosts/remote/adopted_worker.py``). All other ranks are remote workers (``hosts/remote/remote_runtime.py``). With
``--server-hosts own``, ranks on the coordinator's host only wait for the run's end. With ``own:N``, ranks on the next N
- 1 hosts are parameter servers.

The coordinator outlives rank 0's process. So processes that torchrun restarts find it and continue as the same workers.
If the coordinator's host is lost, another host has a copy of the run (``torchrun_replication.py``).
"""

from __future__ import annotations

import os
import shlex
import sys
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

from msgspec.structs import replace

from paceline.core.process.context import Context
from paceline.core.process.devices import check_own
from paceline.core.process.file_snapshot import PROGRAM, file_changes
from paceline.core.process.snapshot_reads import read_from
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, HostError, PacelineError, format_names, warning
from paceline.extensions.layouts.hosts.stage_runner import StagePlace, Stages, StageScript, address_here
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.remote.adopted_worker import AdoptedWorker
from paceline.hosts.remote.remote_worker import RemoteWorker
from paceline.hosts.servers.remote_server import be_server
from paceline.network.job_key import FILE_VARIABLE, JobKey, job_key, read_job_key
from paceline.starters.coordinator_address import is_insecure
from paceline.starters.remote_process import SEEN_FROM_AFAR_S, SEEN_S, ExitHandler, attend, meet
from paceline.starters.torchrun import rendezvous, torchrun_coordinator, torchrun_node
from paceline.starters.torchrun.torchrun_coordinator import TorchrunCoordinator, TorchrunRank
from paceline.system.map_via_proc import this_host

_served: list[Any] = []  # the store that rank 0 serves without torchrun; kept alive for restarted ranks
_ONLY_COMPARED = "torchrun starts the script, so paceline can only compare files"
RankRole: TypeAlias = "tuple[Worker | Context | StageScript, Stages | None]"


def join(options: Mapping[str, Any]) -> RankRole:
    """Makes this process a worker, or a pipeline stage of a worker. Rank 0 also starts the coordinator. Blocks until
    all ranks have called this function.

    ``options``: fields of Job; only those of rank 0 are used. Raises HostError and ConfigError. If this rank is a
    server or has nothing to do, raises SystemExit at the end of the run.
    """
    rank = TorchrunRank.read(os.environ)
    torchrun_coordinator.own_files()  # before the wait for other ranks, in which the files may be edited
    try:
        insecure = is_insecure(os.environ) or bool(options.get("insecure"))
        given = _key(rank, insecure=insecure)
    except ConfigError as error:
        _report_failure(rank, error)
        raise
    store = _store(rank.run)
    own = rendezvous.RankReport(this_host(), given.fingerprint if given else "")
    while True:
        has_started = False
        if rank.rank == 0:
            coordinator = torchrun_coordinator.find(store)
            if coordinator is None or not coordinator.lives:
                has_started = True
                coordinator = torchrun_coordinator.start(
                    rank, own, options, store, insecure=insecure, has_key=given is not None
                )
            before = torchrun_coordinator.count(store, coordinator.number, 0)
        else:
            take_part = partial(torchrun_node.take_part, rank.rank, key=given, options=options)
            coordinator, before = torchrun_coordinator.await_coordinator(store, rank.rank, own, take_part=take_part)
        try:
            return _connect_to(coordinator, rank, before, store, given)
        except HostError:
            if has_started or coordinator.lives:
                raise  # re-raises unless an earlier coordinator has just ended; then the loop waits for the next one


def _connect_to(
    coordinator: TorchrunCoordinator, rank: TorchrunRank, before: int, store: Any, given: JobKey | None
) -> RankRole:
    """Makes this process the worker, stage or server that has its rank. ``before``: how many earlier processes of this
    rank have found the same coordinator. Raises HostError and ConfigError, and SystemExit as ``join`` does."""
    from torch.distributed.distributed_c10d import PrefixStore

    job, hosts, workers = coordinator.job, coordinator.hosts, coordinator.workers
    key = given or (read_job_key(coordinator.key_file) if coordinator.key_file else None)
    if rank.rank >= len(hosts):
        raise HostError(
            f"this process has rank {rank.rank}, but the run was started with {len(hosts)} processes",
            why="the number of processes cannot change during a run",
            fix="torchrun --nnodes N, not --nnodes MIN:MAX",
        )
    if (server := coordinator.servers.get(rank.rank)) is not None:
        be_server(server, job, (coordinator.host, coordinator.server_ports[server]), key)
    notes, around, place = PrefixStore(f"coordinator/{coordinator.number}/notes", store), Topology(), None
    if coordinator.stages > 1:
        of, stage = divmod(rank.rank, coordinator.stages)
        host = address_here(is_one_host=rank.is_one_host)
        place = StagePlace(of, len(workers), stage, coordinator.stages, coordinator.parts, job, key, host, notes)
        if stage:
            return StageScript(place), None
    else:
        around = Topology([hosts[worker] for worker in workers], notes)
    if rank.rank not in workers:
        if hosts[rank.rank] != coordinator.node:
            sys.exit(0)  # this rank has nothing to do, and the coordinator is on another host
        attend(coordinator, forwards=rank.rank == 0, may_come_again=rank.restarts)
    number = workers.index(rank.rank)
    if "LOCAL_RANK" in os.environ:
        check_own(int(os.environ["LOCAL_RANK"]))
    worker = meet(number, before, job, (coordinator.host, coordinator.ports[number]), key, around)
    _compare_files(coordinator, worker)
    stages = None if place is None else Stages(place)
    terminated_s = SEEN_FROM_AFAR_S if rank.restarts and not rank.is_one_host else SEEN_S
    begun_by = coordinator if rank.rank == 0 else None
    ExitHandler(worker, begun_by, terminated_s=terminated_s, may_come_again=rank.restarts).begin()
    return worker.context if isinstance(worker, AdoptedWorker) else worker.worker, stages


def _compare_files(coordinator: TorchrunCoordinator, worker: RemoteWorker | AdoptedWorker) -> None:
    """Warns if this worker's files differ from those with which rank 0 has started the run, or if they change later."""
    own = replace(torchrun_coordinator.own_files(), taken_ns=coordinator.files.taken_ns)
    directory, who = Path(coordinator.directory), f"worker {worker.rank}"
    edited = file_changes(coordinator.files, own, directory).edited
    names = [name for name in edited if name.endswith(PROGRAM) or worker.job.data != "own"]
    is_first_here = "TORCHELASTIC_RUN_ID" not in os.environ or os.environ.get("LOCAL_RANK") == "0"
    if names and is_first_here:  # torchrun starts and restarts all ranks of a machine together
        what = f"{who} has another version of {format_names(names, most=8)} than rank 0 had when the run started"
        fix = "put the same files on all machines, and start again; edit only a copy while a job runs"
        worker.tell(warning(what, why=_ONLY_COMPARED, fix=fix))
    read_from(own, directory, who, worker.tell, why_not=_ONLY_COMPARED)


def _key(place: TorchrunRank, *, insecure: bool) -> JobKey | None:
    """Returns the job key. Raises ConfigError if it is missing and ranks are on several hosts."""
    given = None if insecure else job_key(os.environ)
    if given is None and not insecure and not place.is_one_host:
        raise ConfigError(
            "workers on several machines need a job key",
            why="without a key, anyone who reaches the port could read and change the training",
            fix=f"paceline key job.key; copy it to every machine, and set there: {FILE_VARIABLE}=job.key; or set "
            "PACELINE_INSECURE=1 on a network that you trust",
        )
    return given


def _report_failure(rank: TorchrunRank, error: ConfigError) -> None:
    if rank.is_one_host:
        return
    with suppress(PacelineError, RuntimeError):  # the other ranks may not have started, or may have ended
        store = _store(rank.run, rendezvous.TELL_S)
        if rank.rank == 0:
            torchrun_coordinator.tell_failure(store, rank, HostError(f"rank 0 failed: {error.what}"))
        else:
            torchrun_coordinator.await_coordinator(
                store, rank.rank, rendezvous.RankReport(failed=error.what), rendezvous.TELL_S
            )


def _store(run: str, patience_s: float = rendezvous.COME_S) -> Any:
    """Returns the store that ``init_process_group`` would use: the store of torchrun's agent, or one that rank 0
    serves. Its values survive restarts."""
    from torch.distributed.distributed_c10d import PrefixStore

    where, world = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}", os.environ["WORLD_SIZE"]
    found: Future[Any] = Future()
    # connects in a thread, since torch's blocking call would ignore Ctrl-C
    threading.Thread(target=_connect, args=(found, patience_s), daemon=True).start()
    try:
        try:
            store = found.result(rendezvous.TELL_S)
        except TimeoutError:
            sys.stderr.write(
                f"paceline: waiting for the other processes at {where}, since WORLD_SIZE is {world}\n"
                f"fix:      to train in this process alone: env -u WORLD_SIZE {shlex.join(sys.orig_argv)}\n"
            )
            store = found.result()
    except Exception as error:  # noqa: BLE001  torch raises several kinds
        raise HostError(
            f"the processes could not connect at MASTER_ADDR:MASTER_PORT, {where}: {str(error).splitlines()[0]}",
            why="rank 0 does not run, or this machine cannot reach it",
            fix="start rank 0 too; check --master-addr, --master-port and the firewall",
        ) from None
    while isinstance(store, PrefixStore):  # torch adds a prefix for each restart
        store = store.underlying_store
    _served.append(store)
    return PrefixStore(f"paceline/{run}", store)


def _connect(found: Future[Any], patience_s: float) -> None:
    from torch.distributed.rendezvous import rendezvous

    try:
        store, _, _ = next(rendezvous("env://", timeout=timedelta(seconds=patience_s)))
        found.set_result(store)
    except BaseException as error:  # noqa: BLE001  raised again by the thread that waits
        found.set_exception(error)
