"""Makes ``optimizer.step()`` exchange gradients or parameters with the other workers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

import torch
from torch import nn, optim

from paceline.core.advice.gradient_norms import GradientNorms
from paceline.core.advice.lr_range_test import RisingRate
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.params import unsharded_step
from paceline.core.params.flat_layout import is_frozen, names_of
from paceline.core.params.optimizers import stepping
from paceline.core.params.sparse_gradients import parameters_with_rows
from paceline.core.steps import grad_scaler
from paceline.core.worker.worker import Worker
from paceline.run import scheduler_patch
from paceline.run.pickling import pickle_with_state, pickle_without_patches


class _State(defaultdict[Any, Any]):
    """A placeholder for ``optimizer.state``, used while the workers share one optimizer state. Records whether the
    script has called ``clear()``."""

    is_cleared = False

    def clear(self) -> None:
        super().clear()
        self.is_cleared = True

    def __reduce__(self) -> tuple[Any, ...]:
        return defaultdict(dict, self).__reduce__()  # type: ignore[return-value]  # an outer optimizer may refer to it


class WrappedOptimizer:
    """Makes ``step()`` of one of the script's optimizers exchange gradients or parameters with the other workers.

    If the optimizer contains another one, as SAM, Lookahead and accelerate's do, only the inner ``step()`` is replaced.
    When the script unfreezes parameters, or adds, removes or replaces some, the next step first shares the new set of
    parameters with the other workers.
    """

    def __init__(
        self,
        optimizer: optim.Optimizer,
        worker: Worker,
        models: Sequence[nn.Module],
        stepped: Callable[[optim.Optimizer], None] = lambda _: None,
    ) -> None:
        """Blocks until every worker has wrapped its optimizer. Calls ``stepped`` after each applied gradient."""
        outer, (optimizer, *others) = optimizer, stepping(optimizer)
        self._optimizer, self._worker, self._models, self._stepped = optimizer, worker, models, stepped
        self._own_step, self._index = optimizer.step, len(worker.dist_optimizers)
        self.dist_optimizer = self._share()
        self._norms = GradientNorms(worker.job.watch_gradients)
        self._rising = RisingRate()
        self._replace_step()
        self._replace_zero_grad(optimizer)
        grad_scaler.register(optimizer, worker, self._index)
        scheduler_patch.keep_last_rate_of_one_cycle(optimizer)
        if self.dist_optimizer.spec.together and self.dist_optimizer.steps_by is None:
            self._show_state()
        optimizer.register_load_state_dict_post_hook(lambda _: self._share_state())
        pickle_with_state(optimizer)
        if outer is not optimizer:
            pickle_without_patches(outer)
            self._replace_zero_grad(outer)
            grad_scaler.register(outer, worker, self._index)
            if hasattr(outer, "_optimizer_original_step_method"):  # accelerate has stored the old ``step``: update it
                outer.__setstate__({})
        for other in others:
            WrappedOptimizer(other, worker, models, stepped)

    def _share(self, replaces: int | None = None) -> DistOptimizerBase:
        """Shares the optimizer's parameters with the other workers. All workers must make this call at the same line of
        the script. ``replaces``: the optimizer's index among the wrapped optimizers, if its parameters were shared
        before."""
        optimizer, worker, models = self._optimizer, self._worker, self._models
        everything = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        names, with_rows = names_of(everything, models), parameters_with_rows(models)
        dist_optimizer = worker.register_optimizer(optimizer, names, with_rows, replaces=replaces)
        trained = {id(parameter) for parameter in dist_optimizer.parameters}
        self._frozen = [parameter for parameter in everything if id(parameter) not in trained]
        self._given = [id(parameter) for parameter in everything]
        if dist_optimizer.steps_by is not None:
            dist_optimizer.steps_by.own_step = self._own_step
        self._notices_clearing = dist_optimizer.steps_by is None and not dist_optimizer.spec.together
        self._watch_state()
        return dist_optimizer

    def _watch_state(self) -> None:
        if self._notices_clearing:
            self._optimizer.state = _State(dict, self._optimizer.state)

    def _share_state(self) -> None:
        """Sends the state that the script has loaded into its optimizer, or has cleared, to all workers."""
        for extension in self._worker.extensions:
            extension.loaded_state(self._index)
        self._worker.runtime.loaded_state(self._index)
        self._watch_state()

    def _share_cleared_state(self) -> None:
        state = self._optimizer.state
        is_cleared = self._notices_clearing and (not isinstance(state, _State) or state.is_cleared)
        if is_cleared and not self._worker.runtime.finished:
            self._share_state()

    def _share_new(self) -> None:
        given = [id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]]
        if (given != self._given or not all(map(is_frozen, self._frozen))) and not self._worker.runtime.finished:
            # Called for its side effect: copies the optimizer state out of the old shared memory.
            self._optimizer.state_dict()
            self.dist_optimizer.retire()
            if (left_out := self._worker.runtime.left_out) is not None:
                left_out.were_wrapped += self.dist_optimizer.parameters
            self.dist_optimizer = self._share(replaces=self._index)

    def _exchange(self) -> None:
        self._rising.set(self._optimizer, self._worker.runtime.step_number)
        norms = self._norms.measured(self._worker.runtime.step_number, self.dist_optimizer)
        if self._worker.dist_optimizer(self._index):
            self._stepped(self._optimizer)
            if norms:
                self._worker.runtime.log(None, norms)

    def _replace_step(self) -> None:
        optimizer = self._optimizer

        @wraps(self._own_step)
        def step(closure: Callable[[], Any] | None = None) -> Any:
            loss = None
            if closure is not None:
                with torch.enable_grad():
                    loss = closure()
            self._worker.setup.before_step(self._index)
            self._share_new()
            self._share_cleared_state()
            optimizer._opt_called = True  # type: ignore[attr-defined]  # else LR schedulers warn of a missing step
            # Here ``_exchange`` calls the original ``step``, which runs the step hooks itself.
            if self.dist_optimizer.steps_by is not None:
                self._exchange()
                return loss
            for hook in list(optimizer._optimizer_step_pre_hooks.values()):
                hook(optimizer, (), {})
            self._exchange()
            if not self._worker.stepped:
                scheduler_patch.hold_within_steps(self._worker)
                return loss
            self._copy_to_param_groups()
            for hook in list(optimizer._optimizer_step_post_hooks.values()):
                hook(optimizer, (), {})
            return loss

        step._wrapped_by_lr_sched = True  # type: ignore[attr-defined]  # keeps LR schedulers from patching it again
        optimizer.step = step  # type: ignore[method-assign]

    def _show_state(self) -> None:
        """Patches ``state_dict()``, ``train()`` and ``eval()`` of a third-party optimizer, so that they see the
        optimizer state that is kept in shared memory."""
        optimizer = self._optimizer

        def save(_: Any, saved: dict[str, Any]) -> None:
            unsharded_step.sort_out(saved["param_groups"], saved["state"], into_groups=True)

        def load(_: Any) -> None:
            states = [optimizer.state.get(parameter, {}) for parameter in self.dist_optimizer.parameters]
            unsharded_step.forget_numbers(states, self.dist_optimizer.spec.state)

        optimizer.register_state_dict_post_hook(save)
        optimizer.register_load_state_dict_post_hook(load)
        for name in ("train", "eval"):  # schedule-free optimizers read ``optimizer.state`` in these methods
            if callable(getattr(optimizer, name, None)):
                setattr(optimizer, name, _with_state(optimizer, getattr(optimizer, name)))

    def _copy_to_param_groups(self) -> None:
        """Copies hyperparameters that the optimizer step itself has changed, such as Prodigy's ``d``, from shared
        memory to the ``param_groups`` of the script's optimizer."""
        dist_optimizer = self.dist_optimizer
        if (
            dist_optimizer.spec.together
            and isinstance(dist_optimizer, DistOptimizer)
            and dist_optimizer.step_synchronizer is not None
        ):
            places = unsharded_step.kept_with(dist_optimizer.spec.state)
            states = {dist_optimizer.parameters[place]: dist_optimizer.memory.state.view(place) for place in places}
            unsharded_step.show_numbers(self._optimizer.param_groups, states)

    def _replace_zero_grad(self, optimizer: optim.Optimizer) -> None:
        """Patches ``optimizer.zero_grad()`` to also reset the worker's count of the samples in the accumulated
        gradient."""
        before = optimizer.zero_grad

        @wraps(before)
        def zero_grad(*args: Any, **kwargs: Any) -> None:
            before(*args, **kwargs)
            self._worker.zeroing.zeroed(self._index)

        optimizer.zero_grad = zero_grad  # type: ignore[method-assign]


def _with_state(optimizer: optim.Optimizer, method: Callable[[], Any]) -> Callable[[], Any]:
    """Wraps ``method`` so that, while it runs, ``optimizer.state`` is filled with the state from shared memory."""

    @wraps(method)
    def call() -> Any:
        optimizer.state_dict()  # fills ``optimizer.state`` from shared memory
        unsharded_step.sort_out(optimizer.param_groups, optimizer.state)
        try:
            return method()
        finally:
            optimizer.state.clear()

    return call
