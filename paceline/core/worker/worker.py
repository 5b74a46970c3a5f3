"""The script-facing side of a worker: tracks the script's loops, clips gradients, notices ``zero_grad`` and loads.

All communication with other workers and the launcher goes through a ``WorkerRuntime`` (``runtime.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn, optim

from paceline.core.advice.duplicate_gradient_check import FirstGradients
from paceline.core.advice.grad_after_step_check import LateReads
from paceline.core.advice.own_shuffles import OwnShuffles
from paceline.core.checkpoint.script_setup import ScriptSetup
from paceline.core.data.loader import Count, share
from paceline.core.epochs.batch_sizes import have_batch_norm
from paceline.core.epochs.script_loops import ScriptLoops
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.memory.reduce_buffer import Numbers
from paceline.core.steps import clipping
from paceline.core.steps.sample_weights import ZeroGradTracker
from paceline.core.worker.extension import Extension
from paceline.core.worker.runtime import WorkerRuntime
from paceline.core.worker.scalar_allreduce import ReduceRequest
from paceline.core.worker.step_claims import StepClaims
from paceline.errors import ConfigError, warning


class Worker:
    """A worker from the first ``run.wrap`` to the end of the script. Not thread-safe."""

    def __init__(self, runtime: WorkerRuntime) -> None:
        self.runtime, self.rank, self.job, self.dist_optimizers = (
            runtime,
            runtime.rank,
            runtime.job,
            runtime.dist_optimizers,
        )
        self._turns = StepClaims(runtime) if self.job.batches_per_step else None
        self.loops = ScriptLoops(
            runtime.loop_calls, runtime.decided, self.dist_optimizers, self._turns, self._before_batch
        )
        self.zeroing = ZeroGradTracker(self.dist_optimizers, runtime.on_zero_grad, self._before_zeroing)
        self.extensions: list[Extension] = []
        is_one_of_many = self.job.workers > 1
        self._late_reads = LateReads(runtime.show_notice, is_on=self.rank == 0 and is_one_of_many)
        self._first_gradients = FirstGradients(runtime.report_gradient_fingerprint, is_on=is_one_of_many)
        # A restarted script gets its data's order back only after its loop has begun.
        is_compared = is_one_of_many and self.job.data == "shared" and not runtime.variable_calls.restart
        self._shuffles = OwnShuffles(runtime.orders_rows) if is_compared else None
        self.before_first_step: Callable[[], None] | None = None  # called once, before any parameter changes
        self.on_step_after_end: Callable[[], None] = lambda: None
        self.setup = runtime.keeper.setup = ScriptSetup(
            self.job,
            self.rank,
            runtime.saved_setup,
            run_name=runtime.directory.name,
            tell=runtime.show_notice,
            kept=runtime.keeper.objects,
            has_evaluated=self.loops.has_evaluated,
        )

    # --- what the script wraps ---

    @property
    def collectives(self) -> WorkerRuntime:
        """The connection to the run, for a collective call. First ends any epoch whose last batch has been read."""
        self.loops.ahead.end_deferred()
        return self.runtime

    def register_optimizer(
        self, optimizer: optim.Optimizer, names: dict[int, str], with_rows: set[int], *, replaces: int | None = None
    ) -> DistOptimizerBase:
        """Shares an optimizer's parameters and state with all workers. Raises ConfigError, HostError."""
        if replaces is not None:
            for extension in self.extensions:
                extension.sharing_again(replaces, optimizer)
        else:
            self.setup.add_optimizer(optimizer)
        dist_optimizer = self.collectives.register_optimizer(optimizer, names, with_rows, replaces=replaces)
        if self.job.pace.averages_gradients:
            clipping.register(self)  # makes torch clip by the norm of the averaged gradient
        return dist_optimizer

    def share_loader(self, loader: Any, count: Count | None) -> Any:
        """Returns a loader that yields this worker's share of the batches. All workers must call this together with
        ``--assign lease`` or ``--data served``."""
        self.setup.add_loader(loader)
        index = self.collectives.add_loader(loader)
        if self.job.data == "served" and self.job.workers > 1:
            from paceline.core.worker.dispatched_loaders import share_served

            return share_served(self.runtime, loader, index, self.loops, count)
        wrapped = share(loader, index, self.runtime.data_shard, self.loops, count)
        if self.runtime.left_out is not None:
            self.runtime.left_out.schedules.add_loader(loader, wrapped._paceline)
        if self._shuffles is not None:
            self._shuffles.add_loader(index, loader)
            wrapped._paceline.before_epoch = partial(self._shuffles.before_epoch, index, loader)
        return wrapped

    def register_models(self, models: Sequence[nn.Module]) -> None:
        """Registers the wrapped models. Their ``training`` flag distinguishes a training epoch from an evaluation."""
        self.loops.models = self.runtime.keeper.models = list(models)
        if self.job.balance and have_batch_norm(models):
            self.runtime.report_batch_norm()

    def keep_if_possible(self, item: Any) -> None:
        """Saves a wrapped object in checkpoints, or warns the user that its state is not saved."""
        try:
            self.runtime.keeper.add(item)
        except ConfigError as error:
            if self.rank == 0:
                what = f"the state of the {type(item).__name__} is not saved in checkpoints: {error.what}"
                self.runtime.show_notice(warning(what, why=error.why, fix=error.fix))

    # --- the training loop ---

    @property
    def stepped(self) -> bool:
        """False if the last ``optimizer.step()`` has only stored a gradient, as the step has more batches."""
        return self._turns is None or self._turns.stepped

    @property
    def holds(self) -> bool:
        """True while learning-rate schedulers must not step: training is over, or the step needs more batches."""
        return self.runtime.schedulers_frozen or not self.stepped

    def _before_batch(self) -> None:
        self._late_reads.check_reads()
        self.zeroing.drawing()
        self.runtime.check_left_out()

    def _before_zeroing(self) -> None:
        self._late_reads.check_reads()
        self.loops.ahead.use()

    def dist_optimizer(self, index: int, *, void: bool = False) -> bool:
        """Takes one step of optimizer ``index``, together with other workers as ``--pace`` says. Returns True if this
        worker's gradient was applied. ``void``: True to take part without a gradient."""
        self.loops.stepping()
        if self.runtime.finished:
            self.on_step_after_end()
        self.zeroing.forget_zeroing(index)
        if (
            self.loops.is_step_void(index, takes_it=True)
            or not self.runtime.may_step(index)
            or (self._turns is not None and self.loops.has_dummy)
        ):
            return False
        # This step trains on a real batch, so forget any dummy batch that another loader has yielded.
        self.loops.has_dummy_batch = False
        if self.before_first_step is not None:
            self.before_first_step()
            self.before_first_step = None
        if not void:
            self._take_gradients(index)
        if self._turns is not None and not self._turns.finish_batch(void=void):
            return False
        for extension in self.extensions:
            extension.send_gradients(index, void=void)
        is_applied = self.runtime.step_optimizer(index, void=void)
        if self._turns is not None:
            self._turns.after_step()
        for extension in self.extensions:
            extension.follow_step(index, self.runtime.gradient_weights)
        if not void:
            self._late_reads.watch_gradients(self.dist_optimizers[index].parameters)
        return is_applied

    def _take_gradients(self, index: int) -> None:
        """Called before each step that uses the gradients. Clips them as ``--clip`` says."""
        parameters = self.dist_optimizers[index].parameters
        if index == 0 and not (self._turns and self._turns.is_spare):
            self._first_gradients.look(parameters)
        if self.job.clip is not None:  # at ``--pace sync``, this clips by the norm of the averaged gradient
            remote = (parameter for extension in self.extensions for parameter in extension.parameters(index))
            nn.utils.clip_grad_norm_([*parameters, *remote], self.job.clip)

    def norm(self, dist_optimizer: Any, chosen: bytes, order: float) -> float:
        """Returns the norm of the averaged gradient. ``chosen`` has a byte per parameter: 1 to include it."""
        self.loops.ahead.use()
        if self.loops.is_step_void(self.dist_optimizers.index(dist_optimizer)):
            return 1.0
        if self._turns is not None:
            return self._turns.norm(chosen, order)
        index = self.dist_optimizers.index(dist_optimizer)
        for extension in self.extensions:
            extension.measuring(index)
        norm = self.runtime.norm(index, chosen, order)
        for extension in self.extensions:
            extension.measured(index)
        return norm

    def clipped(self, dist_optimizer: Any, factor: Tensor) -> None:
        """Called when the script has multiplied gradients by ``factor``."""
        if self._turns is not None:
            self._turns.clipped(factor)
        else:
            dist_optimizer.clipped(factor)

    def meet(self, reduce_request: ReduceRequest) -> Numbers:
        """All-reduces the values of a ``run.sum`` or ``run.mean``. Every worker must call it at the same line."""
        self.loops.ahead.reach(reduce_request.place)
        self._late_reads.forget()
        if self.loops.variables is not None:
            self.loops.variables.before_evaluation()
        if self.loops.is_muted or (self._turns is not None and not self._turns.may_meet()):
            return reduce_request.own
        return self.runtime.all_reduce_sum(reduce_request)

    # --- what the script loads ---

    def loading(self, parameters: Iterable[nn.Parameter]) -> None:
        for index in self._with_any_of(parameters):
            self.runtime.before_load(index)

    def loaded(self, parameters: Iterable[nn.Parameter]) -> None:
        for index in self._with_any_of(parameters):
            self.runtime.after_load(index)

    def _with_any_of(self, parameters: Iterable[nn.Parameter]) -> list[int]:
        """Returns the indices of the wrapped optimizers that have one of these parameters."""
        given = set(map(id, parameters))
        known = enumerate(self.dist_optimizers)
        return [index for index, one in known if not given.isdisjoint(map(id, one.parameters))]

    # --- the end ---

    def flush_metrics(self) -> None:
        """Sends the metrics of the last steps to the launcher."""
        self.runtime.flush_metrics()

    def finish(self) -> None:
        """Leaves the run when the script has ended."""
        if not self.runtime.has_ended:
            self._late_reads.check_reads()
            self.loops.script_ended()
            if self._turns is not None and not self.runtime.finished:
                self._turns.check_left()
        self.runtime.finish()
