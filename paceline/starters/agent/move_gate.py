"""Decides when ranks of a script for torchrun may move to an invited machine: once it is prepared
(``machine_preparation.py``). With ``--auto``, ``protocol/hosts/move_policy.py`` must agree, and may move them back.
For a script with ``run.wrap``, that policy only lets a machine wait which has slowed the run."""

from __future__ import annotations

import time
from collections.abc import Callable
from queue import SimpleQueue

from paceline.config import Job
from paceline.events import Metric, Record, is_after_epoch
from paceline.protocol.hosts.cluster_membership import SetAdmittedHosts
from paceline.protocol.hosts.member_table import Member
from paceline.protocol.hosts.move_policy import MovePolicy, RankLocations
from paceline.protocol.hosts.run_tuning import Tuning
from paceline.starters.agent.agent_messages import HOST_UNREACHABLE_EXIT_CODE, WorkerExited
from paceline.starters.agent.cluster_monitor import ClusterMonitor
from paceline.starters.agent.rank_tracker import RESTART_DELAY_S, RankTracker
from paceline.starters.launcher_client import LauncherClient
from paceline.starters.run_tuner import RunTuner

# A request may get lost with a link. The agent ignores a repeated one while it still prepares.
_PREPARATION_TIMEOUT_S = 180.0


class MoveGate:
    """``prepare`` starts the preparation of a machine, and returns the number of that attempt."""

    def __init__(
        self, job: Job, cluster: ClusterMonitor, ranks: RankTracker, tuner: RunTuner, prepare: Callable[[Member], int]
    ) -> None:
        self._prepare = prepare
        self._prepared_hosts = set[int]()
        self._host_by_attempt = dict[int, int]()
        self._next_attempt_s_by_host = dict[int, float]()
        self._cluster = cluster
        self._ranks = ranks
        self._tuner = tuner
        self._is_open = job.open
        self._has_fixed_ranks = job.is_ddp_script
        self._first_tuning = Tuning(0, job.codec)
        self._training_names = self._names
        self._policy = None
        if (job.open or not job.is_ddp_script) and "pace" in job.auto_options and job.pace.is_synchronous:
            self._policy = MovePolicy(self._names, time.monotonic(), has_fixed_ranks=job.is_ddp_script)
        self._num_samples = 0
        self._averages = SimpleQueue[Metric]()
        self.wait_reason_by_name = dict[str, str]()

    @property
    def _names(self) -> frozenset[str]:
        return frozenset(member.name for member in self._ranks.member_by_rank.values())

    def on_record(self, record: Record) -> None:
        """May be called while ``poll`` runs."""
        if self._policy is not None and isinstance(record, Metric) and not is_after_epoch(record):
            self._averages.put(record)

    def on_exit(self, exited: WorkerExited) -> None:
        """A failed preparation counts too: the rank that follows reports the error, and its machine then leaves."""
        if (host := self._host_by_attempt.pop(exited.attempt, None)) is None:
            return
        self._next_attempt_s_by_host[host] = time.monotonic() + RESTART_DELAY_S
        if exited.exit_code != HOST_UNREACHABLE_EXIT_CODE:
            self._prepared_hosts.add(host)

    def poll(self, launcher: LauncherClient) -> None:
        table = self._cluster.table
        if (self._has_fixed_ranks and not self._is_open) or not self._cluster.is_table_current:
            return
        invited = [each for each in table.members if each.invitation_id and each.is_staying]
        if not self._has_fixed_ranks:
            once_paused = [each for each in table.members if each.name in self.wait_reason_by_name and each.is_staying]
            names = {each.name for each in (*invited, *once_paused) if each.is_connected}
            waiting_names = {name for name, reason in self._tuner.wait_reason_by_name.items() if reason}
            if self._policy is not None:
                self._follow_policy(self._policy, sorted(names - waiting_names), launcher)
            return
        for member in invited:
            self._update_preparation(member)
        ready = [each for each in invited if each.id in self._prepared_hosts]
        if self._policy is not None:
            self._follow_policy(self._policy, [member.name for member in ready], launcher)
            ready = [member for member in ready if member.name in self._policy.admitted_names]
        if (hosts := tuple(member.id for member in ready)) != table.admitted_hosts:
            self._cluster.send(SetAdmittedHosts(hosts))

    def _update_preparation(self, member: Member) -> None:
        now_s = time.monotonic()
        if member.ranks:
            self._prepared_hosts.add(member.id)
        elif not member.is_connected:  # it may return with a new agent
            self._prepared_hosts.discard(member.id)
            self._next_attempt_s_by_host.pop(member.id, None)
        elif member.id not in self._prepared_hosts and now_s >= self._next_attempt_s_by_host.get(member.id, 0.0):
            self._next_attempt_s_by_host[member.id] = now_s + _PREPARATION_TIMEOUT_S
            self._host_by_attempt[self._prepare(member)] = member.id

    def _follow_policy(self, policy: MovePolicy, ready_names: list[str], launcher: LauncherClient) -> None:
        tuner = self._tuner
        now_s = time.monotonic()
        while not self._averages.empty():
            metric = self._averages.get()
            self._num_samples += metric.samples
            count = metric.step if self._has_fixed_ranks else self._num_samples
            policy.add_average(count, metric.time_s, tuner.tuning, now_s)
        if self._has_fixed_ranks:
            self._training_names = self._names
            if len(self._names) == 1:  # no link is left that the tuner could measure
                tuner.return_to(self._first_tuning, launcher)
        else:  # a new worker counts from its first samples on
            active_names = {machine.name for machine in tuner.latest_run.machines if machine.samples_per_s}
            self._training_names = (self._training_names | active_names) & self._names
        is_starting = self._ranks.has_starting_ranks
        ranks = RankLocations(names=self._training_names, ready_names=ready_names, is_starting=is_starting)
        if (change := policy.update(ranks, tuner.latest_run, tuner.limits, tuner.tuning, now_s)) is not None:
            self.wait_reason_by_name |= change.wait_reasons
            tuner.return_to(change.tuning or tuner.tuning, launcher)
            launcher.notify_user(f"auto  {change.reason}", "adapt")
