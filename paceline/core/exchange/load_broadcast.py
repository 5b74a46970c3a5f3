"""Sends parameters and optimizer state to all workers when scripts load them during training.

All scripts load the same checkpoint, each at its own time; the first worker's values are used. Loaded parameters are
shared just before the worker's next step: a script may load averaged weights for an evaluation, then restore its own.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Protocol

from torch import optim

from paceline.core.exchange.async_synchronizer import AsyncSynchronizer
from paceline.core.exchange.gradient_push import GradientPusher
from paceline.core.exchange.replica import Replica
from paceline.core.exchange.step_synchronizer import StepSynchronizer
from paceline.core.memory.lock import Lock
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory


class LoadTarget(Protocol):
    """The part of ``DistOptimizer`` that ``LoadBroadcaster`` uses."""

    optimizer: optim.Optimizer
    spec: OptimizerSpec
    memory: OptimizerMemory
    lock: Lock
    replica: Replica
    pushing: GradientPusher
    synchronizer: StepSynchronizer | AsyncSynchronizer

    @property
    def shares_state(self) -> bool: ...

    def pull_again(self) -> None: ...

    def show_shared_state(self) -> None: ...


class LoadBroadcaster:
    """Sends to all workers the parameters and optimizer state that this worker's script loads from a checkpoint.

    If ``with_step`` is True, loaded parameters are sent with the next gradient. They are not written to shared memory
    earlier, since slower workers may still be copying the last step's parameters from there.
    """

    def __init__(self, dist_optimizer: LoadTarget, *, with_step: bool) -> None:
        self._dist_optimizer, self.with_step = dist_optimizer, with_step
        self.count = 0  # how often the script has loaded parameters or optimizer state
        self._waiting = 0  # value of ``count`` at the load whose parameters are not shared yet; 0 if there is none

    def _is_shared(self, *, state: bool) -> bool:
        """Returns False for optimizer state at ``--pace local``, where each worker has its own optimizer."""
        return not state or self._dist_optimizer.shares_state

    def may_be_first(self, *, state: bool) -> bool:
        """True if no other worker has shared the checkpoint that this worker's script is loading."""
        return self._is_shared(state=state) and self.count >= self._dist_optimizer.memory.loads[0]

    def share_loaded(self, *, state: bool) -> None:
        """Shares loaded values with all workers: optimizer state (``state``) now, parameters before the next step."""
        if not self._is_shared(state=state) or (self.with_step and not state):
            return
        self.share_parameters()
        self.count += 1
        if state:
            self._share(self.count, state=True)
        else:
            self._waiting = self.count

    def share_parameters(self) -> None:
        """Shares loaded parameters with all workers. Does nothing if the script has restored the old values since."""
        number, self._waiting = self._waiting, 0
        replica = self._dist_optimizer.replica
        if number and (replica.has_aliases or replica.find_edits()):
            self._share(number, state=False)

    def _share(self, number: int, *, state: bool) -> None:
        """Copies loaded values to shared memory, unless another worker has already shared the same checkpoint."""
        dist_optimizer = self._dist_optimizer

        def write() -> None:
            with dist_optimizer.lock if dist_optimizer.spec.parts else nullcontext():
                dist_optimizer.pushing.fetch_values(parameters=state, state=not state)  # servers may have newer values
            if state:
                dist_optimizer.replica.publish_state(dist_optimizer.optimizer)
            else:
                dist_optimizer.replica.publish_parameters()

        dist_optimizer.synchronizer.share_checkpoint(number, write)
        if not self.with_step:
            dist_optimizer.pull_again()
        if state:
            dist_optimizer.show_shared_state()

    def keep_newest(self, *, state: bool) -> None:
        """Overwrites what the script has loaded with the run's current values, in a worker that joined mid-run."""
        if not self._is_shared(state=state):
            return
        if state or not self.with_step:
            self.count = min(self.count + 1, self._dist_optimizer.memory.loads[0])
        self._dist_optimizer.pull_again()
        if state:
            self._dist_optimizer.show_shared_state()

    def repeat(self, *, state: bool) -> None:
        """Counts a load that a restarted script only repeats, and shares nothing: the run's values are newer."""
        if self._is_shared(state=state) and (state or not self.with_step):
            self.count += 1
        if state and self._is_shared(state=state):
            self._dist_optimizer.show_shared_state()

    def catch_up(self) -> None:
        """Counts the loads that the run has shared, but a restarted script has left out."""
        self.count = max(self.count, self._dist_optimizer.memory.loads[0])

    def forget(self) -> None:
        """Discards loaded parameters that are not shared yet: this worker now copies the run's parameters."""
        self._waiting = 0
