"""Takes synchronous steps (*rounds*) in which an all-reduce averages the gradients on the workers' devices.

Counters in shared memory decide which workers take part in a step, as in ``step_synchronizer.py``. Each of these
workers updates its own copy of the parameters. A worker that lacks the newest parameters (it is new, or had no data
left) reads them from shared memory, where another worker stores them on demand.

The rules for a death in the middle of an all-reduce are in ``protocol/allreduce_commit.py``.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from paceline.core.exchange.process_group_interfaces import Device, Groups
from paceline.core.exchange.process_groups import PeerLeft
from paceline.core.exchange.shards import counting
from paceline.core.exchange.step_synchronizer import StepSynchronizer
from paceline.core.exchange.synchronizer import PushMetadata, StepResult
from paceline.errors import HostError, warning
from paceline.protocol.allreduce_commit import (
    DONE,
    FAILED,
    READY,
    Attempt,
    has_succeeded,
    may_form,
    newest_is_lost,
    number_of_push,
)
from paceline.protocol.overlap_rules import Expected, is_average, is_told, may_expect, word
from paceline.protocol.step_completion import Abandoned
from paceline.protocol.sync_steps import LEFT, NORMS, WaitDone, Waiting

_TRIES = 10  # the run ends if an all-reduce fails this many times in a row although no worker has died


class ProcessGroupSynchronizer(StepSynchronizer):
    """Runs one worker's side of an optimizer's synchronous steps, with an NCCL or gloo all-reduce."""

    _joins_others = False

    def use(self, device: Device, groups: Groups) -> None:
        """Sets the objects that average gradients. Call it once, before all other methods."""
        self._device, self._groups = device, groups
        # (step, ranks) for which the gradients were last averaged to compute their norm.
        self._averaged: tuple[int, tuple[int, ...]] | None = None
        self._failures = 0  # the run's count of failed all-reduces when this worker's process groups were created
        # For the all-reduce that backward has started or may start: its process group, and how much each worker's
        # gradient counts.
        self._expected: Expected | None = None
        # Prediction for the next step: (its process group and how much each worker's gradient counts, this worker's
        # fraction of the global batch).
        self._next: tuple[Expected, float] | None = None
        # Process group name -> {rank: how often that rank had died when the group was created}.
        self._processes: dict[str, dict[int, int]] = {}

    # --- one synchronous step ---

    def meet(self, push: PushMetadata) -> StepResult:
        memory, run_state, slot = self._memory, self._run_state, self._slot
        number = self.number + 1
        self._tell_early(number)
        slot.write_header(
            number, push.weight, push.loss, push.then, push.steps, push.place, run_state.server_group, push.factor
        )
        self._pushing.push(number, push.weight)
        pushed = time.monotonic()
        run_state.wait(lambda: self._close(number))
        closed = time.monotonic()
        contributors = self._average(number_of_push(number), number, lambda: self._close(number))
        for worker in contributors:
            memory.stepped[worker] = max(memory.stepped[worker], number)
        self._device.apply_average(number, contributors)
        self._averaged = None
        self._expect_next()
        self._has(number)
        self.serve()  # another worker may already wait for the new parameters
        return StepResult(number, contributors, closed - pushed)

    def _needs_average(self, number: int, contributors: tuple[int, ...]) -> bool:
        """True if step ``number`` needs an all-reduce of the gradients. All its workers get the same answer.

        No all-reduce is needed if all gradients are dropped, or if they were averaged for a norm and then clipped by
        the same factor on all workers. Even then the workers wait for each other. Otherwise the fastest could wake idle
        workers, and a slower worker might count those as part of this step and wait for them.
        """
        slots = [self._memory.slots[worker] for worker in contributors]
        if any(slot.has_edits(number) for slot in slots):
            return True
        if not any(slot.weight(number) >= 0 for slot in slots):
            return False
        are_measured = all(slot.has_known_norm(number) for slot in slots)
        return not (
            are_measured
            and self._averaged == (number, contributors)
            and len({slot.factor(number) for slot in slots}) == 1
        )

    def _average(self, number: int, round_: int, close: Callable[[], WaitDone | Waiting]) -> tuple[int, ...]:
        """Averages the gradients of the workers that the callback ``close`` returns, and returns their ranks.

        Retries without workers that die meanwhile. Raises HostError after repeated failures in which no worker dies.
        """
        memory, run_state, rank = self._memory, self._run_state, self._rank
        tries, deaths, reason = 0, sum(run_state.deaths), ""
        while True:
            failures = memory.versions[0]
            members = run_state.wait(close).contributors
            if memory.versions[0] != failures:
                continue  # an all-reduce has failed meanwhile, so the step's workers may have changed
            attempt = Attempt(number, failures, members)
            try:
                self._try(attempt, round_)
                is_done = True
            except RuntimeError as error:  # torch raises this if a peer has closed its connection
                is_done = False
                # An earlier error message from torch says more than PeerLeft does.
                if not (isinstance(error, PeerLeft) and reason):
                    reason = _short(error)
            memory.stages[rank] = attempt.word(DONE if is_done else FAILED)
            if not is_done:
                self._drop()  # closing the groups makes the other workers' all-reduce fail, too
            run_state.notify(rank)
            if run_state.wait(lambda tried=attempt: has_succeeded(tried, memory.stages, self._lost_in(round_))):  # type: ignore[misc]
                return members
            self._drop()
            self._note_failure(attempt, round_)
            tries, deaths = (tries + 1, deaths) if sum(run_state.deaths) == deaths else (0, sum(run_state.deaths))
            what = f"worker {rank} could not average gradients with workers {members}"
            # One failure is no reason to warn: a worker may have died without the launcher having noticed yet.
            if tries == 2:
                sys.stderr.write(f"paceline: {warning(f'{what}, and tries again', why=reason)}\n")
            if tries == _TRIES:
                raise HostError(
                    what,
                    why=f"torch's process group failed {_TRIES} times, and no worker has died: {reason}",
                    fix="set PACELINE_GROUPS=off to average the gradients in shared memory",
                )

    def _try(self, attempt: Attempt, round_: int) -> None:
        """Averages the gradients of the attempt's members. Raises RuntimeError if a collective fails."""
        memory, device, members = self._memory, self._device, attempt.members
        if self._failures != attempt.failures:  # an all-reduce has failed since the groups were created
            self._drop()
            self._failures = attempt.failures
        self.leave_dead()
        processes = {worker: memory.attached[worker] for worker in members}
        name = f"{attempt.failures}/{processes}"  # a failure or a replaced worker leads to a new group
        self._processes[name] = processes
        shares = counting([memory.slots[worker].weight(round_) for worker in members])
        came, words = Expected(name, tuple(shares)), [memory.early[worker] for worker in members]
        add_up = partial(self._sum, attempt, round_, name)
        share = (shares[members.index(self._rank)] or 0.0) / (sum(share or 0.0 for share in shares) or 1.0)

        device.read_masks(round_, members)
        expected, self._expected = self._expected, None
        is_averaged = expected is not None and is_average(expected, came, round_, words)
        # The all-reduces started during backward are of no use, but must finish. All members have started them.
        if expected is not None and not is_averaged:
            begun = expected.group
            group = self._groups.get((), begun, lambda: False)
            self._groups.sum(group, [], lambda: self._has_lost(begun) or self._has_failed(attempt, round_))
        is_step = attempt.number == number_of_push(round_)
        if not is_step or self._needs_average(round_, members):
            device.average(round_, members, None if is_averaged else share, add_up)
        # Decide now whether the next backward may start all-reduces: once this worker reports success, the other
        # workers may begin the next step and change the shared state.
        may_begin = is_step and None not in shares and self._groups.has(name) and may_expect(round_, words)
        self._next = (came, share) if may_begin else None

    def _sum(self, attempt: Attempt, round_: int, name: str, values: Any) -> Any:
        """All-reduces (sums) ``values`` over the attempt's workers. Raises RuntimeError if that fails."""
        group = self._groups.get(attempt.members, name, lambda: self._come_together(attempt, round_))
        return self._groups.sum(group, values, lambda: self._has_failed(attempt, round_))

    def _has_failed(self, attempt: Attempt, round_: int) -> bool:
        return has_succeeded(attempt, self._memory.stages, self._lost_in(round_)) is False

    def leave_groups(self) -> None:
        """Closes all process groups. Called when the optimizer is wrapped anew because it has more parameters."""
        self._device.early.start_rest()
        self._groups.drop()

    def leave_dead(self) -> None:
        """Closes the process groups that include a worker that has died or left the run.

        Call it before each all-reduce, and while waiting between two steps: when NCCL closes a group on one worker, it
        may block until the other members close it, too.
        """
        for name in [name for name in self._processes if self._has_lost(name)]:
            del self._processes[name]
            self._groups.drop(name)
            if self._expected is not None and self._expected.group == name:
                self._device.drop()
                self._expected = None

    def _has_lost(self, name: str) -> bool:
        """True if a worker of this process group has died or left the run."""
        run_state, processes = self._run_state, self._processes[name]
        return any(
            run_state.deaths[worker] > deaths or run_state.gone[worker] == LEFT for worker, deaths in processes.items()
        )

    def _drop(self) -> None:
        self._groups.drop()
        self._processes.clear()
        self._device.drop()
        self._averaged = self._expected = None

    def _tell_early(self, round_: int) -> None:
        """Tells the other workers whether backward has started all all-reduces here, with the final gradients.

        Call it before this worker announces its gradient for a norm or a step.
        """
        early, words = self._device.early, self._memory.early
        if not is_told(words[self._rank], round_):
            words[self._rank] = word(round_, is_final=early.is_final(), has_started=early.has_started())
            # Start the remaining all-reduces now. Otherwise another worker's GPU may block on them while this worker
            # waits for that worker.
            early.start_rest()

    def _expect_next(self) -> None:
        """Lets the next backward pass start all-reduces, if the next step is expected to have the same workers."""
        if self._next is not None:
            self._expected, share = self._next
            self._device.expect(share, partial(self._groups.start, self._expected.group))

    def _lost_in(self, round_: int) -> Callable[[int], bool]:
        """Returns a function that tells whether the process that a rank had in step ``round_`` has died.

        The answer stays True after a new process has taken over the rank.
        """
        run_state, memory = self._run_state, self._memory
        return lambda worker: run_state.deaths[worker] > memory.attached[worker] or memory.since[worker] > round_

    def _come_together(self, attempt: Attempt, round_: int) -> bool:
        """Blocks until all members are ready to form their process group. Returns False if one has died or failed."""
        self._memory.stages[self._rank] = attempt.word(READY)
        self._run_state.notify(self._rank)
        return self._run_state.wait(lambda: may_form(attempt, self._memory.stages, self._lost_in(round_)))

    def _note_failure(self, attempt: Attempt, round_: int) -> None:
        """Counts a failed all-reduce and withdraws dead workers' gradients, unless another worker has done so."""
        is_lost = self._lost_in(round_)
        with self._lock:
            if self._memory.versions[0] == attempt.failures:
                for worker in attempt.members:
                    if is_lost(worker):
                        self._withdraw(worker, round_)
                self._memory.versions[0] = attempt.failures + 1
                self._run_state.notify_all()  # wakes the workers, which may now clean up after the dead ones

    def _withdraw(self, worker: int, number: int) -> None:
        """Withdraws a dead worker's gradient and norm request from step ``number``: the gradient died with it."""
        memory = self._memory
        if memory.pushed[worker] >= number:
            memory.pushed[worker] = memory.slots[worker].withdraw(number)
        memory.asked[worker] = min(memory.asked[worker], number * NORMS - 1)

    def _is_over(self, number: int) -> bool | Abandoned | Waiting:
        """Returns True as soon as any worker has recorded that the gradients of step ``number`` are averaged."""
        return True if self.number >= number else super()._is_over(number)

    def _complete(self, number: int, contributors: tuple[int, ...]) -> None:
        """Cancels a step whose workers have all died, since their gradients are lost. Call it under the run's lock."""
        is_lost = self._lost_in(number)
        for worker in range(self._run_state.width):
            if is_lost(worker):
                self._withdraw(worker, number)
        self._memory.versions[0] += 1  # count a failure, so that the retry of this step differs from this attempt

    # --- clipping ---

    def reduce_norm(self, chosen: bytes, order: float, weight: float) -> float:
        """Returns the norm of the averaged gradient. The next step reuses that average, unless a worker dies."""
        memory, rank = self._memory, self._rank
        round_ = self.number + 1
        number = max(memory.asked[rank], round_ * NORMS) + 1
        self._tell_early(round_)
        self._slot.chosen[:] = chosen
        self._slot.write_weight(round_, weight)
        self._pushing.ask(round_, weight, number)
        members = self._average(number, round_, lambda: self._all_ask(number, round_))
        for worker in members:
            memory.answered[worker] = max(memory.answered[worker], number)
        self._averaged = round_, members
        self.measured = self.weights(round_, members)
        return self._device.norm_of_average(order)

    # --- versions of the parameters ---

    @property
    def version(self) -> int:
        return self._memory.held[self._rank] - 1

    def _has(self, version: int) -> None:
        """Tells the other workers which version of the parameters this process holds."""
        self._memory.held[self._rank] = version + 1
        self._run_state.notify(self._rank)

    def serve(self) -> None:
        """Copies this worker's parameters to shared memory if another worker waits for them.

        Call it between two steps, or while this worker waits.
        """
        if self._memory.versions[2] > self._memory.versions[1] and self.version + 1 >= self._memory.versions[2]:
            self.store()

    def store(self) -> None:
        """Copies this worker's parameters to shared memory, unless they or newer ones are there already."""
        with self._lock:
            if self._memory.versions[1] <= self.version:
                self._memory.versions[1] = 0  # marks the copy as incomplete, in case this process is killed
                self._device.store()
                self._memory.versions[1] = self.version + 1
                self._run_state.notify(self._run_state.common)

    def prepare_to_leave(self) -> None:
        """Copies the parameters to shared memory if a worker lacks them. Call it before this worker leaves the run."""
        memory, version = self._memory, self.version
        self._device.early.start_rest()  # other workers may have started these all-reduces and would hang
        if any(memory.held[worker] <= version > memory.pushed[worker] for worker in self._staying()):
            self.store()

    def _staying(self) -> list[int]:
        run_state = self._run_state
        return [worker for worker in range(run_state.width) if worker != self._rank and run_state.gone[worker] != LEFT]

    def refresh(self) -> None:
        """Copies the newest parameters, if this worker does not have them."""
        if self.version < self.number:
            self._fetch()

    def reload(self) -> None:
        """Copies this worker's version of the parameters and the optimizer state again, if shared memory has it."""
        with self._lock:
            if self._memory.versions[1] == self.version + 1:
                self._device.load_stored()

    def _fetch(self) -> None:
        """Copies the newest parameters from another worker. Raises HostError if no process has them any more."""
        run_state, memory = self._run_state, self._memory
        while True:
            with self._lock:
                wanted = self.number + 1
                if memory.versions[1] >= wanted:
                    self._device.load_stored()
                    self._has(memory.versions[1] - 1)
                    return
                memory.versions[2] = max(memory.versions[2], wanted)
                run_state.notify_all()
            run_state.notify(self._rank)  # also wakes a worker that was just going to sleep and missed ``alarm()``
            if not run_state.wait(lambda: self._is_stored(self.number + 1)):
                raise HostError(
                    "the newest parameters are lost",
                    why="all processes that had the newest parameters have died at the same time",
                )

    def _is_stored(self, wanted: int) -> bool | Waiting:
        run_state, memory = self._run_state, self._memory
        if memory.versions[1] >= wanted:
            return True
        is_lost = self._lost_in(wanted - 1)
        alive = [worker for worker in range(run_state.width) if not (run_state.gone[worker] or is_lost(worker))]
        if newest_is_lost(wanted - 1, [held - 1 for held in memory.held], memory.pushed, alive):
            return memory.versions[1] >= wanted  # the parameters may have been stored since the first check
        return Waiting(run_state.common, "no worker has stored the newest parameters yet")

    def join(self) -> None:
        self._slot.forget_after(self._memory.pushed[self._rank])
        super().join()
        self._fetch()

    def share_checkpoint(self, loads: int, write: Callable[[], None]) -> None:
        """Shares a checkpoint that the script has loaded: calls ``write`` if no other worker has shared it.

        First waits until all workers have finished the last step: they may still have to read an earlier checkpoint
        from shared memory.
        """
        self._run_state.wait(lambda: self._all_have(self.number))

        def replace() -> None:
            # Marks the shared copy as incomplete: ``write`` replaces only the parameters or only the optimizer state.
            self._memory.versions[1] = 0
            write()

        super().share_checkpoint(loads, replace)

    def _all_have(self, version: int) -> bool | Waiting:
        memory, is_lost = self._memory, self._lost_in(version)
        for worker in self._staying():
            if memory.pushed[worker] == version and memory.held[worker] <= version and not is_lost(worker):
                return Waiting(worker, f"worker {worker} has not finished step {version}")
        return True

    def go_on_from(self, number: int) -> None:
        super().go_on_from(number)
        self._memory.versions[1] = number + 1

    def published(self) -> None:
        """Records that shared memory now has the initial parameters."""
        self._memory.versions[1] = 1

    def adopted(self) -> None:
        """Records that this process has copied the parameters from shared memory."""
        self._has(self._memory.versions[1] - 1)


def _short(error: RuntimeError) -> str:
    """Returns the first and the last line of torch's message. The last one has NCCL's own reason."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return " ... ".join(dict.fromkeys([*lines[:1], *lines[-1:]]))
