"""Checks after 2, 5 and 20 epochs that all workers compute the same gradient from the same samples.

A script may keep state from its own batches, such as loss weights derived from earlier losses. In a single process,
that state would come from all batches. Each worker forks a copy, which takes two steps on the same samples, and the
launcher compares the workers' gradients. The difference between one worker's two steps measures the noise from the
script's own random numbers.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import nn

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.fingerprint import fingerprint_of_batch
from paceline.core.data.seeds import seed_all
from paceline.core.process.run_in_fork import CRASHED, ScriptFork, forked
from paceline.core.variables.attributes import attributes_of
from paceline.core.variables.frames import running_scopes
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.extensions.first_step.detach_files import cut_off, give_up_for
from paceline.extensions.first_step.first_step import EPOCHS, FirstStep
from paceline.extensions.first_step.forked_script import (
    CopyRecorder,
    is_training,
    own_tables,
    read_seen,
    reads_rows,
    why_no_copy,
)
from paceline.extensions.first_step.half_batches import BatchPart, MakeBatch, batches
from paceline.protocol.messages import SameSamples

_LIMIT_S = 5.0
_TRIES = 3  # failed attempts in a row before the check gives up; a loop may not be for training
_SAMPLES = BatchPart(is_sorted=False)


class SameSampleGradient:
    """Computes this worker's gradient on samples common to all workers, and sends it to the launcher for comparison.
    Call it whenever the script begins to read a loader for training.
    """

    def __init__(
        self, worker: Worker, runtime: LocalRuntime, models: Sequence[nn.Module], first: FirstStep | None
    ) -> None:
        """``first``: the check of the first step. If that has already warned the user, this check is skipped."""
        self._worker, self._runtime, self._models, self._first = worker, runtime, models, first
        self._left, self._tries = set(EPOCHS), _TRIES
        self._record: CopyRecorder | None = None  # set only in the forked copy of the worker

    def __call__(self, sharder: BatchSharder) -> Iterator[Any] | None:
        """Runs the check if it is due. Returns None in the worker, and the script's batches in its forked copy."""
        if self._record is not None:
            return self._record.give(iter(()))
        epochs, left_out, first = self._runtime.progress.passes, self._runtime.left_out, self._first
        if epochs not in self._left or (first and (first.has_told or first.is_copy)):
            return None
        if left_out is not None and (left_out.asked_rank or left_out.has_partial_pass):
            return None
        if why_no_copy(self._worker, sharder) or not is_training(self._models):
            return None
        try:
            with forked() as copy:
                if not copy.pid:
                    return self._in_copy(sharder, copy)
                answer, why = copy.answer(time.monotonic() + _LIMIT_S), copy.reason()
        except OSError as error:
            answer, why = b"", f"no copy could be started: {error.strerror}"
        self._runtime.progress.end_check()
        seen = read_seen(answer) if isinstance(answer, bytes) else None
        if seen is None:
            self._tries -= 1
            if isinstance(answer, str) or not self._tries:
                self._left.clear()  # give up: later checks would fail or time out as well
                if first is not None:
                    first.tell_unchecked(epochs, answer if isinstance(answer, str) else why or CRASHED)
            return None
        self._left.remove(epochs)
        self._tries = _TRIES
        if seen.later:
            total, again = (np.sum([*sums.values()], 0) for sums in (seen.stepped, seen.later))
            noise = float(np.linalg.norm(total - again))
            self._runtime.context.channel.send(SameSamples(epochs, seen.mark, total.tolist(), noise))
        return None

    def _in_copy(self, sharder: BatchSharder, copy: ScriptFork) -> Iterator[Any]:
        try:
            cut_off(copy, writes=False, reads_rows=reads_rows(self._worker))
            own_tables(self._worker, self._models)
            _seed_alike()
            made: list[MakeBatch] = []

            def choose(make: MakeBatch) -> BatchPart:
                made.append(make)
                return _SAMPLES

            given = batches(sharder, choose)
            first = next(given)
            mark = fingerprint_of_batch(first[0])
            self._record = CopyRecorder(
                self._worker, self._models, copy.pipe, mark=mark, later=partial(made[0], _SAMPLES)
            )
        except BaseException as error:  # noqa: BLE001  of the data set or the collate_fn
            give_up_for(error)
        yield from self._record.give(chain([first], given))


def _seed_alike() -> None:
    """Seeds all random generators, also the script's own: it may choose at random what to do with each batch."""
    seed_all(0)
    holders = [value for scope in running_scopes().values() for value in scope.read().values()]
    holders += [part for one in holders for part in (attributes_of(one) or {}).values()]  # such as those of ``self``
    for holder in holders:
        for item in (holder, *(attributes_of(holder) or {}).values()):
            match item:
                case torch.Generator():
                    item.manual_seed(0)
                case random.Random() | np.random.RandomState():
                    item.seed(0)
                case np.random.Generator():
                    item.bit_generator.state = type(item.bit_generator)(0).state
