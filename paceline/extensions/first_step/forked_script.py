"""Runs the script's own loop in a forked copy of a worker, up to the optimizer step, and records the gradients.

The copy takes no part in the run. It exits at the first step, or at the second if it tests whether the script keeps
state between batches.
"""

from __future__ import annotations

import gc
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NoReturn

import msgspec
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils.data import dataloader

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.seeds import seed_all
from paceline.core.memory.reduce_buffer import Numbers
from paceline.core.params.flat_layout import is_window
from paceline.core.params.sparse_gradients import parameters_with_rows
from paceline.core.process import lazy_dynamo
from paceline.core.process.constant_rng import SteadyRandom
from paceline.core.process.run_in_fork import give_up
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.scalar_allreduce import ReduceRequest
from paceline.core.worker.worker import Worker
from paceline.extensions.first_step.gradients import GradientSketch, sums_of
from paceline.extensions.first_step.half_batches import counts_in
from paceline.paces import Sync

BATCH_NORM = nn.modules.batchnorm._BatchNorm
EVALUATES = "the loop over the loader began like an evaluation, with the model in eval mode or without gradients"
NO_BACKWARD = "the script computed no gradient in its loop over the loader"
_MAX_BATCHES = 40  # most batches that a script may read before its first step
_AFTER_STEP = 8  # most batches for a script with several optimizers, once one of them has stepped


class CopiedWorker(Worker):
    """Replaces the worker's class in a forked copy, so that no call communicates with other processes."""

    record: CopyRecorder

    def dist_optimizer(self, index: int, *, void: bool = False) -> bool:
        self.record.record_gradients(index)
        return False

    def norm(self, dist_optimizer: Any, chosen: bytes, order: float) -> float:
        self.record.record_clipped(dist_optimizer.parameters)
        return 0.0  # ``clip_grad_norm_`` then changes nothing

    def meet(self, reduce_request: ReduceRequest) -> Numbers:
        self.record.has_met = True
        return reduce_request.own

    def loaded(self, parameters: Iterable[nn.Parameter]) -> None: ...

    def register_optimizer(self, *_: Any, **__: Any) -> NoReturn:  # called if the script unfreezes parameters
        give_up("the script adds parameters or an optimizer inside its loop")

    def flush_metrics(self) -> None: ...

    def finish(self) -> NoReturn:
        give_up("the script ended without an optimizer step")


class CopiedRuntime(LocalRuntime):
    """Replaces ``LocalRuntime``, the worker's link to the run, in a forked copy: its calls do nothing or exit."""

    def barrier(self) -> None: ...

    def broadcast(self, tensors: Sequence[tuple[str, torch.Tensor]]) -> NoReturn:
        _leave()

    def log(self, loss: float | None, values: dict[str, float]) -> None: ...

    def on_zero_grad(self, index: int, current_batch: bool) -> None: ...

    def loaded_state(self, index: int) -> None: ...


class CopyRecorder:
    """Records the gradients that the script computes in a forked copy, and sends them through the pipe ``answer``."""

    def __init__(
        self,
        worker: Worker,
        models: Sequence[nn.Module],
        answer: int,
        *,
        still: bool = False,
        later: Callable[[], Any] | None = None,
        mark: int = 0,
    ) -> None:
        """``still``: True to make batch norm use its running statistics. ``later``: returns the batch that the script
        gets after its first step; None to exit at that step. ``mark``: a hash of the first batch.
        """
        runtime = worker.runtime
        assert isinstance(runtime, LocalRuntime), "only workers beside the coordinator are copied"
        self._dist_optimizers, self._answer, self._later = worker.dist_optimizers, answer, later
        self._models, self._has_backward = models, False
        self._seen, self._batches, self._stepped = GradientSketch(mark=mark), 0, set[int]()
        self._is_later = False  # True after the first step
        self.has_met = False  # True if the script has called ``run.sum`` or ``run.mean``
        self.is_whole = False  # True if the script gets whole batches, so that it has no reason to skip them
        self._began_s = time.monotonic()
        self._random = SteadyRandom()  # type: ignore[no-untyped-call]
        norms = [layer for model in models for layer in model.modules() if isinstance(layer, BATCH_NORM)]
        averages = {id(buffer) for layer in norms for buffer in layer.buffers()}
        named = [pair for model in models for pair in (*model.named_parameters(), *model.named_buffers())]
        named = [(name, one) for name, one in named if not is_window(one)]
        self._tensors = {name: one for name, one in named if one.is_floating_point() and id(one) not in averages}
        self._before = {name: _glimpse(tensor) for name, tensor in self._tensors.items()}
        self._names = {id(tensor): name for name, tensor in self._tensors.items()}
        self._seen.rounding = max((torch.finfo(tensor.dtype).eps for tensor in self._tensors.values()), default=0.0)
        for dist_optimizer in self._dist_optimizers:
            for parameter in dist_optimizer.parameters:
                parameter.register_post_accumulate_grad_hook(self._accumulated)
        for layer in norms if still else ():
            layer.eval()
            vars(layer)["train"] = lambda mode=True: None
        seed_all(0)
        worker.__class__, runtime.__class__ = CopiedWorker, CopiedRuntime
        vars(worker)["record"] = self
        for store in runtime.stores:  # the fork must not touch ``run.store`` memory, which real workers share
            vars(store).update(push=_do_nothing, pull=_do_nothing, finish=_do_nothing)
        vars(runtime.collectives)["ask"] = _leave
        _compute_simply(self._divided)

    def give(self, batches: Iterator[tuple[Any, float]]) -> Iterator[Any]:
        """Yields batches to the script, until it has stepped each optimizer."""
        while self._batches < _MAX_BATCHES and not (self._stepped and self._batches >= _AFTER_STEP):
            if self._is_later:
                assert self._later is not None
                batch = self._later()
            elif (given := next(batches, None)) is None:
                break
            else:
                batch, samples = given
                self._seen.samples += samples
                for name, number in counts_in(batch).items():
                    self._seen.counts[name] = self._seen.counts.get(name, 0.0) + number
            self._batches += 1
            with self._random:
                yield batch
            if not (self._has_backward or self._stepped or is_training(self._models)):
                give_up(EVALUATES)
            seed_all(self._batches)  # so all forked copies read the same data, whatever the script has drawn
        self._end()

    def _accumulated(self, parameter: Tensor) -> None:
        """Records a parameter's gradient after each backward pass, before the script can clip or scale it."""
        with _disable_current_modes():
            if parameter.grad is not None and not self._is_later:  # a hook of the script may have cleared the gradient
                self._seen.gradients[self._name(parameter)] = sums_of(parameter.grad)

    def _divided(self, loss: Any) -> None:
        """Records, before each backward pass, whether the script has divided the loss by its number of samples."""
        self._has_backward = True
        with _disable_current_modes():
            self._seen.is_divided |= isinstance(loss, Tensor) and _is_divided_by(loss, self._seen.samples)

    @_disable_current_modes()
    def record_clipped(self, parameters: Iterable[Tensor]) -> None:
        if not self._is_later:
            self._seen.clipped |= {self._name(one): sums_of(one.grad) for one in parameters if one.grad is not None}

    @_disable_current_modes()
    def record_gradients(self, index: int) -> None:
        if index not in self._stepped:
            self._stepped.add(index)
            gradients = self._seen.later if self._is_later else self._seen.stepped
            for parameter in self._dist_optimizers[index].parameters:
                if parameter.grad is not None:
                    gradients[self._name(parameter)] = sums_of(parameter.grad)
        if len(self._stepped) == len(self._dist_optimizers):
            if self._later is None or self._is_later:
                self._end()
            self._send()
            self._is_later, self._batches = True, 0
            self._stepped.clear()
            # Limit the time for the second step: the script may do something slow first, such as an evaluation.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, 0.5 + 2 * (time.monotonic() - self._began_s))

    def _name(self, parameter: Tensor) -> str:
        return self._names.get(id(parameter), f"parameter {id(parameter)}")

    def _end(self) -> NoReturn:
        if self._is_later and (len(self._stepped) < len(self._dist_optimizers) or self.has_met):
            # Skip the second step's gradient: not all optimizers have stepped, or the script has called ``run.sum`` or
            # ``run.mean``, which may synchronize its state across workers.
            os._exit(0)
        if self.is_whole and not (self._stepped or self._has_backward):
            give_up(NO_BACKWARD)
        if not self._stepped:
            give_up(f"the script took no optimizer step in {self._batches} batches of its loader")
        self._send()
        os._exit(0)

    def _send(self) -> None:
        """Sends the gradients recorded so far to the parent process."""
        if not self._is_later:
            # Keep only the gradients of optimizers that have stepped; the others may be incomplete.
            self._seen.gradients = {
                name: self._seen.gradients.get(name, sums) for name, sums in self._seen.stepped.items()
            }
            changed = {name: one for name, one in self._tensors.items() if _glimpse(one) != self._before[name]}
            self._seen.written = {name: sums_of(tensor) for name, tensor in changed.items()}
        with open(self._answer, "wb", closefd=False) as answer:
            data = msgspec.msgpack.encode(self._seen)
            answer.write(len(data).to_bytes(8, "big") + data)


def is_training(models: Sequence[nn.Module]) -> bool:
    return torch.is_grad_enabled() and any(model.training for model in models)


def why_no_copy(worker: Worker, sharder: BatchSharder) -> str:
    """Returns why a fork of this process could not continue the script's training; "" if it could."""
    if not worker.dist_optimizers:
        return "the loop over the loader began before the optimizer was wrapped"
    if any(
        parameter.device.type != "cpu"
        for dist_optimizer in worker.dist_optimizers
        for parameter in dist_optimizer.parameters
    ):
        return "the model is on a GPU, which a forked copy of the worker cannot use"
    if threading.current_thread() is not threading.main_thread():  # a fork keeps only the calling thread
        return "the loader is not read by the script's main thread"
    if sharder.whole is None:
        return "the run has --data served"
    if reads_rows(worker) and not isinstance(worker.job.pace, Sync):
        return f"at --pace {worker.job.pace}, other workers change the rows of a paceline.Embedding meanwhile"
    return "" if torch.is_grad_enabled() else EVALUATES


def reads_rows(worker: Worker) -> bool:
    """True if the script trains a ``paceline.Embedding``."""
    return isinstance(worker.runtime, LocalRuntime) and bool(worker.runtime.rows.followed)


def own_tables(worker: Worker, models: Sequence[nn.Module]) -> None:
    """Gives a forked copy private clones of the embedding tables with sparse gradients. The originals are in shared
    memory, where other workers may keep updating them.
    """
    with_rows = parameters_with_rows(models)
    for dist_optimizer in worker.dist_optimizers:
        for parameter in dist_optimizer.parameters:
            if id(parameter) in with_rows:
                parameter.data = parameter.detach().clone()


def reseed_generators() -> None:
    """Gives all random generators of Python and NumPy other seeds. torch's random values are constant in a copy."""
    seed_all(1)
    for item in gc.get_objects():
        if issubclass(type(item), random.Random | np.random.RandomState):
            item.seed(1)
        elif issubclass(type(item), np.random.Generator):
            item.random(1001)


def read_seen(data: bytes) -> GradientSketch | None:
    """Decodes the last complete result in ``data``, the bytes that a forked copy has sent; None if there is none."""
    seen = None
    while len(data) > 8 and len(data) >= (end := 8 + int.from_bytes(data[:8], "big")):
        seen, data = msgspec.msgpack.decode(data[8:end], type=GradientSketch), data[end:]
    return seen


def _do_nothing(*_: Any) -> None: ...


def _leave(*_: Any, **__: Any) -> NoReturn:
    give_up("the script needs the other workers before its step, as for run.wrap")


def _compute_simply(before_backward: Any) -> None:
    """Turns off features that would hide a gradient difference or take long: mixed precision, ``torch.compile`` and
    DataLoader processes. Calls ``before_backward`` with the loss before each backward pass.
    """
    backward, start = torch.autograd.backward, torch.amp.autocast_mode.autocast.__init__

    def watched(tensors: Any, *args: Any, **kwargs: Any) -> None:
        before_backward(tensors)
        backward(tensors, *args, **kwargs)

    def precise(self: Any, *args: Any, **kwargs: Any) -> None:
        start(self, *args, **kwargs)
        self._enabled = False

    torch.autograd.backward = watched
    torch.amp.autocast_mode.autocast.__init__ = precise  # type: ignore[method-assign]
    dataloader._MultiProcessingDataLoaderIter.__next__ = _read_here  # type: ignore[method-assign, assignment]
    if lazy_dynamo.is_imported():
        torch.compiler.set_stance("force_eager")


def _read_here(iterator: Any) -> Any:
    """Loads a DataLoader iterator's next batch in this fork, since its loader processes belong to the real worker."""
    kept = (
        iterator._dataset_kind,
        iterator._dataset,
        iterator._auto_collation,
        iterator._collate_fn,
        iterator._drop_last,
    )
    return dataloader._DatasetKind.create_fetcher(*kept).fetch(next(iterator._sampler_iter))


def _is_divided_by(loss: Tensor, number: float) -> bool:
    """True if the loss is something divided by ``number``, perhaps with other terms added."""
    nodes: list[Any] = [loss.grad_fn]
    while nodes:
        node = nodes.pop()
        if type(node).__name__ == "DivBackward0":
            return (
                node._saved_other is not None and node._saved_other.numel() == 1 and float(node._saved_other) == number
            )
        if type(node).__name__ == "AddBackward0":
            nodes += [before for before, _ in node.next_functions]
    return False


def _glimpse(tensor: Tensor) -> list[float]:
    """Returns an evenly spaced sample of the tensor's values, to detect cheaply whether the script changes it."""
    values = tensor.detach().flatten() if not tensor.is_contiguous() else tensor.detach().view(-1)
    return values[:: max(len(values) // 16, 1)].tolist()
