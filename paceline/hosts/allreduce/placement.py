"""Decides where a remote worker keeps its parameters, and how its gradients reach the other hosts.

docs/design/gradient-exchange.md has the reasons.
"""

from __future__ import annotations

from dataclasses import dataclass

from paceline.config import Job
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params.average import WIDE
from paceline.core.params.flat_layout import vector_dtype
from paceline.hosts.allreduce.topology import Topology
from paceline.protocol.hosts.mirror_messages import COORDINATOR, HOST, MIRROR, OWN, REDUCER


def may_reduce(job: Job) -> bool:
    return _may_mirror(job) and (job.workers > 2 or job.codec != "none")


def _may_mirror(job: Job) -> bool:
    """True if other hosts may step their own copies of the parameters; False if only the coordinator steps."""
    return job.pace.averages_gradients and not job.servers and not job.batches_per_step


def has_tables(spec: OptimizerSpec) -> bool:
    return any(entry.row for entry in spec.table.entries)


@dataclass(frozen=True)
class Placement:
    job: Job
    around: Topology
    rank: int
    coordinator: str  # the coordinator's host
    can_borrow: bool  # True if this process can map the coordinator's shared memory
    computes_alike: bool  # True if the same computation gives the same bits here and on the coordinator's host
    is_joiner: bool

    @property
    def shares_dense(self) -> bool:
        """True if the hosts average dense gradients by reduce-scatter and all-gather.

        Two hosts instead send each other all gradients, unless a codec compresses them.
        """
        return len(set(self.around.hosts)) > (2 if self.job.codec == "none" else 1)

    @property
    def may_reduce(self) -> bool:
        """True if this worker should all-reduce gradients with other hosts. False if it joined a running job."""
        hosts = self.around.hosts
        are_known = len(hosts) == self.job.workers and self.around.are_apart and hosts[0] == self.coordinator
        return may_reduce(self.job) and are_known and self.around.store is not None and not self.is_joiner

    def reduces(self, spec: OptimizerSpec) -> bool:
        """True if the hosts average these gradients among themselves. They do not average 16-bit gradients."""
        is_wide = any(vector_dtype(vector) in WIDE for vector in spec.table.sizes)
        return self.may_reduce and not is_wide and (self.shares_dense or has_tables(spec))

    def place(self, spec: OptimizerSpec | None = None, *, reduces: bool) -> str:
        """Returns where this worker's parameters are stored: a constant of ``protocol/hosts/mirror_messages.py``."""
        # A worker that joins later first computes on dummy batches. Its gradients must stay out of the average.
        if not _may_mirror(self.job) or self.is_joiner:
            return OWN
        if self.can_borrow:
            return COORDINATOR
        if not self.around.are_apart or not self.computes_alike:
            return OWN
        members = self.around.members(self.rank)
        if reduces:
            return HOST if len(members) > 1 else REDUCER
        if self.shares_dense:
            return OWN
        if self.job.workers == 2:
            return MIRROR
        hosts = self.around.hosts
        is_one_of_two = set(hosts) == {self.coordinator, hosts[self.rank]} and len(hosts) == self.job.workers
        is_beside = hosts[self.rank] == self.coordinator
        has_rows = spec is not None and has_tables(spec)
        return HOST if is_one_of_two and not is_beside and self.around.store and not has_rows else OWN
