"""Starts the all-reduce of gradients while backward still computes others, as DDP does. The rules are in
``protocol/overlap_rules.py``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import nn

from paceline.core.exchange import data_access
from paceline.core.exchange.norms import dense
from paceline.core.params.flat_layout import dense_stride

_BUCKET_BYTES = 25 << 20  # DDP's default, 25 MiB
_FIRST_BYTES = 1 << 20  # as DDP: the first bucket is small, so that its all-reduce begins early


class Buckets:
    """Flat tensors into which gradients are copied for the all-reduce, like DDP's buckets.

    A bucket holds gradients of one dtype and device. The last parameters come first, as backward reaches them first.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self.flat: list[torch.Tensor] = []
        self.members: list[list[int]] = []  # for each bucket, the indices of its parameters
        self.views: list[torch.Tensor] = [torch.empty(0)] * len(parameters)  # each parameter's part of its bucket
        kind, size = None, 0
        for index in reversed(range(len(parameters))):
            parameter = parameters[index]
            most = _BUCKET_BYTES if len(self.members) > 1 else _FIRST_BYTES
            if (parameter.dtype, parameter.device) != kind or size >= most:
                self.members.append([])
                kind, size = (parameter.dtype, parameter.device), 0
            self.members[-1].append(index)
            size += parameter.numel() * parameter.element_size()
        for members in self.members:
            sizes = [parameters[index].numel() for index in members]
            flat = torch.empty(sum(sizes), dtype=parameters[members[0]].dtype, device=parameters[members[0]].device)
            self.flat.append(flat)
            for index, part in zip(members, flat.split(sizes), strict=True):
                self.views[index] = part.as_strided(parameters[index].shape, dense_stride(parameters[index]))

    def fill(self, bucket: int, share: float) -> None:
        """Copies gradients into the bucket, multiplied by ``share``, this worker's fraction of the global batch.

        A parameter without a gradient gets zeros. If ``share`` is 0, the whole bucket gets zeros.
        """
        with torch.no_grad():
            members = self.members[bucket]
            given = {i: dense(gradient) for i in members if (gradient := self._parameters[i].grad) is not None}
            if not share or len(given) < len(members):
                self.flat[bucket].zero_()
            if share and given:
                torch._foreach_copy_([self.views[i] for i in given], list(given.values()))
                self.flat[bucket].mul_(share)


class OverlappedAllReduce:
    """Hooks into backward and starts the all-reduce of each gradient bucket as soon as the bucket is complete.

    It does so only in steps for which ``expect`` was called.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        # Parameter index -> its gradient and the gradient's ``_version`` right after backward.
        self._came: dict[int, data_access.GradientMark] = {}
        self._is_once = True  # False if a parameter got gradients from several backward passes since the last step
        self._expected: set[int] = set()  # parameters that had a gradient in the last step
        self._buckets: Buckets | None = None
        self._started = 0  # the number of buckets whose all-reduce was started
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(lambda _, index=index: self._accumulated(index))
            for index, parameter in enumerate(parameters)
            if parameter.requires_grad and parameter.is_leaf
        ]

    def remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _accumulated(self, index: int) -> None:
        gradient = self._parameters[index].grad
        if index in self._came or gradient is None:
            self._is_once = False
            return
        data_access.watch_gradient(gradient)
        self._came[index] = data_access.GradientMark.of(gradient)
        if self._buckets is not None and self._is_once and index in self._expected:
            members = self._buckets.members
            while self._started < len(members) and self._has_come(members[self._started]):
                self._buckets.fill(self._started, self._share)
                self._start_next()

    def _has_come(self, members: Sequence[int]) -> bool:
        return all(index in self._came or index not in self._expected for index in members)

    def _start_next(self) -> None:
        assert self._buckets is not None
        self._start(self._buckets.flat[self._started])
        self._started += 1

    def is_final(self) -> bool:
        """True if each gradient comes from a single backward pass and was not modified since."""
        return self._is_once and all(
            parameter.grad is None if (came := self._came.get(index)) is None else came.is_of(parameter.grad)
            for index, parameter in enumerate(self._parameters)
        )

    def has_started(self) -> bool:
        """True if every bucket's all-reduce has started, and exactly the expected parameters got gradients."""
        return (
            self._buckets is not None
            and self._started == len(self._buckets.members)
            and self._came.keys() == self._expected
        )

    def start_rest(self) -> None:
        """Starts the all-reduce of the remaining buckets, filled or not, to match calls by the other workers."""
        while self._buckets is not None and self._started < len(self._buckets.members):
            self._start_next()
        self._buckets = None  # keeps backward from writing to buckets that are being all-reduced

    def reset_buckets(self) -> None:
        """Prepares for the next step. Backward starts no all-reduce before the next ``expect``."""
        self._expected = set(self._came)
        self._came, self._is_once, self._buckets, self._started = {}, True, None, 0

    def expect(self, buckets: Buckets, share: float, start: Callable[[torch.Tensor], None]) -> None:
        """Makes the next backward pass fill ``buckets`` with gradients x ``share``, and call ``start`` on each."""
        self._buckets, self._share, self._start = buckets, share, start
