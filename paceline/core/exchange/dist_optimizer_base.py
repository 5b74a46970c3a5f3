"""The part of a wrapped optimizer that is the same for workers on the coordinator's machine and on others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn, optim
from torch.utils.hooks import RemovableHandle

from paceline.config import Job
from paceline.core.exchange.local_sgd import InnerOptimizer
from paceline.core.exchange.replica import Replica
from paceline.core.exchange.spec import describe
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import is_window, trained_by
from paceline.paces import Pace


class DistOptimizerBase:
    """Base class of a wrapped optimizer, with its parameters, hyper-parameters and local steps.

    Subclasses send gradients and receive parameters: ``DistOptimizer`` through shared memory, ``RemoteOptimizer`` over
    the network, for a worker on another machine.
    """

    replica: Replica

    def __init__(
        self,
        optimizer: optim.Optimizer,
        names: dict[int, str],
        with_rows: set[int],
        job: Job,
        pace: Pace,
        *,
        backend: str = "",
    ) -> None:
        """Describes the optimizer for the other workers. Raises ConfigError if it is not supported.

        ``names`` maps ``id(parameter)`` to its name. ``with_rows`` has the ids of parameters with sparse gradients.
        ``backend`` is "nccl" or "gloo" if a process group averages the gradients.
        """
        self.optimizer = optimizer
        self.parameters: list[nn.Parameter] = [parameter for _, parameter in trained_by(optimizer)]
        windows = [p for group in optimizer.param_groups for p in group["params"] if is_window(p)]
        # The parameters, plus the local stand-ins for embedding tables that are kept on servers.
        self.with_windows = self.parameters + windows
        self.spec, self.stepped_by = describe(optimizer, names, with_rows, job, pace, backend=backend)
        self.inner: InnerOptimizer | None = None  # takes local optimizer steps; None if every gradient is sent at once
        self._shows_state: RemovableHandle | None = None

    @property
    def steps_by(self) -> Any:
        """The object that calls the original ``optimizer.step`` on this worker's own parameters. None if the optimizer
        updates only the parameters in shared memory."""
        return self.inner

    @property
    def shares_state(self) -> bool:
        """False at ``--pace local``, where each worker's optimizer has a state of its own."""
        return self.stepped_by is self.optimizer

    def retire(self) -> None:
        """Removes the ``state_dict`` hook. Called when the optimizer is wrapped anew because it has more parameters."""
        if self._shows_state is not None:
            self._shows_state.remove()

    def _share_state(self, show: Callable[[], None]) -> None:
        """From now on, all workers share the optimizer's state. ``show`` copies it to ``optimizer.state`` before the
        script reads ``optimizer.state_dict()``. Does nothing if the worker takes local steps."""
        if self.shares_state and self.inner is None:
            self.optimizer.state.clear()
            self._shows_state = self.optimizer.register_state_dict_pre_hook(lambda _: show())

    def forget_gradients(self) -> None:
        for parameter in self.with_windows:
            parameter.grad = None

    # --- for checkpoints ---

    @property
    def settings(self) -> list[optimizers.Group]:
        return optimizers.settings(self.optimizer)

    def load_settings(self, groups: Sequence[optimizers.Group]) -> None:
        optimizers.load_settings(self.optimizer, groups)

    def own_state(self) -> dict[int, dict[str, Any]]:
        """Returns the state of this worker's own optimizer, by parameter index. Empty without local steps."""
        if self.inner is None:
            return {}
        state = self.optimizer.state
        return {index: dict(state[p]) for index, p in enumerate(self.parameters) if p in state}

    def load_own_state(self, state: dict[int, dict[str, Any]]) -> None:
        if self.inner is not None:
            optimizers.load_state(self.optimizer, ((self.parameters[index], own) for index, own in state.items()))
