"""Lets the proxies agree on a new all-reduce group (``protocol/hosts/regrouping_rules.py``), and passes addresses
between the group's members. ``remote/regrouping.py`` is the workers' side."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import msgspec

from paceline.config.job import CODECS
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.process.process_context import ProcessContext
from paceline.errors import ConfigError
from paceline.protocol.hosts import regrouping_rules
from paceline.protocol.hosts.host_aggregation_rules import STATUS_OPTED_OUT
from paceline.protocol.sync_steps import ALIVE, EXITED, MAX_RENDEZVOUS_BYTES, Waiting

_JOIN_TIMEOUT_S = 30.0
_values_decoder = msgspec.msgpack.Decoder(dict[str, str])


class GroupMembership:
    """The all-reduce group that this proxy's worker last belonged to, for one optimizer. ``members`` is empty for the
    run's initial group."""

    def __init__(self, memory: OptimizerMemory, context: ProcessContext) -> None:
        self._memory = memory
        self._run_state = context.run_state
        self._lock = context.lock
        self._rank = context.rank
        self._job = context.job
        self.members: list[int] = []
        self._generation = 0
        self._deaths_at_start = [0] * len(memory.first_step)
        self._contributors: list[int] = []
        self._num_stable_steps = 0
        self._initial_members = [] if context.run_state.num_deaths[context.rank] else [*range(context.job.workers)]
        self._has_periods = context.job.pace.averages_parameters
        # At overlap, a worker has unsent changes after a period. It also stays if its script cannot leave in an epoch.
        self._can_leave_after_step = not context.job.pace.num_fragments

    def __getitem__(self, worker: int) -> int:
        """Returns nonzero if the worker has died since the group was formed, or is in a later group."""
        num_deaths = self._run_state.num_deaths[worker] - self._deaths_at_start[worker]
        return num_deaths or int(self._memory.group_generations[worker] != self._generation)

    @property
    def settings(self) -> regrouping_rules.GroupSettings:
        """Those of the latest group."""
        return self._decode_settings(self._memory.group_codec[0], self._memory.is_group_balanced[0])

    @property
    def requested_settings(self) -> regrouping_rules.GroupSettings:
        return self._decode_settings(self._run_state.requested_codec[0], self._run_state.is_balance_requested[0])

    def _decode_settings(self, codec_number: int, is_balanced: int) -> regrouping_rules.GroupSettings:
        codec = CODECS[codec_number - 1] if codec_number else self._job.codec
        return regrouping_rules.GroupSettings(codec, self._job.balance or bool(is_balanced))

    def contributors_of(self, step: int) -> list[int]:
        slots = self._memory.worker_slots
        return [worker for worker in range(self._run_state.rank_limit) if slots[worker].has_pushed_gradient(step)]

    def offer_to_join(self, step: int, host_key: int, *, is_in_group: bool) -> None:
        """Publishes whether this worker can join a new all-reduce group. Call this before each step."""
        is_stable = is_in_group or self._has_periods or self._num_stable_steps >= regrouping_rules.MIN_STABLE_STEPS
        key = host_key if is_stable or self._has_scaled else regrouping_rules.CANNOT_JOIN
        offer = regrouping_rules.encode_offer(step, key, can_leave=self._can_leave_after_step)
        self._memory.group_offers[self._rank] = offer

    def offer_at_end_of_shard(self, host_key: int) -> None:
        self._memory.group_offers[self._rank] = regrouping_rules.encode_offer(regrouping_rules.END_OF_SHARD, host_key)

    def forget_stable_steps(self) -> None:
        self._contributors = []
        self._num_stable_steps = 0

    def has_formed_after(self, step: int) -> bool:
        return self._generation >= regrouping_rules.generation_after(step)

    @property
    def _has_scaled(self) -> bool:
        """True if the run has other workers than the last group, and all of them have contributed to the last step."""
        if self._contributors == (self.members or self._initial_members):
            return False
        states = self._run_state.worker_state
        return self._contributors == [
            worker for worker in range(self._run_state.rank_limit) if states[worker] != EXITED
        ]

    def agree_on_group(self, step: int, *, needs_group: bool = True) -> list[int]:
        """Returns the members of a new all-reduce group that includes this worker, if one forms.

        Call this after each step for which the worker may have offered to join. The first caller's ``needs_group``
        counts for all: a group may end between two proxies' calls, and the later one must not form a group alone.
        A worker's last step always needs a new group.
        """
        memory = self._memory
        contributors = self.contributors_of(step)
        self._num_stable_steps = self._num_stable_steps + 1 if contributors == self._contributors else 0
        self._contributors = contributors
        leaving = self._run_state.leaving
        self._can_leave_after_step &= not leaving[self._rank]
        if not regrouping_rules.offered_key(step, memory.group_offers[self._rank]) or self._rank not in contributors:
            return []
        generation = regrouping_rules.generation_after(step)
        with self._lock:
            if self._claim_decision(generation):
                members = regrouping_rules.find_staying_workers(step, contributors, memory.group_offers, leaving)
                has_replacement = any(memory.first_step[worker] > step for worker in members)
                if (needs_group or members != contributors) and not has_replacement:
                    self._form_group(generation, step, members)
            return self._enter_group(generation)

    def agree_on_group_of_shard_owners(self, step: int, owners: Sequence[int]) -> list[int]:
        """Does the same when a new worker has got its shard after ``step``. Each of the ``owners`` must call it."""
        generation = regrouping_rules.generation_after(step, is_resharded=True)
        with self._lock:
            if self._claim_decision(generation):
                self._form_group(generation, regrouping_rules.END_OF_SHARD, owners)
            return self._enter_group(generation)

    def _claim_decision(self, generation: int) -> bool:
        if is_first := self._memory.last_group_decision[0] < generation:
            self._memory.last_group_decision[0] = generation
        return is_first

    def _form_group(self, generation: int, offered_step: int, members: Sequence[int]) -> None:
        memory = self._memory
        are_alive = all(self._run_state.num_deaths[worker] == memory.attached_incarnation[worker] for worker in members)
        if are_alive and regrouping_rules.can_form_group(offered_step, members, memory.group_offers):
            memory.group_codec[0] = self._run_state.requested_codec[0]
            memory.is_group_balanced[0] = self._run_state.is_balance_requested[0]
            for worker in members:
                memory.ready_for_aggregation[worker] = 0
                memory.host_param_version[worker] = 0
                memory.write_rendezvous_bytes(worker, b"")
                memory.group_generations[worker] = generation

    def _enter_group(self, generation: int) -> list[int]:
        generations = self._memory.group_generations
        if generations[self._rank] != generation or self._generation == generation:
            return []
        self._deaths_at_start = [*self._memory.attached_incarnation]
        self._generation = generation
        self._num_stable_steps = 0
        self.members = [worker for worker in range(self._run_state.rank_limit) if generations[worker] == generation]
        return self.members

    @property
    def _can_all_join(self) -> bool:
        statuses = self._memory.ready_for_aggregation
        states = self._run_state.worker_state
        return all(not self[w] and statuses[w] != STATUS_OPTED_OUT and states[w] == ALIVE for w in self.members)

    def exchange_values(self, own_values: dict[str, str]) -> dict[str, str] | None:
        """Publishes this worker's values, and returns those of all members; None if the group cannot be formed."""
        encoded = msgspec.msgpack.encode(own_values)
        if len(encoded) > MAX_RENDEZVOUS_BYTES:
            raise ConfigError(f"worker {self._rank} has sent {len(encoded)} bytes to describe its host")
        with self._lock:
            if not self._can_all_join:
                return None
            self._memory.write_rendezvous_bytes(self._rank, encoded)
            published = [*filter(None, map(self._memory.read_rendezvous_bytes, self.members))]
        return {name: value for data in published for name, value in _values_decoder.decode(data).items()}

    def wait_for_members(self, opt_out: Callable[[], None]) -> None:
        """Waits until all members can receive gradients; calls ``opt_out`` if that fails. Raises RunAbortedError."""
        joined = self._memory.joined_group_generations
        joined[self._rank] = self._generation
        self._run_state.notify(self._rank)
        deadline_s = time.monotonic() + _JOIN_TIMEOUT_S

        def check() -> bool | Waiting:
            missing = next((worker for worker in self.members if joined[worker] != self._generation), None)
            if missing is None or not self._can_all_join or time.monotonic() > deadline_s:
                return missing is None
            return Waiting(missing, f"worker {missing} has not joined the all-reduce")

        if not self._run_state.wait_until(check):
            opt_out()
