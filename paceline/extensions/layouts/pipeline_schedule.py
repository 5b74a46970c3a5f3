"""Sends batches forward through a worker's pipeline stages, and their gradients backward.

A batch passes through all processes in micro-batches (GPipe, Huang et al. 2019). Sending to the first stage and
receiving from the last stage are nodes in the worker's autograd graph.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from paceline.core.memory.run_state import ReportWaiting
from paceline.core.params.flat_layout import is_remote
from paceline.errors import ConfigError, warning
from paceline.extensions.layouts.deferred_layers import LayerCannotMove
from paceline.extensions.layouts.forked_stages import ForkedStages
from paceline.extensions.layouts.layer_tracing import Chain
from paceline.extensions.layouts.layers import Layer, LayerCall, compute, out_of_checkpoint, parameters_of, read_modes
from paceline.network.tensor_channel import TensorHeader
from paceline.system.process_memory import peaks


class StagePasses:
    """Runs the forward and backward passes of layers through the worker and its pipeline stages.

    ``bounds``: process k computes the layers ``[bounds[k], bounds[k + 1])``; process 0 is the worker. ``parts``: the
    maximum number of micro-batches. ``remote``: the stages on other hosts; if None, local stages are forked at the
    first batch.
    """

    def __init__(
        self,
        chain: Chain,
        layers: Sequence[Layer],
        bounds: Sequence[int],
        parts: int,
        tell: Callable[[str], None],
        waiting: ReportWaiting,
        remote: Any = None,
    ) -> None:
        self._chain, self._layers, self._bounds, self._parts = chain, layers, bounds, parts
        self._tell, self._waiting, self._remote = tell, waiting, remote
        self._stages: Any = remote  # handle to the stages, remote or forked; None until local stages are first needed
        self.count = 0
        self.dropped: list[int] = []  # IDs of finished forward passes, whose activations the stages may free
        self._unread = 0  # micro-batches whose gradients the worker has not received yet
        self._modes = read_modes(layers)
        # A dummy input, so that backward reaches the remote stages even if no local parameter needs a gradient.
        self._anchor = torch.zeros((), requires_grad=remote is not None)
        # Number of the last batch at which a value that the layers read, such as a global, had changed.
        self._changed_at = 0
        self._is_told = False
        self._always_anew = False

    def peaks(self) -> list[int]:
        """Returns the peak memory of the worker and of each stage in bytes. Empty if there are no stages."""
        return peaks(self._stages.pids) if isinstance(self._stages, ForkedStages) else []

    def close(self) -> None:
        """Ends the stage processes. The next training batch starts new ones."""
        if self._stages is not None:
            self._stages.close()

    def forward(self, calls: Mapping[int, LayerCall], given: Sequence[Tensor]) -> Tensor:
        """Passes a batch through the layers in ``calls``. ``given``: the first layer's input, then all other tensors
        that the model passed to these layers."""
        layers = [self._layers[number] for number in calls]
        mine = layers[: sum(number < self._bounds[1] for number in calls)]
        if self._remote is not None:
            if [call.arguments for call in calls.values()] != [call.arguments for call in self._chain.layers]:
                raise LayerCannotMove(0)
        elif len({bisect(self._bounds, number) for number in calls}) == 1:  # all called layers belong to a single stage
            return compute(layers, given[0], given[1:])
        stages, before = self._begin()
        if stages is None:
            return compute(layers, given[0], given[1:])
        trains = torch.is_grad_enabled()
        pieces = micro_batches(given, self._chain.by_sample, self._parts)
        parts = len(pieces)
        modes, known = read_modes(self._layers), self._modes
        seed = torch.initial_seed() % 2**62 + self.count  # a default seed, in case a layer begins to use the RNG later
        if self._chain.is_random:
            seed = int(torch.randint(1, 2**62, ()))
        note = TensorHeader(
            self.count,
            0,
            parts,
            trains,
            seed=seed,
            modes={which: value for which, value in modes.items() if which not in known or known[which] != value},
            dropped=tuple(self.dropped),
            autocast=str(torch.get_autocast_dtype("cpu"))[6:] if torch.is_autocast_enabled("cpu") else "",
            used=b"" if len(calls) == len(self._layers) else bytes(n in calls for n in range(len(self._layers))),
        )
        self.dropped.clear()
        batch, token = _StagedBatch(self, stages, self.count, parts), self._anchor
        learning = [p for p in parameters_of(layers[len(mine) :]) if p.requires_grad and not is_remote(p)]
        expected: Tensor | None = None
        with self._waiting(), stages as (ahead, behind), out_of_checkpoint():
            for part, (x, *others) in enumerate(pieces):
                sent = [compute(mine, x, others), *others]
                wanted, values = bytes(tensor.requires_grad for tensor in sent), [tensor.detach() for tensor in sent]
                if before is not None and not part:
                    expected = self._replayed(before, replace(note, wanted=wanted), values)
                ahead.send(replace(note, part=part, wanted=wanted), values)
                if trains:
                    token = _MicroBatch.apply(batch, token, len(sent), *sent, *([] if part else learning))  # type: ignore[no-untyped-call]
            outputs = [_checked(*behind.receive())[1][0] for _ in range(parts)]
            self._modes = modes
            output: Tensor = _Whole.apply(batch, token, outputs)  # type: ignore[no-untyped-call]
        if before is not None and not _are_close(expected, outputs[0]):
            self._always_anew = True
            self._tell(
                warning(
                    f"in batch {self.count} or before, the script has changed something that layers in other processes "
                    "read, and they computed with the old value",
                    why="these processes are copies of the worker. From now on they are started anew for each batch",
                    fix="pass what changes to the layers as an argument",
                )
            )
        return output

    def _begin(self) -> tuple[Any, Any]:
        """Returns (the stages for this batch, the previous stages). The first is None if the worker must compute alone.

        Forked stages can miss a change that the script makes to its state. To detect this, new stages are forked at
        batches 2, 4, 8, ..., and the previous stages compute one micro-batch for comparison. For all other batches, the
        second value is None.
        """
        if self._stages is None:
            self._stages = ForkedStages(self._layers, self._bounds)
        if self._unread:  # the last backward pass failed, so the stages must be restarted
            self._stages.close()
            self._unread = 0
        self.count += 1
        is_due = self._remote is None and self.count & (self.count - 1) == 0
        before = self._stages.running if is_due and self._stages.pids and not self._always_anew else None
        stages, changed = self._stages.stages_for_batch(anew=is_due or self._always_anew)
        if changed:
            if stages is None:
                self._tell_of(changed, "it needs a gradient, so these batches are not computed in parallel")
            elif stages is self._remote:
                self._tell_of(changed, "the processes on other hosts still compute with the old value")
            elif self._changed_at == self.count - 1:
                self._tell_of(changed, "the processes that compute layers are started anew for each batch")
            self._changed_at = self.count
        return stages, None if changed else before

    def _tell_of(self, changed: str, why: str) -> None:
        if not self._is_told:
            self._is_told = True
            what = f"the model's layers read {changed}, which changes between batches"
            self._tell(warning(what, why=why, fix="pass it to the layers as an argument"))

    def _replayed(self, stages: Any, note: TensorHeader, tensors: list[Tensor]) -> Tensor | None:
        """Runs one micro-batch through ``stages`` for comparison. Returns the output, or None if a stage fails.
        Restores the layers' buffers afterwards."""
        before = [buffer.clone() for buffer in self._stages.buffers]
        with stages as (ahead, behind):
            ahead.send(note, tensors)
            answer, outputs = behind.receive()
        with torch.no_grad():
            for buffer, value in zip(self._stages.buffers, before, strict=True):
                buffer.copy_(value)
        return None if answer.failure else outputs[0]

    def send_back(self, batch: _StagedBatch, gradient: Tensor) -> None:
        """Sends the gradient of a batch's output to the last stage, in micro-batches, from last to first."""
        if torch.is_grad_enabled() or batch.is_done:
            what = "two backward passes of a batch" if batch.is_done else "a gradient of gradients"
            raise ConfigError(
                f"a layout does not allow {what}",
                why="the processes free a batch's activations after its backward pass",
                fix="add the losses and call backward() once, or run without --layout",
            )
        if self._remote is not None and not torch._C._will_engine_execute_node(get_gradient_edge(self._anchor).node):
            raise ConfigError(
                "a layout over several hosts cannot compute gradients of selected tensors only",
                why="each host adds the gradients of its own parameters to parameter.grad",
                fix="call loss.backward(), or run without --layout",
            )
        batch.is_done, self._unread, fresh = True, batch.parts, self._stages.fresh()
        pieces = gradient.tensor_split(batch.parts) if batch.parts > 1 else [gradient]
        with batch.stages as (_, behind):
            for number, piece in enumerate(reversed(pieces)):
                behind.send(TensorHeader(batch.call, number, batch.parts, fresh=b"" if number else fresh), [piece])

    def receive_back(self, batch: _StagedBatch) -> tuple[list[Tensor], dict[Tensor, Tensor]]:
        """Waits for one micro-batch's backward pass through the stages. Returns the gradients of the first stage's
        inputs, and the gradients of the stages' parameters. The latter are empty until the last micro-batch."""
        with self._waiting(), batch.stages as (ahead, _):
            note, tensors = _checked(*ahead.receive())
        self._unread -= 1
        return tensors, {} if self._unread else self._stages.gradients(note.got)


class _StagedBatch:
    """A batch whose activations the stages keep until its backward pass, or until autograd frees its graph."""

    def __init__(self, its: StagePasses, stages: Any, call: int, parts: int) -> None:
        self.its, self.stages, self.call, self.parts, self.is_done = its, stages, call, parts, False

    def __del__(self) -> None:
        self.its.dropped.append(self.call)


class _MicroBatch(torch.autograd.Function):
    """Autograd node for a micro-batch that was sent to the first stage. Its backward pass waits for that stage's
    gradients.

    Autograd runs the newest nodes first. So the worker runs backward through its own layers for this micro-batch while
    the stages work on the next one. ``token``: a dummy tensor that orders the backward pass, so that the output's
    gradient is sent to the stages first. ``tensors``: the ``sent`` inputs of the first stage, then the stages'
    parameters.
    """

    @staticmethod
    def forward(ctx: Any, batch: _StagedBatch, token: Tensor, sent: int, *tensors: Tensor) -> Tensor:
        ctx.batch, ctx.sent, ctx.parameters = batch, sent, tensors[sent:]
        return torch.zeros(())

    @staticmethod
    def backward(ctx: Any, token: Tensor) -> Any:
        gradients, of_stages = ctx.batch.its.receive_back(ctx.batch)
        left, wanted = iter(gradients), ctx.needs_input_grad[3 : 3 + ctx.sent]
        back = [next(left) if place == 0 or wants else None for place, wants in enumerate(wanted)]
        return None, token, None, *back, *map(of_stages.get, ctx.parameters)


class _Whole(torch.autograd.Function):
    """Autograd node that concatenates the last stage's micro-batch outputs. Its backward pass sends the gradient to the
    last stage."""

    @staticmethod
    def forward(ctx: Any, batch: _StagedBatch, token: Tensor, outputs: list[Tensor]) -> Tensor:
        ctx.batch = batch
        return torch.cat(outputs) if len(outputs) > 1 else outputs[0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        ctx.batch.its.send_back(ctx.batch, gradient)
        return None, torch.zeros(()), None


def micro_batches(given: Sequence[Tensor], by_sample: Sequence[bool] | None, parts: int) -> list[tuple[Tensor, ...]]:
    """Splits the layers' input tensors ``given`` into at most ``parts`` micro-batches. ``by_sample`` tells for each
    tensor after the first whether its first dimension is the batch; other tensors go whole to every micro-batch. If
    ``by_sample`` is None, the batch is not split."""
    rows = 1 if by_sample is None else len(given[0])
    parts = max(min(parts, rows), 1)
    # For each tensor, whether to split it. Has surplus items if the model has skipped layers.
    flags = [True, *(by_sample or [False] * len(given[1:]))]
    pieces = [
        tensor.tensor_split(parts) if parts > 1 and flag and len(tensor) == rows else [tensor] * parts
        for tensor, flag in zip(given, flags, strict=False)
    ]
    return list(zip(*pieces, strict=True))


def _checked(note: TensorHeader, tensors: list[Tensor]) -> tuple[TensorHeader, list[Tensor]]:
    if note.failure:
        what = note.failure.strip().rpartition("\n")[2]
        raise RuntimeError(f"{what}\n\nIn the process that computes this layer:\n{note.failure}")
    return note, tensors


def _are_close(one: Tensor | None, other: Tensor) -> bool:
    """True if these results of one computation differ by rounding at most, or if training has diverged."""
    if one is None or one.shape != other.shape or one.dtype != other.dtype:
        return False
    if torch.equal(one, other):
        return True
    scale = float(other.abs().max())
    return not math.isfinite(scale) or float((one - other).abs().max()) <= 100 * torch.finfo(one.dtype).eps * scale
