"""Runs the coordinator of a ``--hosts`` run: in ``paceline run`` (ssh.py), or on a machine that has taken over."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from paceline.config import Job
from paceline.core.checkpoint.checkpoints import Checkpoints, LoadedCheckpoint
from paceline.core.epochs import epoch_hashes, reduce_history
from paceline.core.launcher.run_local import run_local
from paceline.core.process.entrypoint import Script
from paceline.core.process.process_config import decode_job
from paceline.errors import HostError, Interrupted, NotBack, PacelineError, ServerLost, UsageError
from paceline.events import Metric, Notice, Record, Started, Summary, read_records
from paceline.hosts.links.proxy_endpoints import ProxyEndpoints
from paceline.network.job_key import FILE_VARIABLE, VARIABLE
from paceline.starters.actor_task import ActorTask
from paceline.starters.coordinator_address import ports_of, serve_store
from paceline.starters.ssh.agent_manager import AgentManager, Reach
from paceline.starters.ssh.agent_messages import AgentChannel, AgentConfig, TrainedSoFar
from paceline.starters.ssh.ssh_hosts import threads_each

FROM_THE_START = "from the start, as there is no checkpoint,"
_COME_S = 180.0  # time limit for a worker's first connection: a slow machine imports torch in a minute


class SteppedDown(PacelineError):
    """Raised if this coordinator steps down, because another machine's coordinator has trained on more samples."""

    def __init__(self, machine: str, directory: Path) -> None:
        super().__init__(f"{machine} has trained on more samples, and continues the run; this machine joins it")
        self.directory = directory


def min_workers(job: Job) -> int:
    """Returns the fewest workers with which the run can continue. If each worker has its own data, all are needed."""
    for workers in range(job.min_workers or 1, job.workers) if job.data == "shared" else ():
        with suppress(UsageError):  # the job is invalid with so few workers, for example below its quorum
            return replace(job, workers=workers).workers
    return job.workers


@dataclass(frozen=True)
class Coordination:
    """Runs the coordinator on this machine.

    ``ranks``: the machine index of each rank; only the first ``workers`` ranks start at once. ``held``: sockets that
    reserve a port for each rank's proxy.
    """

    order: AgentConfig
    line: AgentChannel
    ranks: Sequence[int]
    workers: int
    held: Sequence[socket.socket]
    reach: Reach | None = None

    def run(self, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], news: str = "") -> Summary:
        """Trains until the run ends. Restarts from the newest checkpoint whenever embedding servers are lost.

        ``news``: a first line for the run's event log. Raises the run's error, or Yielded if another machine takes
        over.
        """
        order, summaries = self.order, list[Summary]()
        agents = AgentManager(order, self.line, self.reach)

        def seen(record: Record) -> None:
            if isinstance(record, Summary):
                summaries[:] = [record]  # each restart from a checkpoint produces a summary; only the last is shown
            elif agents.winner is None or not isinstance(record, Notice):
                watch(record)

        os.environ.pop(FILE_VARIABLE, None)
        os.environ[VARIABLE] = order.key  # the proxy processes read the job key from the environment
        try:
            return self._outlive_servers(agents, resume, seen, news)
        except PacelineError as error:
            if agents.winner is not None:
                # the run continues on another machine, so it has no summary yet
                (order.directory / "summary.json").unlink(missing_ok=True)
                raise SteppedDown(order.machines[agents.winner].name, order.directory) from None
            if agents.heir is not None:
                what = f"this machine shuts down, and {agents.heir} continues the run"
                raise HostError(what, fix="to join it again later: paceline attach") from None
            if isinstance(error, NotBack):
                error.why = agents.refusal or error.why
                error.fix = "check that machine; --reconnect-timeout S waits longer for it"
                if order.fewest > 1:
                    error.fix += f", --min-workers {order.fewest - 1} trains on without it"
            raise
        finally:
            del os.environ[VARIABLE]
            agents.close()
            if summaries and agents.winner is None:
                watch(summaries[0])

    def _outlive_servers(
        self, agents: AgentManager, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], news: str
    ) -> Summary:
        """Trains, and restarts from the newest checkpoint when a server is lost.

        Raises ServerLost after more than ``--restarts`` losses without a newer checkpoint.
        """
        run, job, losses = self, decode_job(self.order.job), 0
        while True:
            try:
                return run._train(agents, resume, watch, news)
            except ServerLost as lost:
                if lost.stopped_by or agents.is_ending:
                    raise
                try:
                    before, resume = resume, newest_checkpoint(self.order.directory)
                    is_newer = resume is not None and (before is None or resume.step > before.step)
                    losses = 1 if is_newer else losses + 1
                    if losses > job.restarts:
                        raise
                    run = run._on(agents.await_losses())
                except KeyboardInterrupt:
                    raise Interrupted("stopped while the run was returning to its last checkpoint") from None
                where = FROM_THE_START if resume is None else f"from the checkpoint of step {resume.step:,}"
                news = f"{lost.what.partition(',')[0]}; the run continues {where} with {run.workers} worker"
                news += "s" * (run.workers != 1)

    def _on(self, machines: Collection[int]) -> Coordination:
        """Returns a copy of this object that starts only the workers on ``machines``, and gives them the lowest ranks.

        If these workers are too few to train, the run waits for all workers instead.
        """
        there = [machine for machine in self.ranks if machine in machines]
        if len(there) < self.order.fewest:
            return replace(self, workers=len(self.ranks))
        return replace(self, ranks=[*there, *(one for one in self.ranks if one not in machines)], workers=len(there))

    def _train(
        self, agents: AgentManager, resume: LoadedCheckpoint | None, watch: Callable[[Record], None], news: str
    ) -> Summary:
        order, asked = self.order, decode_job(self.order.job)
        job = replace(asked, workers=self.workers)
        if order.fewest < asked.workers:
            job = replace(job, min_workers=order.fewest)
        names = tuple(order.machines[machine].name for machine in self.ranks)
        address, ports = self.held[0].getsockname()[0], ports_of(job, self.held)[0]
        endpoint = ProxyEndpoints(
            address, ports, os.urandom(8).hex(), os.getpid(), job.insecure, come_s=_COME_S, machines=names
        )
        before, own = _trained_before(order.directory, resume), order.machines[order.me]

        def seen(record: Record) -> None:
            if isinstance(record, Started):
                agents.trained = before
            elif isinstance(record, Metric) and agents.trained is not None:
                agents.trained = TrainedSoFar(record.step, agents.trained.samples + max(record.samples, 1))
            watch(record)

        readable, writable = os.pipe()
        agents.begin(self.ranks, self.workers, _Tasks(self, job, endpoint), readable)
        if news:
            agents.tell(news)
        return run_local(
            job,
            Script(Path(own.script), own.args),
            watch=seen,
            argv=order.argv,
            resume=resume,
            asked=asked,
            roles=lambda job, opened: endpoint.roles(),
            report=writable,
            directory=order.directory,
            files=order.files,
        )


def newest_checkpoint(directory: Path) -> LoadedCheckpoint | None:
    """Returns the checkpoint from which a run continues.

    If there is none, the run starts again: deletes its records of past epochs and sums, and returns None.
    """
    checkpoints = Checkpoints(directory)
    if checkpoints.paths():
        return checkpoints.load_documents()
    for name in (epoch_hashes.NAME, reduce_history.NAME):
        (directory / name).unlink(missing_ok=True)
    return None


def _trained_before(directory: Path, resume: LoadedCheckpoint | None) -> TrainedSoFar:
    if resume is None:
        return TrainedSoFar(0, 0)
    metrics = read_records(directory / "metrics.jsonl", Metric)
    return TrainedSoFar(resume.step, sum(max(one.samples, 1) for one in metrics if one.step <= resume.step))


class _Tasks:
    """A callable that maps a rank to the description of the worker process to start."""

    def __init__(self, run: Coordination, job: Job, endpoint: ProxyEndpoints) -> None:
        self._order, self._ranks, self._job, self._endpoint = run.order, run.ranks, job, endpoint
        self._store: Any = None  # torch's TCPStore, through which workers of several hosts find each other

    def __call__(self, rank: int) -> ActorTask:
        order, job, endpoint, number = self._order, self._job, self._endpoint, self._ranks[rank]
        machine = order.machines[number]
        ranks = self._ranks[: job.workers] if rank < job.workers else self._ranks
        hosts = tuple(order.machines[other].host for other in ranks)
        is_needed = rank < job.workers and len(set(hosts)) > 1 and (job.workers > 2 or job.codec != "none")
        standby = min(set(self._ranks[: job.workers]) - {order.me}, default=None)
        if self._store is None and is_needed:  # two workers without a codec need no TCPStore
            self._store = serve_store(endpoint.host)
        return ActorTask(
            is_server=False,
            number=rank,
            stage=0,
            port=endpoint.ports[rank],
            endpoint=endpoint,
            script=machine.script,
            args=machine.args,
            threads=threads_each(job.threads, machine.cores, self._ranks.count(number)),
            hash_seed=order.hash_seed,
            key="" if job.insecure else order.key,
            workers=job.workers,
            stages=1,
            parts=1,
            store=self._store.port if is_needed else 0,
            seed=job.seed,
            hosts=hosts,
            gpu=self._ranks[:rank].count(number),
            is_standby=order.has_standby and number == standby and rank == ranks.index(number),
        )
