"""``Run``: turns a training script for one process into a distributed one.

If the script runs alone (``python train.py``), ``wrap`` returns its arguments unchanged. In a distributed run, ``wrap``
makes ``optimizer.step()`` exchange gradients with other workers, and divides the loader's batches among workers.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

import torch
from torch import nn, optim
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from paceline.core.advice.deterministic_patches import give_same_results
from paceline.core.advice.model_checks import OrderCheck, check_states
from paceline.core.advice.partial_sums import PartialSumCheck
from paceline.core.advice.plateau_scheduler_check import report_rates
from paceline.core.advice.unwrapped_check import UnwrappedCheck
from paceline.core.checkpoint.kept_values import Values
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.loader import WrappedLoader
from paceline.core.data.seeds import OwnSeeds
from paceline.core.exchange.average_buffers import AlikeBuffers, ModelBuffers
from paceline.core.memory.reduce_buffer import Numbers
from paceline.core.params.flat_layout import is_remote, is_window
from paceline.core.params.optimizers import stepping
from paceline.core.process.context import Context
from paceline.core.process.sandboxed_run import is_trial
from paceline.core.steps.call_site import script_place, tell_where_asked
from paceline.core.steps.model_hooks import watch
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.scalar_allreduce import ReduceRequest, add_up
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, UsageError
from paceline.extensions.columns.run_columns import build_columns, check_is_function
from paceline.extensions.layouts.hosts.stage_runner import Stages
from paceline.paces import Pace, Sync
from paceline.run import scheduler_patch, weight_files
from paceline.run.extension_registry import ExtensionRegistry
from paceline.run.gather import ObjectCollectives
from paceline.run.replay_output import OutputAfterEnd, RepeatedOutput
from paceline.run.store import Store
from paceline.run.sums import mean_of, sum_of
from paceline.run.wrapping import WrappedOptimizer

if TYPE_CHECKING:
    from paceline.extensions.columns.columns_module import Columns


class Run:
    """Connects a script with the other workers of its run. Each process has one ``Run``, which ``init`` returns."""

    def __init__(self, context: Context | None, elsewhere: Worker | None = None, stages: Stages | None = None) -> None:
        """Pass ``context`` for a worker on the coordinator's host, ``elsewhere`` for a worker on another host, or
        neither if the script trains alone. ``stages``: this worker's pipeline stages, if torchrun or Ray started
        them."""
        self._context = context
        runtime = None if context is None else LocalRuntime(context)
        self.worker = elsewhere if runtime is None else Worker(runtime)  # None if the script trains alone
        self._left_out = UnwrappedCheck(context)
        if self.worker is not None:
            self.worker.runtime.left_out = self._left_out
        if context is not None:
            tell_where_asked(context)
        self._models: list[nn.Module] = []
        self._wrapped: set[int] = set()  # ``id`` of each wrapped optimizer
        self._copied: dict[int, torch.Tensor] = {}  # tensors already broadcast to all workers, by ``id``
        self._buffers: list[AlikeBuffers] = []
        self._has_wrapped = False
        self._directory: Path | None = None
        if self.worker is not None:
            self._registry = ExtensionRegistry(self.worker, context, stages, self._models, self._tell)
        # Each worker gets a seed of its own, except with ``--batches-per-step``, which seeds the RNG per batch.
        self._seeds = OwnSeeds(0 if self.worker and self.worker.job.batches_per_step else self._rank)
        if self.worker is not None and self.worker.runtime.variable_calls.restart:
            RepeatedOutput(self._is_silenced, self._tell)
        self._output_after_end = OutputAfterEnd(self._tell)
        if self.worker is not None:
            self.worker.on_step_after_end = self._output_after_end.on_step
        self._partial_sums = PartialSumCheck(self, self._tell)

    @property
    def rank(self) -> int:
        """This worker's number, from 0 to ``num_workers - 1``."""
        self._left_out.asked_rank = True
        return self._rank

    @property
    def num_workers(self) -> int:
        """The run's target number of workers, which includes workers that are currently lost. ``paceline scale``
        changes it."""
        self._left_out.asked_number = True
        return self.worker.runtime.num_workers if self.worker else 1

    @property
    def _rank(self) -> int:
        return self.worker.rank if self.worker else 0

    @property
    def is_main(self) -> bool:
        """True on the one worker that should print and save: worker 0, or the next worker if worker 0 is permanently
        lost. False while a restarted worker repeats finished epochs to catch up, but not before its loop. False on all
        workers during the trial run of ``paceline plan``."""
        is_first = self.worker is None or self.worker.runtime.is_main
        return (
            is_first
            and not (self.worker and self.worker.loops.has_trained and self.worker.runtime.is_replaying)
            and not is_trial()
        )

    @property
    def step(self) -> int:
        """The number of optimizer steps that the run has done; 0 if the script runs alone (``python train.py``)."""
        if self.worker is None:
            return 0
        self.worker.setup.has_read_step = True
        return self.worker.runtime.step_number

    @property
    def stepped(self) -> bool:
        """False if the last ``optimizer.step()`` only accumulated a gradient, because this worker must compute another
        batch before the parameters are updated. Always True without ``--batches-per-step``."""
        return self.worker is None or self.worker.stepped

    @property
    def finished(self) -> bool:
        """True once training is over: ``--steps``, ``--epochs`` or ``--until-loss`` is reached, or Ctrl-C was pressed.
        Later optimizer steps have no effect, so the script can leave its loop: ``if run.finished: break``."""
        return self.worker.runtime.finished if self.worker else False

    @property
    def pace(self) -> Pace:
        return self.worker.job.pace if self.worker else Sync()

    @property
    def directory(self) -> Path:
        """The run's directory, for plots and other files. If the script runs alone, it is created on first use."""
        if self.worker is not None:
            return self.worker.runtime.directory
        if self._directory is None:
            name = Path(sys.argv[0]).stem or "python"
            self._directory = Path("runs") / f"{time.strftime('%Y%m%d-%H%M%S')}-{name}-alone"
            (self._directory / "plots").mkdir(parents=True, exist_ok=True)
        return self._directory

    def wrap(self, *objects: Any, share_parameters: bool = True, count: Callable[[Any], int] | None = None) -> Any:
        """Prepares models, optimizers, schedulers and loaders for distributed training. Returns them in the same order.

        Models, optimizers and schedulers are changed in place; loaders are replaced. Several objects are returned as a
        tuple. Every worker must make the same ``wrap`` calls in the same order; each call blocks until all workers have
        made it. ``count(batch)`` returns the number of samples in a batch, for batches without tensors.
        ``share_parameters`` is ignored; older scripts may pass it. Raises ConfigError.
        """
        if not objects:
            raise UsageError(
                "run.wrap was called without arguments",
                fix="model, optimizer, loader = run.wrap(model, optimizer, loader)",
            )
        if self.worker is None:
            return objects[0] if len(objects) == 1 else objects
        self._take_models([item for item in objects if isinstance(item, nn.Module)])
        self.worker.register_models(self._models)
        for extension in self.worker.extensions:
            extension.before_wrap(objects)
        for item in objects:
            if isinstance(item, optim.Optimizer):
                self._wrap_or_defer(item, partial(self._wrap_optimizer, item))
        for item in objects:
            if isinstance(item, nn.Module):
                self._wrap_or_defer(item, partial(self._wrap_model, item))
        self._seeds.draw()  # workers have built equal models; now each needs its own dropout masks
        if not self._has_wrapped:
            self._has_wrapped = True
            give_same_results(self.worker.job.seed)
            if self._context is not None:
                report_rates(self._context, self.worker.runtime)
            self._order_check = OrderCheck(self._tell)
        for item in objects:
            if isinstance(item, LRScheduler):
                scheduler_patch.keep_last_rate(item, self.worker)
            if isinstance(item, LRScheduler | ReduceLROnPlateau):
                self.worker.keep_if_possible(item)
        wrapped = tuple(self._wrap_loader(item, count) for item in objects)
        return wrapped[0] if len(wrapped) == 1 else wrapped

    def columns(self, name: str, build: Callable[[], Columns]) -> Columns:
        """Returns a module that maps row numbers of the data table ``name`` to feature vectors. ``module.rows(*keys)``
        looks up the row numbers for keys.

        ``build`` reads the table and returns ``paceline.Columns``. With ``--local-parties NAME``, only one separate
        process calls ``build`` and has the table. Call this on every worker, before ``wrap``. Raises ConfigError,
        UsageError.
        """
        check_is_function(name, build)
        parties = None if self.worker is None else self._registry.parties
        if parties is not None and parties.has(name):
            return cast("Columns", parties.columns(name))
        columns = build_columns(name, build)
        if self.worker is not None:
            columns.tell = self._tell
        return columns

    def store(self, *, optimizer: Callable[[Any], optim.Optimizer] | None = None, **tensors: torch.Tensor) -> Store:
        """Creates named tensors that all workers update with ``push`` and read with ``pull``, as on a parameter server.
        The initial values are worker 0's.

        ``optimizer`` creates an optimizer from parameters; each pushed value is then applied as a gradient. Without
        ``optimizer``, pushed values are added to the tensors. Every worker must make this call, in the same order as
        its ``wrap`` calls. The call blocks until all workers have made it. Raises ConfigError.
        """
        self._left_out.has_store = True
        return Store(self.worker, tensors, optimizer)

    def keep(self, *objects: Any, **values: Any) -> Values:
        """Saves objects and values in checkpoints, and restores them when the run is resumed or a worker is replaced.

        After ``kept = run.keep(best=0.0)``, read and set ``kept.best``. Objects need ``state_dict`` and
        ``load_state_dict``. Wrapped objects are always saved. Raises ConfigError."""
        return Values(**values) if self.worker is None else self.worker.runtime.keeper.keep(objects, values)

    def barrier(self) -> None:
        """Blocks until every worker has called it. All workers must call ``barrier`` and ``wrap`` in the same order."""
        if self.worker is not None:
            self.worker.collectives.barrier()

    def sum(self, *values: Any) -> Any:
        """Adds each value over all workers: ``correct, seen = run.sum(correct, seen)``.

        A value is a number, or a small tensor or array. Several values are returned as a tuple. Every worker must make
        this call at the same line of the script. The call blocks until all workers have made it, and returns bitwise
        equal results on all. Inside the training loop, only workers that still have batches take part, so use sums for
        decisions only after the loop. If the script runs alone, returns the values. Raises UsageError, ConfigError.
        """
        return sum_of(values, self._add_up)

    def mean(self, *values: Any, weight: float = 1.0) -> Any:
        """Averages each value over all workers. ``weight`` is how much this worker's values count, such as its number
        of samples: ``loss = run.mean(loss, weight=seen)``. Blocks like ``run.sum``. Returns floating-point values."""
        return mean_of(values, weight, self._add_up)

    def gather(self, *values: Any) -> Any:
        """Concatenates each value over all workers, in the order of their ranks: ``scores, targets = run.gather(scores,
        targets)``.

        Tensors, arrays and lists may differ in length; any other value gives a list with one entry per worker. Call it
        after the loop over the loader. Blocks like ``run.sum``. Raises UsageError, ConfigError.
        """
        return self._object_collectives().gather(values)

    def broadcast(self, *values: Any) -> Any:
        """Returns the main worker's values on every worker; those of the others are ignored. Blocks like ``run.sum``.

        A value is a number, a text, a tensor or an array, or a list, tuple or dict of these. Raises UsageError,
        ConfigError.
        """
        return self._object_collectives().broadcast(values)

    def log(self, loss: Any = None, **values: Any) -> None:
        """Logs the loss and other numbers. Inside the training loop they belong to the current step; after it, to the
        epoch.

        The loss is averaged over workers, weighted by samples. Other values are those of worker 0.
        """
        if self.worker is not None:
            numbers = {name: _number(name, value) for name, value in values.items()}
            self.worker.runtime.log(None if loss is None else _number("loss", loss), numbers)

    def _is_repeating(self) -> bool:
        """True while a restarted or resumed script re-runs its loop over already finished epochs, to catch up. False
        until the script first iterates over a wrapped loader."""
        return self.worker is not None and self.worker.loops.has_begun and self.worker.runtime.is_replaying

    def _is_silenced(self) -> bool:
        return self._is_repeating() or (self.worker is not None and self.worker.loops.is_muted)

    def _is_training(self) -> bool:
        return torch.is_grad_enabled() and (not self._models or any(model.training for model in self._models))

    def _add_up(self, own: Numbers, call: str) -> Numbers:
        if self.worker is None:
            return own
        line, where = script_place()
        reduce_request = ReduceRequest(
            line << 30 ^ crc32(call.encode()), f"{call} at {where}", own, self._is_training()
        )
        return add_up(reduce_request, self.worker.meet)

    def _object_collectives(self) -> ObjectCollectives:
        return ObjectCollectives(self._rank, None if self.worker is None else self._add_up, self._tell)

    def _take_models(self, models: Sequence[nn.Module]) -> None:
        """Loads the initial weights (``--init-weights``), and registers the models for the final save
        (``--save-weights``)."""
        assert self.worker is not None
        job = self.worker.job
        for model in models:
            if job.begin_with is not None and self._rank == 0:
                weight_files.begin(Path(job.begin_with), model, len(self._models))
            self._models.append(model)
        if job.leave is not None:
            self.worker.runtime.set_output_file(weight_files.FinalWeightsFile(Path(job.leave), self._models))

    def _wrap_or_defer(self, item: nn.Module | optim.Optimizer, wrap: Callable[[], None]) -> None:
        assert self.worker is not None
        if not any(extension.defer_wrap(item, wrap) for extension in self.worker.extensions):
            wrap()

    def _wrap_optimizer(self, optimizer: optim.Optimizer) -> None:
        assert self.worker is not None
        if id(optimizer) in self._wrapped:
            return
        self._wrapped.add(id(optimizer))
        callbacks = []
        for index, inner in enumerate(stepping(optimizer), len(self.worker.dist_optimizers)):
            self._registry.add_for_optimizer(inner)
            callbacks += [
                extension.prepare_optimizer(inner, index, self._models) for extension in self.worker.extensions
            ]
        wrapped = WrappedOptimizer(optimizer, self.worker, self._models, self._stepped)
        self._copied |= {id(parameter): parameter for parameter in wrapped.dist_optimizer.parameters}
        for callback in filter(None, callbacks):
            callback()

    def _stepped(self, optimizer: optim.Optimizer) -> None:
        for buffers in self._buffers:
            buffers.look()
        assert self.worker is not None
        for extension in self.worker.extensions:
            extension.after_applied_step(optimizer)

    def _wrap_model(self, model: nn.Module) -> None:
        """Broadcasts worker 0's frozen parameters and buffers to all workers, and sets up buffer averaging, checks and
        pipelining for ``model``. Later in-place changes to frozen parameters stay on one worker, but values that the
        script loads into the model are sent to all workers."""
        assert self.worker is not None
        tensors = [one for one in (*model.named_parameters(), *model.named_buffers()) if not is_remote(one[1])]
        tensors = [one for one in tensors if not is_window(one[1])]
        fresh = {id(tensor): (name, tensor) for name, tensor in tensors if id(tensor) not in self._copied}
        if fresh:
            self.worker.collectives.broadcast(list(fresh.values()))
            self._copied |= {key: tensor for key, (_, tensor) in fresh.items()}
        named = [(name, buffer) for name, buffer in model.named_buffers() if id(buffer) in fresh]
        self.worker.runtime.keeper.add_buffers(ModelBuffers(model, named))
        if named and (self.worker.job.places > 1 or self.worker.job.batches_per_step):
            buffers = AlikeBuffers(model, named)
            self.worker.collectives.average_buffers(buffers)
            self._buffers.append(buffers)
        watch(model, self.worker)
        self._left_out.wrapped(model)
        worker, job = self.worker, self.worker.job
        has_all_in_turn = job.assign == "block" or job.data == "own" or job.split_batches
        if worker.runtime.num_workers > 1 and not has_all_in_turn:
            check_states(model, lambda: worker.loops.batches, self._tell)
        self._registry.add_for_model(model)
        for extension in worker.extensions:
            extension.after_wrap_model(model)

    def _tell(self, text: str, kind: str = "alarm") -> None:
        """Shows a message to the user if this is worker 0. ``kind``: the message's category, as in
        ``events.Notice``."""
        if self.worker is not None and self._rank == 0:
            self.worker.runtime.show_notice(text, kind)

    def _before_pass(self, sharder: BatchSharder) -> Iterator[Any] | None:
        """Runs before each iteration over a wrapped loader. May fork a copy of this process to check that distributed
        training is correct. Returns the batches to train on in that copy, and None in the worker itself."""
        assert self.worker is not None
        self.worker.setup.before_loop()
        self._seeds.draw()
        self._output_after_end.before_epoch(has_training_ended=self.finished)
        is_divided = self.worker.runtime.num_workers > 1 and self.worker.job.data != "own"
        if self._rank == 0 and is_divided and self._is_training() and not self._left_out.asked_number:
            self._partial_sums.before_epoch(sharder)
        given = (extension.before_epoch(sharder) for extension in self.worker.extensions)
        return next((batches for batches in given if batches is not None), None)

    def _wrap_loader(self, item: Any, count: Callable[[Any], int] | None) -> Any:
        assert self.worker is not None
        if isinstance(item, nn.Module | optim.Optimizer | LRScheduler | ReduceLROnPlateau | WrappedLoader):
            return item
        self._left_out.wraps_loader(self.worker.dist_optimizers)
        loader = self.worker.share_loader(item, count)
        getattr(loader, "_paceline", loader).before_pass = self._before_pass
        if self._rank == 0 and self.worker.runtime.num_workers > 1 and isinstance(item, range):
            loader._paceline.seen = self._order_check
        if hasattr(loader, "_paceline"):
            self._registry.register_loader(loader._paceline)
        return loader


def _number(name: str, value: Any) -> float:
    try:
        return float(value.detach() if isinstance(value, torch.Tensor) else value)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(
            f"run.log got {name} of type {type(value).__name__}; it must be one number",
            fix=f"run.log({name}={name}.mean())",
        ) from None
