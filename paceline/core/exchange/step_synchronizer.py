"""Takes synchronous steps, for ``--pace sync`` and ``local``. In the code, a *round* is one synchronous step.

When all gradients are there, each worker or parameter server updates a share of the parameters
(protocol/sync_steps.py).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar, cast

from paceline.core.exchange.gradient_push import GradientPusher
from paceline.core.exchange.shard_updater import ShardUpdater
from paceline.core.exchange.synchronizer import PushMetadata, StepResult, Synchronizer
from paceline.core.memory.lock import Lock
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.run_state import RunState
from paceline.errors import ConfigError
from paceline.protocol.step_completion import Abandoned, Rescue, all_stepped, at_work, is_over, reached, steppers
from paceline.protocol.sync_steps import NEVER, NORMS, WaitDone, Waiting, close_round

T = TypeVar("T")


class MirrorFeed(Protocol):
    """Repeats synchronous steps on another host's copy of the parameters (``hosts/allreduce/mirror_proxy.py``)."""

    def forward_round(self, number: int, contributors: tuple[int, ...]) -> None:
        """Called when all gradients of a step are in shared memory. They stay unchanged during the call."""


class SynchronizedOptimizer(Protocol):
    """The part of ``DistOptimizer`` that the search for deadlocks between optimizers reads."""

    @property
    def step_synchronizer(self) -> StepSynchronizer | None: ...


class StepSynchronizer(Synchronizer):
    """Runs one worker's side of an optimizer's synchronous steps. ``stepper`` updates this worker's shard."""

    # True if a newly joined worker may skip another optimizer's step to avoid a deadlock (see ``_wait``).
    _joins_others = True

    def __init__(
        self,
        spec: OptimizerSpec,
        memory: OptimizerMemory,
        stepper: ShardUpdater,
        pushing: GradientPusher,
        run_state: RunState,
        lock: Lock,
        rank: int,
    ) -> None:
        super().__init__(memory, run_state, lock, rank)
        self._pushing, self._stepper = pushing, stepper
        # Forwards each step to a remote worker's host that keeps its own copy of the parameters; else None.
        self.mirror: MirrorFeed | None = None
        self._servers = tuple(range(spec.workers, spec.workers + spec.servers))
        self.measured: dict[int, float] = {}  # rank -> weight of the worker's gradient when the last norm was computed
        # All optimizers of this worker, to find deadlocks between their steps.
        self.dist_optimizers: Sequence[SynchronizedOptimizer] = ()

    @property
    def _others(self) -> list[StepSynchronizer]:
        """The objects that take the synchronous steps of this worker's other optimizers."""
        return [
            rounds
            for one in self.dist_optimizers
            if (rounds := one.step_synchronizer) is not None and rounds is not self
        ]

    @property
    def number(self) -> int:
        """The number of the last synchronous step that this worker knows to be complete."""
        return max(self._memory.stepped)

    version = number  # the shared parameters' version is the number of steps

    @property
    def next_push(self) -> int:
        return self.number + 1

    def meet(self, push: PushMetadata) -> StepResult:
        """Sends the gradient that this worker has written to shared memory, and waits for the parameter update.

        Every worker that has data must call it. Raises Aborted if the run is stopped.
        """
        run_state, memory = self._run_state, self._memory
        number = self.number + 1
        self._slot.write_header(
            number,
            push.weight,
            push.loss,
            push.then,
            push.steps,
            push.place,
            run_state.server_group,
            push.factor,
            doublings=run_state.doublings,
            mirrored=self._pushing.is_mirrored,
            loads=memory.loads[0],
        )
        self._pushing.push(number, push.weight)
        pushed = time.monotonic()
        if self._servers:
            self._wait(lambda: self._is_stepped(number))
            contributors = tuple(w for w in range(run_state.width) if memory.slots[w].pushed_in(number))
            closed = stepped = pushed  # the whole time until the servers are done counts as waiting
        else:
            contributors = self._wait(lambda: self._close(number)).contributors
            closed = time.monotonic()
            if self.mirror is not None:
                self.mirror.forward_round(number, contributors)
            self._step_for(self._rank, number, contributors)
            stepped = time.monotonic()
            self._await_steps(number, contributors)
        return StepResult(number, contributors, (closed - pushed) + (time.monotonic() - stepped))

    def _wait(self, ask: Callable[[], T | Waiting]) -> T:
        """Blocks until ``ask`` returns something other than ``Waiting``; avoids a deadlock between two optimizers.

        A new worker may join while the others are between the steps of optimizers A and B on one batch. They would wait
        for it in B's step, while it waits for them in A's next step. So the new worker skips that step of B.
        """
        while True:
            answer = cast("T | StepSynchronizer", self._run_state.wait(lambda: self._missed(ask())))
            if not isinstance(answer, StepSynchronizer):
                return answer
            answer.join()

    def _missed(self, answer: T | Waiting) -> T | Waiting | StepSynchronizer:
        """Returns another optimizer if this newly joined worker must skip its current step; otherwise ``answer``.

        The step must be skipped if this worker is waiting here while an older worker waits for it in that step.
        """
        if isinstance(answer, Waiting) and self._memory.since[self._rank] and self._joins_others:
            for other in self._others:
                if any(other.awaits(worker) and other.joined_after(worker) for worker in range(self._run_state.width)):
                    return other
        return answer

    def joined_after(self, worker: int) -> bool:
        """True if this worker has joined the run after ``worker``."""
        return self._memory.since[self._rank] > self._memory.since[worker]

    def _close(self, number: int) -> WaitDone | Waiting:
        memory = self._memory
        return close_round(number, memory.pushed, self._run_state, memory.since, memory.asked)

    def _await_steps(self, number: int, contributors: tuple[int, ...]) -> None:
        """Waits until all parameter shards are updated. Finishes the shard of a worker that dies meanwhile."""
        memory, rank = self._memory, self._rank
        while isinstance(
            answer := self._run_state.wait(
                lambda: all_stepped(number, memory.stepped, contributors, memory.since, rank)
            ),
            Rescue,
        ):
            self._step_for(answer.worker, number, contributors)

    def _step_for(self, worker: int, number: int, contributors: tuple[int, ...]) -> None:
        """Updates the parameter shard that belongs to ``worker``, and tells the other workers."""
        self._step_share(worker, number, contributors)
        self._memory.stepped[worker] = number
        self._run_state.notify(self._rank)

    def _step_share(self, worker: int, number: int, contributors: tuple[int, ...]) -> None:
        slots = self._memory.slots
        agents = steppers(contributors, [slots[one].is_mirrored(number) for one in contributors])
        if worker in agents:
            self._stepper.update_share(number, contributors, agents.index(worker), len(agents))

    def bury(self, worker: int, deaths: int) -> None:
        """Called under the run's lock when a worker has died for the ``deaths``-th time. Synchronous steps leave the
        worker out until its replacement joins."""
        memory = self._memory
        if memory.attached[worker] < deaths:
            for column, last in ((memory.asked, self._pushing.asked_by), (memory.pushed, self._pushing.pushed_by)):
                number = last(worker)
                if number > column[worker]:
                    column[worker] = number
            memory.since[worker] = NEVER

    def finish_abandoned(self) -> None:
        answer = self._is_over(self._begun())
        if isinstance(answer, Abandoned):
            self._complete(self._begun(), answer.contributors)

    def is_in_round(self, worker: int) -> bool:
        number = self._come_to(worker)
        return number > 0 and self._is_over(number) is not True

    def _come_to(self, worker: int) -> int:
        """Returns the last synchronous step that ``worker`` has begun."""
        return max(self._memory.pushed[worker], self._memory.asked[worker] // NORMS)

    def is_between_rounds(self) -> bool | Waiting:
        answer = self._is_over(self._begun())
        return False if isinstance(answer, Abandoned) else answer

    def no_dead_in_round(self) -> bool | Waiting:
        for worker, since in enumerate(self._memory.since):
            number = self._come_to(worker) if since == NEVER else 0
            if number:
                answer = self._is_over(number)
                if isinstance(answer, Waiting):
                    return answer
        return True

    def _complete(self, number: int, contributors: tuple[int, ...]) -> None:
        """Completes synchronous step ``number``, whose workers have all died. Call it under the run's lock."""
        memory = self._memory
        for worker in contributors:
            if memory.stepped[worker] < number:
                self._step_share(worker, number, contributors)
                memory.stepped[worker] = number
        # Mark the step as complete for the servers first: marking it for the workers lets the next step begin.
        for member in () if contributors else reversed(range(len(memory.stepped))):
            memory.stepped[member] = number

    def attach_again(self, deaths: int) -> None:
        """Registers this process as the worker's replacement after ``deaths`` deaths. Call it under the run's lock."""
        self.bury(self._rank, deaths)
        self._memory.attached[self._rank] = deaths

    def join(self) -> None:
        """Joins at the next synchronous step that no worker has begun. Blocks until the step before is complete."""
        run_state, memory, rank = self._run_state, self._memory, self._rank
        while True:
            first = self._begun() + 1
            memory.since[rank] = first
            run_state.notify(rank)
            if self._begun() >= first:
                continue
            answer = run_state.wait(lambda first=first: self._begun() < first - 1 or self._is_over(first - 1))  # type: ignore[misc]
            if isinstance(answer, Abandoned):
                with self._lock:
                    self.finish_abandoned()
                run_state.notify(rank)
            elif self._begun() >= first - 1:
                return  # otherwise step ``first - 1`` was undone, since all its workers died: join again

    def _is_stepped(self, number: int) -> WaitDone | Waiting:
        """Returns ``Waiting`` until the parameter servers have completed synchronous step ``number``.

        Call it only after sending a gradient for this step: the next step may have another number of servers.
        """
        answer = reached(number, self._memory.stepped, self._servers[:1])
        return answer if isinstance(answer, Waiting) else reached(number, self._memory.stepped, self._at_work(number))

    def _at_work(self, number: int) -> Sequence[int]:
        return at_work(number, self._memory.stepped, self._servers, self._memory.server_group)

    def _is_over(self, number: int) -> bool | Abandoned | Waiting:
        memory, servers = self._memory, self._at_work(number)
        while True:
            answer = is_over(
                number, memory.pushed, memory.stepped, servers, memory.since, memory.asked, self._run_state
            )
            before, servers = servers, self._at_work(number)
            if servers == before:
                return answer

    def _begun(self) -> int:
        """Returns the last synchronous step that any worker has begun."""
        return max(*self._memory.pushed, *(asked // NORMS for asked in self._memory.asked))

    def go_on_from(self, number: int) -> None:
        """Resumes the step count at ``number``. Call it under the run's lock, before any gradient is sent."""
        memory = self._memory
        for worker in range(len(memory.pushed)):
            memory.pushed[worker] = number
        for member in range(len(memory.stepped)):
            memory.stepped[member] = number

    @property
    def is_whole(self) -> bool:
        """True if all workers sent a gradient for the last step."""
        slots = self._memory.slots
        return all(slots[worker].pushed_in(self.number) for worker in range(self._run_state.width))

    def were_whole(self) -> None:
        """Records that all workers took part in the last step before a resume. Call it after ``go_on_from``."""
        for worker in range(self._run_state.width):
            self._memory.slots[worker].write_pushed_in(self.number)

    def share_checkpoint(self, loads: int, write: Callable[[], None]) -> None:
        """Shares a checkpoint that the script has loaded: calls ``write`` if no other worker has shared it. ``loads``:
        the number of loads so far, with this one."""
        with self._lock:
            if loads > self._memory.loads[0]:
                write()
                self._memory.loads[0] = loads

    def reduce_norm(self, chosen: bytes, order: float, weight: float) -> float:
        """Returns the norm of the averaged gradient, over the parameters that any worker has ``chosen``.

        Every worker must call it equally often before it sends its gradient. Raises ConfigError if one has not.
        """
        run_state, memory = self._run_state, self._memory
        round_ = self.number + 1
        number = max(memory.asked[self._rank], round_ * NORMS) + 1
        self._slot.chosen[:] = chosen
        self._slot.write_weight(round_, weight)
        self._slot.write_lies_in(round_, None)
        self._pushing.ask(round_, weight, number)
        contributors = self._wait(lambda: self._all_ask(number, round_)).contributors
        self._answer(number, round_, contributors, self._rank, order)
        while isinstance(
            answer := run_state.wait(
                lambda: all_stepped(number, memory.answered, contributors, memory.since, self._rank, round_)
            ),
            Rescue,
        ):
            self._answer(number, round_, contributors, answer.worker, order)
        self.measured = self.weights(round_, contributors)
        parts = [memory.slots[worker].norm_term for worker in contributors]
        return max(parts) if order == math.inf else sum(parts) ** (1.0 / order)

    def weights(self, number: int, contributors: tuple[int, ...]) -> dict[int, float]:
        """Returns the weight of each worker's gradient in the average of step ``number``, by rank. The step must be the
        last or the next one."""
        weights = {worker: self._memory.slots[worker].weight(number) for worker in contributors}
        return {worker: weight for worker, weight in weights.items() if weight > 0}

    def last_weights(self) -> dict[int, float]:
        """Returns the weight of each worker's gradient in the average of the last synchronous step, by rank."""
        number, slots = self.number, self._memory.slots
        contributors = tuple(w for w in range(self._run_state.width) if slots[w].pushed_in(number))
        return self.weights(number, contributors) if number else {}

    def _answer(self, number: int, round_: int, contributors: tuple[int, ...], worker: int, order: float) -> None:
        """Stores ``worker``'s term of the gradient norm in shared memory. ``worker`` may be a dead worker."""
        memory = self._memory
        memory.slots[worker].write_norm(self._stepper.norm_term(round_, contributors, worker, order))
        memory.answered[worker] = number
        self._run_state.notify(self._rank)

    def _all_ask(self, number: int, round_: int) -> WaitDone | Waiting:
        memory = self._memory
        for worker, pushed in enumerate(memory.pushed):
            if pushed >= round_ and memory.asked[worker] < number:
                raise not_asked(self._rank, worker, round_)
        return self.checked(close_round(number, memory.asked, self._run_state, memory.since, memory.asked, round_))

    def checked(self, answer: T) -> T:
        """Returns ``answer``, or raises ConfigError if it means a deadlock: this worker waits for a second worker,
        which waits for the first in ``step()`` or ``clip_grad_norm_`` of a different optimizer."""
        if isinstance(answer, Waiting) and answer.on < len(self._memory.pushed):
            # Workers that joined at different steps are not deadlocked: the newer one skips a step (``_missed``).
            since = self._memory.since
            for other in self._others if not self._joins_others or since[self._rank] == since[answer.on] else ():
                if other.awaits(answer.on):
                    raise _chosen_otherwise(self._rank, answer.on)
        return answer

    def awaits(self, worker: int) -> bool:
        """True if rank ``worker`` waits for this process to send its next gradient, or to request a gradient norm."""
        return self._pushing.is_awaited_by(worker, self.number + 1)

    def losses(self, number: int, contributors: tuple[int, ...]) -> tuple[float, float]:
        """Returns (sum of loss x samples, samples) over all workers in the last synchronous step."""
        pairs = [self._memory.slots[worker].loss(number) for worker in contributors]
        return sum(pair[0] for pair in pairs), sum(pair[1] for pair in pairs)

    def count_steps(self, number: int, contributors: tuple[int, ...], before: int) -> int:
        """Returns ``before`` plus the largest number of local steps that a worker took for averaging ``number``."""
        steps = before + max(self._memory.slots[worker].steps(number) for worker in contributors)
        self._memory.clocks[self._rank] = steps
        return steps

    def doublings(self, round_: StepResult) -> int:
        """Returns how often H of ``local:H`` has been doubled (``--adapt pace``). All workers get the same answer."""
        return self._memory.slots[round_.contributors[0]].doublings(round_.number)

    def counts(self, worker: int, number: int) -> bool:
        """True if the worker's current process may take part in synchronous step ``number``."""
        return self._memory.since[worker] <= number

    def then(self, number: int, contributors: tuple[int, ...]) -> int:
        """Returns what to do after step ``number``: GO_ON, SAVE or STOP. The strongest request of any worker wins."""
        return max(self._memory.slots[worker].then(number) for worker in contributors)


def not_asked(rank: int, other: int, number: int) -> ConfigError:
    """Returns the error for a gradient norm that worker ``rank`` has requested, and worker ``other`` has not."""
    return ConfigError(
        f"worker {rank} called clip_grad_norm_ before optimizer step {number}, worker {other} did not",
        why="the norm is computed from the gradients of all workers, so every worker must call clip_grad_norm_",
        fix="call clip_grad_norm_(model.parameters(), ...) on every worker and in every step, without a condition",
    )


def _chosen_otherwise(rank: int, other: int) -> ConfigError:
    return ConfigError(
        f"worker {rank} called clip_grad_norm_ with parameters that worker {other} left out of its call",
        why="the norm needs the gradients of all workers, so the two workers would wait for each other forever",
        fix="call clip_grad_norm_(model.parameters(), ...) with the same parameters on every worker",
    )
