"""Answers ``paceline scale``: what is going to change, or why the number of workers or servers cannot change."""

from __future__ import annotations

from paceline.config import Job
from paceline.protocol.coordinator import Coordinator
from paceline.protocol.messages import Failed, Scale, Scaled
from paceline.system.machine_load import count_gpus


class ScaleAnswers:
    """Decides on requests to change the number of workers or servers. ``epoch``: worker 0's current epoch."""

    def __init__(self, job: Job, coordinator: Coordinator) -> None:
        self._job, self._coordinator = job, coordinator
        self.epoch = 0
        self.groups = ""  # backend of the process groups that average gradients on the workers' devices, or ""

    def answer(self, wish: Scale) -> Scaled:
        """Returns what the request would change, or why the run refuses the request. Does not carry out the change."""
        known = self._coordinator
        if wish.workers is None and wish.servers is None:
            servers = [counted(known.wanted_servers, "server")] if known.wanted_servers else []
            return Scaled((f"the run has {' and '.join([counted(known.wanted, 'worker'), *servers])}",))
        if refused := self._refusal(wish):
            return Scaled.refused(refused)
        workers = _changes("worker", known.wanted, wish.workers, *self._when_workers_change())
        if (batches := self._job.batches_per_step) and wish.workers not in (None, known.wanted):
            idle = f"; more than {counted(batches, 'worker')} gain nothing" * ((wish.workers or 0) > batches)
            workers.append(f"each step still has {counted(batches, 'batch', 'es')}, so the result stays the same{idle}")
        leave = "as soon as the other servers have taken over"
        return Scaled((*workers, *_changes("server", known.wanted_servers, wish.servers, "as soon as started", leave)))

    def _refusal(self, wish: Scale) -> Failed | None:
        job, pace, workers, servers = self._job, self._job.pace, wish.workers, wish.servers
        what, why = "the number of workers of this run cannot change", ""
        fix = "press Ctrl-C where the run was started, then: paceline resume"
        if self._coordinator.is_ending:
            what, why, fix = "the run is ending", "training is over", "paceline runs list"
        elif servers is not None and not job.servers:
            what = "no servers can be added to this run"
            why, fix = "the run was started without any, so its workers update the parameters", f"{fix} --servers 1"
        elif servers is not None and servers < 1:
            what, fix = f"servers is {servers}; it must be 1 or more", "--servers 1"
        elif servers is not None and job.server_hosts > 1:
            what = f"the number of servers on {job.server_hosts} machines cannot change while the run goes on"
            why, fix = "each has a part of the parameters that no other process has", f"{fix} --servers {servers}"
        elif servers is not None and servers > job.server_places:
            what = f"servers is {servers}; the run has room for {job.server_places}"
            why, fix = f"for more, start it with --max-servers {servers}", f"--servers {job.server_places}"
        elif workers is None:
            return None
        elif workers < 1:
            what, fix = f"workers is {workers}; it must be 1 or more", "--workers 1"
        elif workers < (job.min_workers or 1):
            what = f"workers is {workers}; the run was started with --min-workers {job.min_workers}"
            fix = f"--workers {job.min_workers}"
        elif workers == 1 and job.audit:
            what, fix = "workers is 1; --audit needs 2 or more", "--workers 2"
        elif job.engine in ("torchrun", "ssh"):
            what, fix = "paceline cannot change the number of workers of this run", ""
            why = "torchrun has started them" if job.engine == "torchrun" else "--hosts has set it"
        elif job.has_remote_stages:
            why = f"with layout {job.layout} each worker's parameters are in {job.stages} processes on several machines"
            fix = f"{fix} --workers {workers}"
        elif job.stages > 1 and self.groups and workers > 1:
            why = f"with layout {job.layout} the gradients of a single worker stay on its GPUs"
            fix = f"{fix} --workers {workers}"
        elif self.groups == "nccl" and workers > (gpus := count_gpus()):
            why = f"NCCL averages the gradients, and needs a GPU for each worker; this run has {gpus}"
            fix = f"{fix} --workers {workers}"
        elif job.data == "served":
            why = "with --data served, worker 0 reads the data for the workers that were there at the start"
            fix = f"{fix} --workers {workers}"
        elif workers > job.places:
            what = f"workers is {workers}; the run has room for {job.places}"
            why, fix = f"for more, start it with --max-workers {workers}", f"--workers {job.places}"
        elif workers < pace.quorum:
            what, fix = f"workers is {workers}; pace {pace} needs {pace.quorum}", f"--workers {pace.quorum}"
        else:
            return None
        return Failed("UsageError", what, why, fix)

    def _when_workers_change(self) -> tuple[str, str]:
        """Returns two phrases for the answer: when new workers join the run, and when workers leave the run."""
        if self._job.assign == "lease" or self._job.batches_per_step:
            return "after catching up with the others", "after the step in progress"
        shardings = ", with a part of the next epoch" if self._job.data == "shared" else ""
        return f"after catching up with the others{shardings}", f"at the end of epoch {self.epoch}"


def _changes(role: str, before: int, wanted: int | None, joins: str, leaves: str) -> list[str]:
    if wanted is None:
        return []
    if wanted == before:
        return [f"the run has {counted(wanted, role)}"]
    first, last = min(before, wanted), max(before, wanted) - 1
    names = f"{role} {first}" if first == last else f"{role}s {first} to {last}"
    change = f"joining: {names}, {joins}" if wanted > before else f"leaving: {names}, {leaves}"
    return [f"{counted(wanted, role)} instead of {before}", change]


def counted(number: int, role: str, ending: str = "s") -> str:
    return f"{number} {role}{'' if number == 1 else ending}"
