"""Contributes a remote worker's gradient to a synchronous step, averaged with other workers' gradients if possible.

The average covers either one host's workers or all workers. In the second case, the first worker of each host averages
a shard, and the first worker on the coordinator's host writes the result to shared memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.core.exchange.step_synchronizer import StepSynchronizer, not_asked
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import Aborted
from paceline.core.process.context import Context
from paceline.hosts.allreduce.multi_host_push import MultiHostPusher
from paceline.protocol.hosts import host_aggregation_rules
from paceline.protocol.hosts.server_ranges import fetch_word, is_elsewhere
from paceline.protocol.sync_steps import Waiting

_LOOK_S = 0.1  # seconds between checks whether the run was stopped, while waiting for a server on another host


def leave(memory: OptimizerMemory, context: Context) -> None:
    """Excludes this worker from all later averages. Call this only after all steps with its gradients."""
    with context.lock:
        memory.offered[context.rank] = host_aggregation_rules.LEAVES
    context.run_state.notify(context.rank)


class HostPush:
    """Contributes the gradient of worker ``context.rank`` to each step, averaged with other workers' if possible.

    ``members``: the ranks on the worker's host. ``server_group``: all ranks if the hosts all-reduce their gradients,
    else empty. ``is_for_all``: each host computes the whole average, and the step waits only for the coordinator's
    host. ``fetch_average(number, weights)`` makes the worker average the gradients of step ``number``. It returns False
    if the average will not reach shared memory. ``fetch_own()`` makes the worker send its own gradient.
    """

    def __init__(
        self,
        rounds: StepSynchronizer,
        memory: OptimizerMemory,
        context: Context,
        members: Sequence[int],
        server_group: Sequence[int],
        fetch_average: Callable[[int, list[float]], bool],
        fetch_own: Callable[[], None],
        *,
        is_for_all: bool,
    ) -> None:
        self._memory, self._run_state, self._lock, self._rank = memory, context.run_state, context.lock, context.rank
        self._members, self._reduces, self._checked = tuple(server_group or members), bool(server_group), rounds.checked
        self._lead, self._first = self._members[0], members[0]  # lowest rank in the average; lowest rank on this host
        # True if the worker computes an average only when this proxy requests it.
        is_asked = self._rank == self._lead or not is_for_all or len(members) > 1
        self._fetches = self._rank == self._first and is_asked
        self._fetch_average, self._fetch_own = fetch_average, fetch_own
        self.offers = False  # True if the worker's next gradient can be averaged with others
        # The last average that this proxy has requested, as (step number, each worker's averaging coefficient).
        self._local: tuple[int, list[float]] | None = None

    @property
    def is_one(self) -> bool:
        return host_aggregation_rules.is_one(self._members, self._memory.offered, self._run_state.deaths)

    def were_all_in(self, number: int) -> bool:
        """True if the last step, ``number``, has used the gradients of all workers that average together."""
        return self.is_one and all(self._memory.slots[member].pushed_in(number) for member in self._members)

    def claim(self, number: int, loads: int) -> bool:
        """Returns True if this proxy must send the newest parameters to its worker's host, whose workers share one
        copy.

        After sending, the caller calls ``arrived``. Blocks while another proxy sends older parameters. Raises Aborted.
        """
        words, newest = self._memory.brought, host_aggregation_rules.version(number, loads)
        while self._run_state.wait(self._may_claim):
            with self._lock:
                if host_aggregation_rules.has_version(words[self._first], newest):
                    return False
                if host_aggregation_rules.is_there(words[self._first]) is True:
                    words[self._first] = host_aggregation_rules.sent(newest, self._rank)
                    return True
        return False  # the workers of this host no longer share a copy of the parameters

    def _may_claim(self) -> bool | Waiting:
        return host_aggregation_rules.is_there(self._memory.brought[self._first]) if self.is_one else False

    def arrived(self, number: int, loads: int) -> None:
        self._memory.brought[self._first] = host_aggregation_rules.arrived(
            host_aggregation_rules.version(number, loads)
        )
        self._run_state.notify(self._rank)

    def push(self, number: int, weight: float, norm: int | None = None) -> None:
        """Contributes this worker's gradient to step ``number``.

        If ``norm`` is given, it is the number of a request for the gradient norm, and the gradient is used only for
        that norm. Raises Aborted, WorkersLost, ConfigError.
        """
        memory, run_state, rank = self._memory, self._run_state, self._rank
        offers = self.offers and weight > 0  # a gradient with weight 0 is never averaged
        memory.offered[rank] = (
            host_aggregation_rules.offer(number, norm) if offers else host_aggregation_rules.alone(number, norm)
        )
        run_state.notify(rank)
        if not (offers and self._is_in_average(number, norm)):
            self._local = None
            if self.offers:
                self._fetch_own()
            memory.slots[rank].write_lies_in(number, None)
        words, least = self._column(number, norm)
        words[rank] = least
        run_state.notify(rank)

    def _column(self, number: int, norm: int | None) -> tuple[memoryview[int], int]:
        """Returns the shared array in which each rank marks its gradient as ready, and the value to write there."""
        return (self._memory.pushed, number) if norm is None else (self._memory.asked, norm)

    def _is_in_average(self, number: int, norm: int | None) -> bool:
        """Waits for the averaged gradient. Returns False if the average will not include this worker's gradient."""
        is_lead = self._rank == self._lead
        is_there = bool(self._run_state.wait(lambda: self._have_offered(number, norm)))
        if is_there and self._fetches:
            is_there = self._ensure_average(number, norm)
        if is_there and not is_lead:
            self._run_state.wait(lambda: self._is_average_ready(number, norm))
        with self._lock:
            if is_lead and is_there and self._are_together(number, norm) is True:
                self._push_average(number, norm)
            if self._is_announced(number, norm):
                return True
            self._memory.offered[self._rank] = host_aggregation_rules.alone(number, norm)
        self._run_state.notify(self._rank)
        return False

    def _ensure_average(self, number: int, norm: int | None) -> bool:
        """Makes the worker average the gradients, if not done yet. Returns whether shared memory has the average."""
        slots = [self._memory.slots[member] for member in self._members]
        average = (number, [slot.weight(number) for slot in slots])
        is_known = average == self._local and all(slot.has_known_norm(number) for slot in slots)
        if self._reduces and self._local is not None and self._local[0] == number:  # gradients are averaged only once
            return is_known if norm is None else average == self._local
        if is_known and norm is None:
            return True
        self._local = average
        return self._fetch_average(*average)

    def _is_average_ready(self, number: int, norm: int | None) -> bool | Waiting:
        answer = self._have_offered(number, norm)
        if answer is True and self._rank != self._lead and not self._is_announced(number, norm):
            return Waiting(self._lead, f"worker {self._lead} has not sent what its host brings to round {number}")
        return answer

    def _have_offered(self, number: int, norm: int | None) -> bool | Waiting:
        """Returns whether all workers' gradients can be averaged, or a ``Waiting`` object while that is unknown."""
        if self._is_announced(number, norm):
            return True
        if norm is not None:
            for member in self._members:
                if (
                    host_aggregation_rules.comes_to(number, member, self._memory.offered)
                    and self._memory.asked[member] < norm
                ):
                    raise not_asked(self._rank, member, number)
            return self._checked(self._are_together(number, norm))
        return self._are_together(number, norm)

    def _push_average(self, number: int, norm: int | None) -> None:
        memory, lead = self._memory, self._lead
        for member in self._members:
            memory.slots[member].write_lies_in(number, lead)
            # only an optimizer step updates the host's copy of the parameters; a gradient norm does not
            if norm is None:
                memory.brought[member] = host_aggregation_rules.arrived(
                    host_aggregation_rules.version(number, memory.loads[0])
                )
        words, least = self._column(number, norm)
        words[lead] = least

    def _is_announced(self, number: int, norm: int | None) -> bool:
        words, least = self._column(number, norm)
        return host_aggregation_rules.is_pushed(self._rank, number, words, self._memory.slots, least)

    def _are_together(self, number: int, norm: int | None) -> bool | Waiting:
        memory, run_state = self._memory, self._run_state
        answer = host_aggregation_rules.are_together(
            number, self._members, memory.offered, run_state.deaths, run_state, norm
        )
        if norm is None and answer is True:
            # An average has only one clipping factor, so all gradients must have been clipped by the same factor.
            return len({memory.slots[member].factor(number) for member in self._members}) == 1
        return answer


class ReceivedPush(MultiHostPusher):
    mask: bytes | None = None  # 1 for each parameter with a gradient; None: gradients are in ``Parameter.grad``
    scaled_by: float | None = None  # the factor by which the script has clipped the gradient after it was sent
    host: HostPush | None = None  # lets a host's workers send only their average; None: each sends its own

    def write_gradient(self, *, is_void: bool, is_local: bool) -> tuple[bool, float | None]:
        if self.mask is not None:
            self._replica.write_mask(self.mask)
            return True, self.scaled_by
        return (True, self.scaled_by) if is_void else super().write_gradient(is_void=False, is_local=is_local)

    def measure(self) -> bool:
        if self.mask is None:
            return super().measure()
        self._replica.write_mask(self.mask)
        return True

    def write_batch(self, batch: int) -> bool:
        is_finite = self.measure()
        self._memory.batch_slots[batch].is_zero.zero_()
        for part, received in zip(self._memory.batch_slots[batch].parts(), self._replica.slot.parts(), strict=True):
            part.copy_(received)
        return is_finite

    def factor(self) -> float | None:
        return self.scaled_by

    def push(self, number: int, weight: float) -> None:
        (super().push if self.host is None else self.host.push)(number, weight)

    def ask(self, number: int, weight: float, norm: int) -> None:
        (super().ask if self.host is None else self.host.push)(number, weight, norm)

    def fetch_values(self, *, parameters: bool, state: bool) -> None:
        memory, run_state, spec = self._memory, self._run_state, self._spec
        away = [server for server in range(spec.servers) if is_elsewhere(server, spec.hosts)]
        if not away:
            return
        memory.fetched[0] = number = fetch_word(memory.fetched[0], parameters=parameters, state=state)
        run_state.wake_all()  # wakes the servers, which sleep until a worker sends a gradient
        for server in away:
            while (seen := memory.fetched[1 + server]) < number:
                if run_state.abort:
                    raise Aborted(f"server {server} has not sent its part of the parameters")
                memory.await_word(memory.fetched, 1 + server, seen, _LOOK_S)
