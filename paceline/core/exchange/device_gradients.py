"""Averages gradients on the devices that hold them, then calls the script's own ``optimizer.step``."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import nn, optim

from paceline.core.exchange import data_access
from paceline.core.exchange.clip_coef import ClippingFactor
from paceline.core.exchange.norms import dense, norm_of
from paceline.core.exchange.overlapped_allreduce import Buckets, OverlappedAllReduce
from paceline.core.exchange.replica import Replica
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params import optimizers


class DeviceGradients:
    """The gradients of ``parameters`` on one worker, with flat copies that are averaged by collectives."""

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        optimizer: optim.Optimizer,
        replica: Replica,
        memory: OptimizerMemory,
        rank: int,
    ) -> None:
        self.own_step: Callable[[], Any] = lambda: None  # ``optimizer.step`` as it was before run.wrap
        self._parameters, self._optimizer, self._replica, self._memory = parameters, optimizer, replica, memory
        self._rank = rank
        self.early = OverlappedAllReduce(parameters)
        # Two masks with a byte per parameter. ``_given``: 1 if any worker has a gradient for the parameter.
        # ``_chosen``: 1 if any worker includes it in the gradient norm.
        self._given = self._chosen = b""
        self._is_alone = False  # True if no other worker is in this step: the average is this worker's gradient
        self._is_measured = False  # True if the gradients were averaged to compute their norm, before the step
        self.clipping = ClippingFactor(self._is_scaled_by)
        # Each gradient and its ``_version`` when the norm was last computed.
        self._marks: list[data_access.GradientMark | None] = []
        # Snapshot after the last step, to detect whether the script modifies parameters: (each parameter's
        # ``_version``, number of ``.data`` accesses, each parameter's norm).
        self._after_step: tuple[list[int], int, list[float]] = [], 0, []
        self.loads = 0  # how many loaded checkpoints this worker's optimizer state includes
        # Parameter index -> new values, if a script has modified the parameter between two steps.
        self._edits: dict[int, torch.Tensor] = {}

    # --- the script's gradients ---

    def is_finite(self) -> bool:
        """True if all values are finite. Waits for the device, and records which parameters have a gradient."""
        gradients = [parameter.grad for parameter in self._parameters]
        self._replica.write_mask(bytes(gradient is not None for gradient in gradients))
        given = [dense(gradient) for gradient in gradients if gradient is not None]
        # Try the 2-norm first: on a CPU it is ten times as fast as the maximum norm. It can overflow, though.
        return math.isfinite(norm_of(given, 2.0)) or math.isfinite(norm_of(given, math.inf))

    def measured(self) -> None:
        """Called when the workers have averaged the gradients for their norm."""
        gradients = [parameter.grad for parameter in self._parameters]
        self._marks = [None if gradient is None else data_access.GradientMark.of(gradient) for gradient in gradients]
        self.clipping.measured(usable=self._is_measured)

    def _is_scaled_by(self, factor: torch.Tensor | None) -> bool:
        """True if the gradients are unchanged since their norm was computed, except for clipping.

        No copy is kept to compare with, so this counts in-place writes: clipping writes each gradient once.
        """
        return self._is_measured and all(
            parameter.grad is None if mark is None else mark.is_of(parameter.grad, writes=int(factor is not None))
            for parameter, mark in zip(self._parameters, self._marks, strict=True)
        )

    def take_factor(self) -> float | None:
        """Returns the clipping factor if the script has only clipped the gradients since the last norm, else None."""
        factor, self._marks = self.clipping.find(), []
        self.clipping.forget()
        return factor

    # --- what scripts change in their parameters between two steps ---

    def write_edits(self, number: int) -> None:
        """Flags in shared memory the parameters that the script may have modified before step ``number``."""
        versions, uses, norms = self._after_step
        now = [parameter._version for parameter in self._parameters]
        mask = bytes(new != old for new, old in zip(now, versions, strict=True))
        if data_access.uses() != uses:  # changes through ``data`` do not raise ``_version``
            norms = norms or [math.nan] * len(now)
            found = zip(mask, self._replica.fingerprint(), norms, strict=True)
            mask = bytes(is_changed or new != old for is_changed, new, old in found)
        if any(mask):
            edits = self._memory.slots[self._rank].edits
            edits.mask[:] = mask
            edits.publish(number)

    def _edited(self, number: int, members: Sequence[int]) -> dict[int, torch.Tensor]:
        """Returns the tensors to all-reduce, by parameter index, to broadcast parameters that a script has modified.

        The first worker in ``members`` that has modified any contributes its new values; the others contribute zeros.
        """
        slots = self._memory.slots
        first = next((worker for worker in members if slots[worker].has_edits(number)), None)
        if first is None:
            return {}
        changed = [parameter for parameter, mask in enumerate(slots[first].edits.mask) if mask]
        is_own = first == self._rank
        values = [self._parameters[index].detach().flatten() for index in changed]  # NCCL refuses transposed tensors
        return {
            i: value.clone() if is_own else torch.zeros_like(value) for i, value in zip(changed, values, strict=True)
        }

    def _note_parameters(self, *, norms: bool) -> None:
        """Remembers each parameter's ``_version`` and, with ``norms``, its norm, to detect changes by the script."""
        versions = [parameter._version for parameter in self._parameters]
        self._after_step = versions, data_access.uses(), self._replica.fingerprint() if norms else []

    # --- methods that GroupRounds calls ---

    def read_masks(self, round_: int, members: tuple[int, ...]) -> None:
        slots = [self._memory.slots[worker] for worker in members]
        self._chosen = _union([slot.chosen for slot in slots])
        self._given = _union([slot.mask for slot in slots if slot.weight(round_) >= 0])

    def average(self, round_: int, members: tuple[int, ...], share: float | None, add_up: Callable[[Any], Any]) -> None:
        """All-reduces the gradients, each multiplied by ``share``, which is None if backward has averaged them."""
        self._is_alone, self._is_measured, self._edits = len(members) == 1, False, {}
        if self._is_alone:
            return
        self._edits = self._edited(round_, members)
        edits = list(self._edits.values())
        if share is None:
            add_up(edits)
            return
        for bucket in range(len(self.buckets.flat)):
            self.buckets.fill(bucket, share)
        add_up([*self.buckets.flat, *edits])

    def expect(self, share: float, start: Callable[[Any], None]) -> None:
        self.early.expect(self.buckets, share, start)

    def drop(self) -> None:
        """Discards the gradient buckets, since unfinished all-reduces may still write to them."""
        self.early.reset_buckets()
        vars(self).pop("buckets", None)

    @cached_property
    def buckets(self) -> Buckets:
        return Buckets(self._parameters)

    def apply_average(self, round_: int, contributors: tuple[int, ...]) -> None:
        slots = [self._memory.slots[worker] for worker in contributors]
        counted = [slot for slot in slots if slot.weight(round_) >= 0]
        with torch.no_grad():
            for index, value in self._edits.items():
                self._parameters[index].copy_(value.view(self._parameters[index].shape))
            if counted and not self._is_alone:
                self._show_average(counted[0].factor(round_))
        self._is_measured, self._edits = False, {}
        if self.loads < self._memory.loads[0]:  # only another worker's script has loaded the newest checkpoint
            self._take_state()
        if counted:
            self.own_step()
        self.early.reset_buckets()
        self._note_parameters(norms=data_access.uses() > 0)

    def _show_average(self, factor: float) -> None:
        """Sets the script's gradients to the average."""
        if self._is_measured and factor != 1.0:
            torch._foreach_mul_(self.buckets.flat, factor)
        there, averages, is_given = [], [], False
        for index, (parameter, view) in enumerate(zip(self._parameters, self.buckets.views, strict=True)):
            if not self._given[index]:
                parameter.grad = None
            elif parameter.grad is None or parameter.grad.is_sparse or view.is_cpu:
                parameter.grad = view
                is_given = True
            else:
                there.append(parameter.grad)
                averages.append(view)
        if there:
            torch._foreach_copy_(there, averages)
        # ``.grad`` now points into the buckets and the script may keep it, so the next step needs new buckets.
        if is_given:
            del self.buckets

    def norm_of_average(self, order: float) -> float:
        self._is_measured = True
        values = [parameter.grad for parameter in self._parameters] if self._is_alone else self.buckets.views
        parts = [value for i, value in enumerate(values) if value is not None and self._chosen[i]]
        return norm_of(parts, order)

    def store(self) -> None:
        self._replica.publish_parameters()
        self._replica.publish_state(self._optimizer)
        self._replica.wait_for_device()

    def load_stored(self) -> None:
        self._replica.pull()
        self._take_state()
        self._note_parameters(norms=True)

    def _take_state(self) -> None:
        self.loads = self._memory.loads[0]
        states = ((parameter, self._memory.state.view(index)) for index, parameter in enumerate(self._parameters))
        optimizers.load_state(self._optimizer, ((parameter, state) for parameter, state in states if state))


def _union(masks: Sequence[memoryview[int]]) -> bytes:
    return bytes(map(max, *masks)) if len(masks) > 1 else bytes(masks[0]) if masks else b""
