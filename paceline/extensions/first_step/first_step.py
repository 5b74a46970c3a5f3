"""Compares the script's first gradients with those of one process, before worker 0 trains on its first batch.
The comparison is repeated before later epochs, in which the script may have another loss.

worker 0      next(loader) ── waits ──────────────────────────────────────── warns ── trains on its first batch
                 └─ fork ── reads samples ── waits ── waits ── waits ── compares the three gradients
copies                            ├─ fork ── the script's loop goes on with a whole batch ── ends at step()
                                  ├─ fork ── ... with one half ── step() ── with one half ── ends at step()
                                  └─ fork ── ... with the other half ── step() ── with one half ── ends at step()

In a copy, step() changes no parameter. So the last gradients of the two halves are equal, unless the script keeps
something from batch to batch, such as an average of rewards. Each worker would keep its own.
"""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any

import msgspec
from torch import nn

from paceline.core.advice.not_compared import not_compared
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.process.run_in_fork import CRASHED, ScriptFork, fork_with_pipe, forked, give_up
from paceline.core.steps.worker_progress import Progress
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, warning
from paceline.extensions.first_step.detach_files import NOT_ISOLATED, cut_off, give_up_for
from paceline.extensions.first_step.forked_script import (
    BATCH_NORM,
    EVALUATES,
    NO_BACKWARD,
    CopyRecorder,
    is_training,
    own_tables,
    read_seen,
    reads_rows,
    reseed_generators,
    why_no_copy,
)
from paceline.extensions.first_step.gradients import Finding, GradientSketch, carries, exceeds_rounding, judge, size_of
from paceline.extensions.first_step.half_batches import (
    FIRST,
    OTHERS,
    SECOND,
    SWAPPED,
    WHOLE,
    BatchPart,
    MakeBatch,
    batches,
    has_unequal_lengths,
)
from paceline.extensions.first_step.inherited import reopen_files
from paceline.extensions.first_step.warning_texts import WarningText, words_for
from paceline.paces import Sync

_LIMIT_S = 20.0  # time limit in seconds for all attempts of the check together
_QUICK_S = 3.0  # a comparison that has taken less is repeated with another batch
_BY_LENGTH = ("mixes", "weights")  # the findings that samples of unequal length can cause
_TRIES = 3  # number of loops over a loader in which the check is tried; the first ones may not be for training
_NOT_TRAINING = (EVALUATES, NO_BACKWARD)
EPOCHS = (2, 5, 20)  # epochs after which gradients are always compared; about 0.2 s each for a small model
_TIME_SHARE = 0.01  # the comparison is repeated after other epochs if it takes at most this share of the time
_LEAST_SIZE = 1e-3  # a gradient that has shrunk below this share of the first one may be mostly rounding


class Result(msgspec.Struct):
    """The outcome of the first-step check. ``told``: the warning for the user, if any. ``unknown``: the reason if the
    gradients could not be compared, else "". ``size``: the norm of the whole batch's gradient.
    """

    told: WarningText = WarningText()
    unknown: str = ""
    size: float = 0.0


@dataclass(frozen=True)
class _CopyStarted(Exception):
    """Raised in a newly forked copy of the worker, to leave the comparing code and continue the script. ``still``: True
    if batch norm must use its running statistics.
    """

    part: BatchPart
    still: bool
    answer: int  # file descriptor of the pipe through which the copy sends its gradients
    later: BatchPart | None  # the samples that the script gets after its first step; None to exit at that step


class FirstStep:
    """Checks on worker 0 that averaged gradients equal those of single-process training. Call it whenever the
    script begins to read a wrapped loader. ``tell``: shows a message; gets its text and its kind, such as "alarm".
    """

    def __init__(self, worker: Worker, models: Sequence[nn.Module], tell: Callable[[str, str], None]) -> None:
        self._worker, self._models, self._tell, self._left = worker, models, tell, _TRIES
        self._took_s = self._ended_s = 0.0  # how long the last comparison took, and when it ended
        self._epochs = 0  # how many epochs were finished at the last comparison
        self._first_size = 0.0  # the norm of the first gradient
        self._compared: Callable[[], BatchSharder | None] = lambda: None  # a weak reference to the first step's loader
        self.has_told = False  # True if the user was warned
        self.has_compared = self._has_stepped = self._has_told_unchecked = False
        self._why_not = "the script took its first step outside of a loop over a wrapped loader"
        self._copy: _CopyStarted | None = None  # set only in a forked copy of the worker: that copy's task
        self._record: CopyRecorder
        self._fork: ScriptFork  # set only in the forked process that compares gradients

    def __call__(self, sharder: BatchSharder) -> Iterator[Any] | None:
        """Runs the check, which may take seconds. Returns None in worker 0; in a forked copy of the worker, returns the
        batches for the script. With ``--check-first-step error``, raises ConfigError if the gradients differ.
        """
        if self._copy is not None:
            return self._record.give(batches(sharder, self._choose))
        is_later = self.has_compared
        if not (self._is_due_again(sharder) if is_later else self._left):
            return None
        if why := why_no_copy(self._worker, sharder):
            self._why_not = why
            return None
        if self._has_stepped and not is_later and not is_training(self._models):
            return None  # before the first step, a copy finds out whether the loop calls model.train() itself
        result = self._attempt(sharder)
        if not isinstance(result, Result):
            return result
        if is_later:
            self._report_later(result)
        elif not result.unknown:
            self._report(result, sharder)
        else:
            self._why_not = result.unknown
            if self._left and (self._has_stepped or result.unknown not in _NOT_TRAINING):
                self._left -= 1
        return None

    @property
    def is_copy(self) -> bool:
        """True in a copy of the worker that this check has forked."""
        return self._copy is not None

    def _is_due_again(self, sharder: BatchSharder) -> bool:
        """True if the comparison is to be repeated before this epoch, since the script may have changed its loss."""
        worker, epochs = self._worker, self._progress.passes
        if self.has_told or worker.runtime.finished or not self._left or not isinstance(worker.job.pace, Sync):
            return False
        if epochs <= self._epochs or not (is_training(self._models) or sharder is self._compared()):
            return False
        is_cheap = self._took_s < _TIME_SHARE * (time.monotonic() - self._ended_s)
        return is_cheap or epochs in EPOCHS

    def _attempt(self, sharder: BatchSharder) -> Result | Iterator[Any]:
        """Compares in forked copies. Returns the result in the worker, and the script's batches in a copy."""
        result, begun_s = Result(), time.monotonic() - (0.0 if self.has_compared else self._took_s)
        for writes in (False, True):  # first try without allowing file writes: isolating them takes 0.3 s longer
            try:
                with forked() as copy:
                    if not copy.pid:
                        self._fork = copy
                        return self._in_copy(sharder, writes=writes)
                    answer, why = copy.answer(until_s=begun_s + _LIMIT_S), copy.reason()
            except OSError as error:
                answer = f"no copy could be started: {error.strerror}"
            self._ended_s = time.monotonic()
            self._took_s = self._ended_s - begun_s
            if writes and why.startswith(NOT_ISOLATED):
                break  # the first attempt has the reason that concerns the script
            result = Result(unknown=answer) if isinstance(answer, str) else _decoded(answer, why)
            if isinstance(answer, str):
                self._left = 0
            if not self._left or result.unknown in ("", *_NOT_TRAINING):
                break
        return result

    def before_step(self) -> None:
        """Says why nothing was compared, if so. Call it before the worker's first step. Raises ConfigError."""
        self._has_stepped = True
        if not self.has_compared:
            tell_not_compared(self._worker, self._why_not, self._tell)

    def _report(self, result: Result, sharder: BatchSharder) -> None:
        told, self._first_size, self._compared = result.told, result.size, weakref.ref(sharder)
        self.has_compared, self._left, self._epochs = True, _TRIES, self._progress.passes
        if told.what and self._worker.job.check_first_step == "error":
            raise ConfigError(told.what, why=told.why, fix=told.fix)
        if told.what:
            self.has_told = True
            self._tell(warning(told.what, why=told.why, fix=told.fix), "alarm")
        how = "not as in one process" if told.what else "as in one process"
        self._tell(f"first step {how}, compared in {self._took_s:.1f} s", "compared")

    def _report_later(self, result: Result) -> None:
        told, epochs = result.told, self._progress.passes
        self._progress.end_check()
        if result.unknown in _NOT_TRAINING:
            return
        self._epochs, self._left = epochs, max(self._left - 1, 0) if result.unknown else _TRIES
        if told.what:
            self.has_told = True
            self._tell(warning(f"in epoch {epochs + 1}, {told.what}", why=told.why, fix=told.fix), "alarm")
        elif result.unknown:
            self.tell_unchecked(epochs, result.unknown)

    def tell_unchecked(self, epochs: int, why: str) -> None:
        """Says, once, that a check after the first step has failed."""
        if self.has_compared and not self._has_told_unchecked:
            self._has_told_unchecked = True
            self._tell(f"workers' gradients not compared after epoch {epochs}: {why}", "unchecked")

    @property
    def _progress(self) -> Progress:
        runtime = self._worker.runtime
        assert isinstance(runtime, LocalRuntime), "only workers beside the coordinator are copied"
        return runtime.progress

    def _in_copy(self, sharder: BatchSharder, *, writes: bool) -> Iterator[Any]:
        """Runs in the fork of worker 0 that compares gradients. That process forks further copies, and only in those
        does this generator yield batches to the script.
        """
        try:
            cut_off(self._fork, writes=writes, reads_rows=reads_rows(self._worker))
            own_tables(self._worker, self._models)
            given = batches(sharder, self._choose)
            first = next(given)
        except StopIteration:
            give_up("the loader gave a copy of the script no batch")
        except BaseException as error:  # noqa: BLE001  of the data set or the collate_fn
            give_up_for(error)
        yield from self._record.give(chain([first], given))

    def _choose(self, make: MakeBatch) -> BatchPart:
        """Returns the part of the batch that the script gets in this forked copy.

        The first call runs the comparison, which forks the copies. It returns only in them; the comparing process
        exits.
        """
        if self._copy is None:
            try:
                result = self._compare(make)
            except _CopyStarted as copy:
                self._copy = copy
                later = None if copy.later is None else partial(make, copy.later)
                self._record = CopyRecorder(self._worker, self._models, copy.answer, still=copy.still, later=later)
                self._record.is_whole = copy.part.samples == WHOLE
                if copy.part.is_reseeded:
                    reseed_generators()
            else:
                with open(self._fork.pipe, "wb") as answer:
                    answer.write(msgspec.msgpack.encode(result))
                os._exit(0)
        return self._copy.part

    def _compare(self, make: MakeBatch) -> Result:
        """Forks copies that compute the gradients of a batch and of its halves, and compares these gradients. In each
        copy, raises _CopyStarted instead of returning.
        """
        has_norm = any(isinstance(layer, BATCH_NORM) for model in self._models for layer in model.modules())
        job, why, begun_s = self._worker.job, "", time.monotonic()
        # Try several ways to halve the batch: some scripts need a fixed batch size, and others divide by the number of
        # labels, which may be 0 in one half.
        for options in (
            BatchPart(),
            BatchPart(is_sorted=False),
            BatchPart(is_double=True),
            BatchPart(is_double=True, is_sorted=False),
        ):
            seen = _run_all(options, later=self._later())
            if seen is None:
                why = why or self._fork.reason() or CRASHED
                if why in _NOT_TRAINING:
                    break
                continue
            found = judge(*seen)
            if found.kind == "unknown":
                why = "the gradients are not finite"
                continue
            if found.kind == "equal" and time.monotonic() - begun_s < _QUICK_S:
                found, seen, options = _with_uniform_halves(options) or (found, seen, options)
            size = size_of(seen[0])
            is_rounding = size < _LEAST_SIZE * self._first_size or not exceeds_rounding(found, seen[0])
            if self.has_compared and found.kind != "writes" and is_rounding:
                return Result()
            if found.kind == "divisor" and not (job.split_batches or job.balance):
                found = Finding("equal")  # every worker's batch has the size by which the script divides
            if found.kind != "equal" and options.is_sorted and 0 in (seen[1].samples, seen[2].samples):
                continue  # with a custom sample count, a half may count as 0 samples and still have a gradient
            if found.kind != "equal" and not options.is_uniform:
                found = _without_noise(found, seen, options)
            is_norm = False
            if found.kind == "weights" and (usual := _run_all(replace(options, is_sorted=False))) is not None:
                found = _confirmed(found, judge(*usual))
            if found.kind == "equal" and carries(*seen[1:]):
                found = Finding("carries")
            if found.kind == "equal" and not self.has_compared and has_unequal_lengths(make, options):
                found = _with_other_padding(options) or found
            if found.kind == "mixes" and has_norm:
                still = _run_all(options, still=True)
                is_norm = still is not None and judge(*still).kind != "mixes"
            if found.kind == "mixes" and not is_norm and has_unequal_lengths(make, options):
                found = replace(found, kind="pads")
            told = words_for(found, is_batch_norm=is_norm, splits=job.split_batches, per_step=job.batches_per_step)
            return Result(told, size=size)
        return Result(unknown=why)

    def _later(self) -> str | None:
        """Returns which samples the script gets after its first step, to test whether it keeps state between batches.
        Returns None to skip that test.
        """
        assign = self._worker.job.assign
        if self.has_compared:
            return None
        if assign == "block" or any(
            isinstance(layer, nn.RNNBase) for model in self._models for layer in model.modules()
        ):
            return None  # with --assign block or an RNN, state between batches is expected
        # With --assign hash, a script may keep per-sample state, so test with samples that it has not seen.
        return OTHERS if assign == "hash" else FIRST


def tell_not_compared(worker: Worker, why: str, tell: Callable[[str, str], None]) -> None:
    """Says that the first step was not compared. With ``--check-first-step error``, raises ConfigError instead."""
    tell(not_compared(worker.job, why), "compared")


def _with_uniform_halves(
    options: BatchPart,
) -> tuple[Finding, tuple[GradientSketch, GradientSketch, GradientSketch], BatchPart] | None:
    """Compares again, with copies of one sample in each half. Returns the outcome only if samples clearly interact.

    A loss over the hardest half of a batch equals that of its halves whenever both have equally many hard samples.
    """
    options = replace(options, is_uniform=True)
    seen = _run_all(options)
    if seen is None or not (seen[1].samples and seen[2].samples):
        return None
    found = judge(*seen)
    if found.kind == "weights" and min(found.shares) < 1e-3:  # the loss has chosen one of the two samples
        found = replace(found, kind="mixes", names=tuple(seen[0].gradients))
    is_clear = found.kind == "mixes" and exceeds_rounding(found, seen[0])
    return (found, seen, options) if is_clear and _without_noise(found, seen, options).kind != "equal" else None


def _without_noise(
    found: Finding, seen: tuple[GradientSketch, GradientSketch, GradientSketch], options: BatchPart
) -> Finding:
    """Judges the gradients ``seen`` again, allowing for the noise that swapping the batch's halves shows.

    Swapping also changes a loss that depends on the order of the samples. So ``found`` stands if the difference is too
    large for rounding, and other random numbers do not change the gradient.
    """
    allowing = judge(*seen, _run(replace(options, samples=SWAPPED)))
    if allowing.kind == "equal" and found.kind == "mixes" and exceeds_rounding(found, seen[0]):
        again = _run(replace(options, is_reseeded=True))
        if again is not None and again.gradients == seen[0].gradients:
            return found
    return allowing


def _with_other_padding(options: BatchPart) -> Finding | None:
    """Compares again with a half of short samples and a half of long ones; returns None if that shows no difference.
    Halves that are sorted by label often have the same padded length.
    """
    options = replace(options, is_by_length=True)
    seen = _run_all(options)
    if seen is None or 0 in (seen[1].samples, seen[2].samples) or (found := judge(*seen)).kind not in _BY_LENGTH:
        return None
    found = _without_noise(found, seen, options)
    return found if found.kind in _BY_LENGTH else None


def _confirmed(weights: Finding, usual: Finding) -> Finding:
    """Cross-checks the finding that the loss is a weighted mean over the samples.

    ``weights``: that finding, from batch halves sorted by label. ``usual``: the finding from unsorted halves. A sorted
    half may have no label at all, and then a loss in which samples interact can look like a weighted mean.
    """
    if usual.kind == "mixes":
        return usual
    if abs(sum(weights.shares) - 1) < 1e-3:
        return replace(weights, names=tuple(one for one in weights.names if one in usual.names) or weights.names)
    return replace(weights, names=usual.names)


def _decoded(answer: bytes, reason: str) -> Result:
    return msgspec.msgpack.decode(answer, type=Result) if answer else Result(unknown=reason or CRASHED)


def _run_all(
    options: BatchPart, *, still: bool = False, later: str | None = None
) -> tuple[GradientSketch, GradientSketch, GradientSketch] | None:
    """Returns the script's gradients for a whole batch and for each half; None if the script takes no optimizer step.
    ``later``: the samples for a second step after each half.
    """
    found = []
    for samples in (WHOLE, FIRST, SECOND):
        after = None if later is None or samples == WHOLE else replace(options, samples=later)
        seen = _run(replace(options, samples=samples), still=still, later=after)
        if seen is None:
            return None
        found.append(seen)
    return found[0], found[1], found[2]


def _run(part: BatchPart, *, still: bool = False, later: BatchPart | None = None) -> GradientSketch | None:
    """Forks a copy of this process in which the script continues with ``part`` of its batch. Returns the gradients that
    the copy has computed, or None if it took no optimizer step. Raises _CopyStarted in the copy.
    """
    pid, pipe = fork_with_pipe()
    if not pid:
        reopen_files()  # each copy reads from the same positions
        raise _CopyStarted(part, still, pipe, later)
    with open(pipe, "rb") as answer:
        data = answer.read()
    os.waitpid(pid, 0)
    return read_seen(data)
