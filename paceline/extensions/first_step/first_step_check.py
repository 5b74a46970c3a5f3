"""Before worker 0 trains on its first batch, compares the script's gradients with those of single-process training. The
comparison is repeated before later epochs, since the script may change its loss.

worker 0      next(loader) ── waits ──────────────────────────────────────── warns ── trains on its first batch
                 └─ fork ── reads samples ── waits ── waits ── waits ── compares the three gradients
copies                            ├─ fork ── the script's loop goes on with a whole batch ── ends at step()
                                  ├─ fork ── ... with one half ── step() ── with one half ── ends at step()
                                  └─ fork ── ... with the other half ── step() ── with one half ── ends at step()

In a copy, step() changes no parameter. So both half-batch copies get the same second gradient, unless the script keeps
state between batches, such as an average of rewards. Such state would differ between workers.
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

from paceline.core.advice.first_step_notice import skipped_check_notice
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.process.run_in_fork import (
    CRASH_REASON,
    ScriptFork,
    exit_fork_with_reason,
    fork_from_script_copy,
    forked_script_copy,
)
from paceline.core.steps.worker_progress import WorkerProgress
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.worker import Worker
from paceline.errors import ConfigError, format_warning
from paceline.extensions.first_step.fork_isolation import exit_fork_with_error, isolate_fork
from paceline.extensions.first_step.fork_turns import take_turn_to_fork
from paceline.extensions.first_step.forked_script import (
    BATCH_NORM_CLASS,
    EVAL_LOOP_REASON,
    NO_BACKWARD_REASON,
    ForkGradientRecorder,
    cannot_fork_reason,
    clone_sparse_tables,
    decode_last_sketch,
    is_any_model_training,
    reseed_generators,
    uses_embedding_servers,
)
from paceline.extensions.first_step.gradient_sketches import (
    GradientSketch,
    WholeVsHalvesComparison,
    approximate_gradient_norm,
    compare_whole_to_halves,
    depends_on_previous_batch,
    exceeds_rounding_error,
)
from paceline.extensions.first_step.half_batches import (
    FIRST_HALF,
    SECOND_HALF,
    SWAPPED_HALVES,
    UNSEEN_SAMPLES,
    WHOLE_BATCH,
    MakeBatchFn,
    SampleSelection,
    has_unequal_sample_lengths,
    iter_selected_batches,
)
from paceline.extensions.first_step.warning_texts import WarningText, build_warning_text
from paceline.paces import Sync

_TIME_BUDGET_S = 20.0  # time limit in seconds for all attempts of the check together
_REPEAT_IF_FASTER_THAN_S = 3.0  # a comparison that took less time than this is repeated with another batch
_PADDING_RELATED_FINDINGS = ("mixes", "weights")  # the findings that samples of unequal length can cause
_MAX_ATTEMPTS = 3  # the check is tried in this many loader loops, since the first few may not be training loops
_NOT_TRAINING_REASONS = (EVAL_LOOP_REASON, NO_BACKWARD_REASON)
RECHECK_EPOCHS = (2, 5, 20)  # epochs after which gradients are always compared; about 0.2 s each for a small model
# After other epochs, the comparison is repeated only if it costs at most this fraction of the run time.
_MAX_RECHECK_TIME_FRACTION = 0.01
# Below this fraction of the first gradient's norm, a gradient may be mostly rounding noise.
_MIN_RELATIVE_GRAD_NORM = 1e-3


class FirstStepResult(msgspec.Struct):
    """The outcome of the first-step check. ``warning_text``: the warning for the user, if any. ``skip_reason``: the
    reason if the gradients could not be compared, else "". ``gradient_norm``: the norm of the whole batch's gradient.
    """

    warning_text: WarningText = WarningText()
    skip_reason: str = ""
    gradient_norm: float = 0.0


@dataclass(frozen=True)
class _ResumeScriptInFork(Exception):
    """Raised in a newly forked copy of the worker, to leave the comparing code and continue the script.
    ``should_freeze_batch_norm``: True if batch norm must use its running statistics.
    """

    sample_selection: SampleSelection
    should_freeze_batch_norm: bool
    result_fd: int  # file descriptor of the pipe through which the copy sends its gradients
    # The samples that the script gets after its first step; None to exit at that step.
    second_step_selection: SampleSelection | None


class FirstStepCheck:
    """Checks on worker 0 that averaged gradients equal those of single-process training. Call it whenever the script
    begins to read a wrapped loader. ``notify_user(text, kind)`` shows a message; the kind is "alarm", for example.
    """

    def __init__(self, worker: Worker, models: Sequence[nn.Module], notify_user: Callable[[str, str], None]) -> None:
        self._worker = worker
        self._models = models
        self._notify_user = notify_user
        self._attempts_remaining = _MAX_ATTEMPTS
        # How long the last comparison took, and when it ended.
        self._last_check_duration_s = 0.0
        self._last_check_end_s = 0.0
        self._epochs_at_last_check = 0  # how many epochs were finished at the last comparison
        self._first_gradient_norm = 0.0
        # A weak reference to the first step's loader.
        self._checked_sharder_ref: Callable[[], BatchSharder | None] = lambda: None
        self.has_warned = False
        self.has_compared_gradients = False
        self._has_stepped = False
        self._has_reported_skipped_recheck = False
        self._skip_reason = "the script took its first step outside of a loop over a wrapped loader"
        # Set only in a forked copy of the worker: that copy's task.
        self._script_fork_instructions: _ResumeScriptInFork | None = None
        self._gradient_recorder: ForkGradientRecorder
        self._comparison_fork: ScriptFork  # set only in the forked process that compares gradients

    def __call__(self, sharder: BatchSharder) -> Iterator[Any] | None:
        """Runs the check, which may take seconds. Returns None in worker 0; in a forked copy of the worker, returns the
        batches for the script. With ``--check-first-step error``, raises ConfigError if the gradients differ.
        """
        if self._script_fork_instructions is not None:
            return self._gradient_recorder.feed_batches(
                iter_selected_batches(sharder, self._fork_and_select_fork_samples)
            )
        is_recheck = self.has_compared_gradients
        if not (self._is_recheck_due(sharder) if is_recheck else self._attempts_remaining):
            return None
        if why := cannot_fork_reason(self._worker, sharder):
            self._skip_reason = why
            return None
        if self._has_stepped and not is_recheck and not is_any_model_training(self._models):
            # Skip loops in eval mode, but only after the first step: until then, model.train() may still follow.
            return None
        with take_turn_to_fork(self._worker):
            result = self._run_check_in_fork(sharder)
        if not isinstance(result, FirstStepResult):
            return result
        if is_recheck:
            self._report_recheck_result(result)
        elif not result.skip_reason:
            self._report_first_result(result, sharder)
        else:
            self._skip_reason = result.skip_reason
            if self._attempts_remaining and (self._has_stepped or result.skip_reason not in _NOT_TRAINING_REASONS):
                self._attempts_remaining -= 1
        return None

    @property
    def is_in_fork(self) -> bool:
        """True in a copy of the worker that this check has forked."""
        return self._script_fork_instructions is not None

    def _is_recheck_due(self, sharder: BatchSharder) -> bool:
        """True if the comparison is to be repeated before this epoch, since the script may have changed its loss."""
        worker = self._worker
        epochs = self._worker_progress.num_finished_epochs
        if (
            self.has_warned
            or worker.runtime.finished
            or not self._attempts_remaining
            or not isinstance(worker.job.pace, Sync)
        ):
            return False
        if epochs <= self._epochs_at_last_check or not (
            is_any_model_training(self._models) or sharder is self._checked_sharder_ref()
        ):
            return False
        is_cheap = self._last_check_duration_s < _MAX_RECHECK_TIME_FRACTION * (
            time.monotonic() - self._last_check_end_s
        )
        return is_cheap or epochs in RECHECK_EPOCHS

    def _run_check_in_fork(self, sharder: BatchSharder) -> FirstStepResult | Iterator[Any]:
        """Compares the gradients in forked copies. Returns the result in the worker, and the script's batches in a
        copy."""
        result = FirstStepResult()
        start_s = time.monotonic() - (0.0 if self.has_compared_gradients else self._last_check_duration_s)
        for allow_writes in (False, True):  # try without file writes first, since isolating writes takes an extra 0.3 s
            try:
                with forked_script_copy() as copy:
                    if not copy.pid:
                        self._comparison_fork = copy
                        return self._isolate_fork_and_feed_batches(sharder, allow_writes=allow_writes)
                    response = copy.wait_for_result(deadline_s=start_s + _TIME_BUDGET_S)
                    why = copy.read_failure_reason()
                    has_isolation_failed = copy.has_isolation_failed()
            except OSError as error:
                response = f"no copy could be started: {error.strerror}"
            self._last_check_end_s = time.monotonic()
            self._last_check_duration_s = self._last_check_end_s - start_s
            if allow_writes and has_isolation_failed:
                break  # keep the first attempt's skip reason, which says more about the script
            result = (
                FirstStepResult(skip_reason=response) if isinstance(response, str) else _decode_result(response, why)
            )
            if isinstance(response, str):
                self._attempts_remaining = 0
            if not self._attempts_remaining or result.skip_reason in ("", *_NOT_TRAINING_REASONS):
                break
        return result

    def before_step(self) -> None:
        """If the check was skipped, reports why. Call this before the worker's first step. Raises ConfigError."""
        self._has_stepped = True
        if not self.has_compared_gradients:
            report_skipped_check(self._worker, self._skip_reason, self._notify_user)

    def _report_first_result(self, result: FirstStepResult, sharder: BatchSharder) -> None:
        warning_text = result.warning_text
        self._first_gradient_norm = result.gradient_norm
        self._checked_sharder_ref = weakref.ref(sharder)
        self.has_compared_gradients = True
        self._attempts_remaining = _MAX_ATTEMPTS
        self._epochs_at_last_check = self._worker_progress.num_finished_epochs
        if warning_text.what and self._worker.job.check_first_step == "error":
            raise ConfigError(warning_text.what, why=warning_text.why, fix=warning_text.fix)
        if warning_text.what:
            self.has_warned = True
            self._notify_user(format_warning(warning_text.what, why=warning_text.why, fix=warning_text.fix), "alarm")
        verdict = "differs from one process" if warning_text.what else "matches one process"
        self._notify_user(f"first step {verdict}, compared in {self._last_check_duration_s:.1f} s", "compared")

    def _report_recheck_result(self, result: FirstStepResult) -> None:
        warning_text = result.warning_text
        epochs = self._worker_progress.num_finished_epochs
        self._worker_progress.exclude_grad_check_time()
        if result.skip_reason in _NOT_TRAINING_REASONS:
            return
        self._epochs_at_last_check = epochs
        self._attempts_remaining = max(self._attempts_remaining - 1, 0) if result.skip_reason else _MAX_ATTEMPTS
        if warning_text.what:
            self.has_warned = True
            self._notify_user(
                format_warning(
                    f"in epoch {epochs + 1}, {warning_text.what}", why=warning_text.why, fix=warning_text.fix
                ),
                "alarm",
            )
        elif result.skip_reason:
            self.report_skipped_recheck(epochs, result.skip_reason)

    def report_skipped_recheck(self, epochs: int, why: str) -> None:
        """Tells the user, once, that a repeated check could not be run."""
        if self.has_compared_gradients and not self._has_reported_skipped_recheck:
            self._has_reported_skipped_recheck = True
            self._notify_user(f"workers' gradients not compared after epoch {epochs}: {why}", "unchecked")

    @property
    def _worker_progress(self) -> WorkerProgress:
        runtime = self._worker.runtime
        assert isinstance(runtime, LocalRuntime), "only workers beside the coordinator are copied"
        return runtime.components.progress

    def _isolate_fork_and_feed_batches(self, sharder: BatchSharder, *, allow_writes: bool) -> Iterator[Any]:
        """Runs in the fork of worker 0 that compares gradients. That process forks further copies, and only in those
        does this generator yield batches to the script.
        """
        try:
            isolate_fork(
                self._comparison_fork,
                allow_writes=allow_writes,
                uses_embedding_servers=uses_embedding_servers(self._worker),
            )
            clone_sparse_tables(self._worker, self._models)
            batch_iterator = iter_selected_batches(sharder, self._fork_and_select_fork_samples)
            first = next(batch_iterator)
        except StopIteration:
            exit_fork_with_reason("the loader gave a copy of the script no batch")
        except BaseException as error:  # noqa: BLE001  of the data set or the collate_fn
            exit_fork_with_error(error)
        yield from self._gradient_recorder.feed_batches(chain([first], batch_iterator))

    def _fork_and_select_fork_samples(self, make_batch: MakeBatchFn) -> SampleSelection:
        """Returns the part of the batch that the script gets in this forked copy.

        The first call runs the comparison, which forks the copies. That call returns only in the copies; the comparing
        process exits.
        """
        if self._script_fork_instructions is None:
            try:
                result = self._compare_gradients(make_batch)
            except _ResumeScriptInFork as task:
                self._script_fork_instructions = task
                second_step = (
                    None if task.second_step_selection is None else partial(make_batch, task.second_step_selection)
                )
                self._gradient_recorder = ForkGradientRecorder(
                    self._worker,
                    self._models,
                    task.result_fd,
                    freeze_batch_norm=task.should_freeze_batch_norm,
                    make_second_batch=second_step,
                )
                self._gradient_recorder.gets_whole_batches = task.sample_selection.subset == WHOLE_BATCH
                if task.sample_selection.is_reseeded:
                    reseed_generators()
            else:
                with open(self._comparison_fork.pipe_fd, "wb") as pipe:
                    pipe.write(msgspec.msgpack.encode(result))
                os._exit(0)
        return self._script_fork_instructions.sample_selection

    def _compare_gradients(self, make_batch: MakeBatchFn) -> FirstStepResult:
        """Forks copies that compute the gradients of a batch and of its halves, and compares these gradients. In each
        copy, raises _ResumeScriptInFork instead of returning.
        """
        has_batch_norm = any(isinstance(layer, BATCH_NORM_CLASS) for model in self._models for layer in model.modules())
        job = self._worker.job
        why = ""
        start_s = time.monotonic()
        # Try several ways to halve the batch: some scripts need a fixed batch size, and others divide by the number of
        # labels, which may be 0 in one half.
        for selection in (
            SampleSelection(),
            SampleSelection(is_sorted=False),
            SampleSelection(should_repeat_samples=True),
            SampleSelection(should_repeat_samples=True, is_sorted=False),
        ):
            sketches = _sketch_whole_and_halves(selection, second_step=self._second_step_subset_name())
            if sketches is None:
                why = why or self._comparison_fork.read_failure_reason() or CRASH_REASON
                if why in _NOT_TRAINING_REASONS:
                    break
                continue
            relation = compare_whole_to_halves(*sketches)
            if relation.kind == "unknown":
                has_skipped = len({sketch.num_batches for sketch in sketches}) > 1
                why = "the script skips some batches" if has_skipped else "the gradients are not finite"
                continue
            if relation.kind == "equal" and time.monotonic() - start_s < _REPEAT_IF_FASTER_THAN_S:
                relation, sketches, selection = _retry_with_one_sample_per_half(selection) or (
                    relation,
                    sketches,
                    selection,
                )
            gradient_norm = approximate_gradient_norm(sketches[0])
            is_rounding = (
                gradient_norm < _MIN_RELATIVE_GRAD_NORM * self._first_gradient_norm
                or not exceeds_rounding_error(relation, sketches[0])
            )
            if self.has_compared_gradients and relation.kind != "writes" and is_rounding:
                return FirstStepResult()
            if relation.kind == "divisor" and not (job.split_batches or job.balance):
                # Harmless: the script divides by a constant that equals every worker's batch size.
                if job.may_balance:
                    self._worker.runtime.request_equal_batches()
                relation = WholeVsHalvesComparison("equal")
            if (
                relation.kind != "equal"
                and selection.is_sorted
                and 0 in (sketches[1].num_samples, sketches[2].num_samples)
            ):
                continue  # with a custom sample count, a half may count as 0 samples and still have a gradient
            if relation.kind != "equal" and not selection.use_one_sample_per_half:
                relation = _reclassify_allowing_noise(relation, sketches, selection)
            is_batch_norm = False
            if (
                relation.kind == "weights"
                and (unsorted := _sketch_whole_and_halves(replace(selection, is_sorted=False))) is not None
            ):
                relation = _cross_check_weighted_mean(relation, compare_whole_to_halves(*unsorted))
            if relation.kind == "equal" and depends_on_previous_batch(*sketches[1:]):
                relation = WholeVsHalvesComparison("carries")
            if (
                relation.kind == "equal"
                and not self.has_compared_gradients
                and has_unequal_sample_lengths(make_batch, selection)
            ):
                relation = _retry_sorted_by_length(selection) or relation
            if relation.kind == "mixes" and has_batch_norm:
                frozen_sketches = _sketch_whole_and_halves(selection, freeze_batch_norm=True)
                is_batch_norm = (
                    frozen_sketches is not None and compare_whole_to_halves(*frozen_sketches).kind != "mixes"
                )
            if relation.kind == "mixes" and not is_batch_norm and has_unequal_sample_lengths(make_batch, selection):
                relation = replace(relation, kind="pads")
            warning_text = build_warning_text(
                relation,
                is_batch_norm=is_batch_norm,
                split_batches=job.split_batches,
                batches_per_step=job.batches_per_step,
            )
            return FirstStepResult(warning_text, gradient_norm=gradient_norm)
        return FirstStepResult(skip_reason=why)

    def _second_step_subset_name(self) -> str | None:
        """Returns which samples the script gets after its first step, to test whether it keeps state between batches.
        Returns None to skip that test.
        """
        assign = self._worker.job.assign
        if self.has_compared_gradients:
            return None
        if assign == "block" or any(
            isinstance(layer, nn.RNNBase) for model in self._models for layer in model.modules()
        ):
            return None  # with --assign block or an RNN, state between batches is expected
        # With --assign hash, a script may keep per-sample state, so test with samples that it has not seen.
        return UNSEEN_SAMPLES if assign == "hash" else FIRST_HALF


def report_skipped_check(worker: Worker, why: str, notify_user: Callable[[str, str], None]) -> None:
    """Tells the user that the first-step check was skipped. With ``--check-first-step error``, raises ConfigError."""
    notify_user(skipped_check_notice(worker.job, why), "not_compared")


def _retry_with_one_sample_per_half(
    selection: SampleSelection,
) -> tuple[WholeVsHalvesComparison, tuple[GradientSketch, GradientSketch, GradientSketch], SampleSelection] | None:
    """Compares again, filling each half with copies of one sample. Returns the result only if the samples clearly
    interact.

    This catches hard-example mining, which ordinary halves miss if both contain equally many hard samples.
    """
    selection = replace(selection, use_one_sample_per_half=True)
    sketches = _sketch_whole_and_halves(selection)
    if sketches is None or not (sketches[1].num_samples and sketches[2].num_samples):
        return None
    relation = compare_whole_to_halves(*sketches)
    # A weight near zero means that the loss has selected one of the two samples, so the samples interact.
    if relation.kind == "weights" and min(relation.fitted_half_batch_weights) < 1e-3:
        relation = replace(relation, kind="mixes", suspect_names=tuple(sketches[0].grads_after_backward))
    is_clear = relation.kind == "mixes" and exceeds_rounding_error(relation, sketches[0])
    return (
        (relation, sketches, selection)
        if is_clear and _reclassify_allowing_noise(relation, sketches, selection).kind != "equal"
        else None
    )


def _reclassify_allowing_noise(
    relation: WholeVsHalvesComparison,
    sketches: tuple[GradientSketch, GradientSketch, GradientSketch],
    selection: SampleSelection,
) -> WholeVsHalvesComparison:
    """Classifies ``sketches`` again, allowing for noise, which is measured by swapping the batch's halves.

    But swapping also changes a loss that depends on the order of the samples, which would pass for noise. So
    ``relation`` is kept if the difference is too large for rounding and the gradient does not depend on the seed.
    """
    noise_tolerant = compare_whole_to_halves(
        *sketches, _sketch_gradients_in_fork(replace(selection, subset=SWAPPED_HALVES))
    )
    if noise_tolerant.kind == "equal" and relation.kind == "mixes" and exceeds_rounding_error(relation, sketches[0]):
        reseeded = _sketch_gradients_in_fork(replace(selection, is_reseeded=True))
        if reseeded is not None and reseeded.grads_after_backward == sketches[0].grads_after_backward:
            return relation
    return noise_tolerant


def _retry_sorted_by_length(selection: SampleSelection) -> WholeVsHalvesComparison | None:
    """Compares again with the short samples in one half and the long ones in the other, because halves sorted by label
    often have the same padded length. Returns None if that shows no difference.
    """
    selection = replace(selection, should_sort_by_length=True)
    sketches = _sketch_whole_and_halves(selection)
    if (
        sketches is None
        or 0 in (sketches[1].num_samples, sketches[2].num_samples)
        or (relation := compare_whole_to_halves(*sketches)).kind not in _PADDING_RELATED_FINDINGS
    ):
        return None
    relation = _reclassify_allowing_noise(relation, sketches, selection)
    return relation if relation.kind in _PADDING_RELATED_FINDINGS else None


def _cross_check_weighted_mean(
    weighted: WholeVsHalvesComparison, unsorted: WholeVsHalvesComparison
) -> WholeVsHalvesComparison:
    """Cross-checks the finding that the loss is a weighted mean over the samples.

    ``weighted``: that finding, from batch halves sorted by label. ``unsorted``: the finding from unsorted halves. A
    sorted half may have no label at all, and then a loss in which samples interact can look like a weighted mean.
    """
    if unsorted.kind == "mixes":
        return unsorted
    if abs(sum(weighted.fitted_half_batch_weights) - 1) < 1e-3:
        return replace(
            weighted,
            suspect_names=tuple(name for name in weighted.suspect_names if name in unsorted.suspect_names)
            or weighted.suspect_names,
        )
    return replace(weighted, suspect_names=unsorted.suspect_names)


def _decode_result(response: bytes, reason: str) -> FirstStepResult:
    return (
        msgspec.msgpack.decode(response, type=FirstStepResult)
        if response
        else FirstStepResult(skip_reason=reason or CRASH_REASON)
    )


def _sketch_whole_and_halves(
    selection: SampleSelection, *, freeze_batch_norm: bool = False, second_step: str | None = None
) -> tuple[GradientSketch, GradientSketch, GradientSketch] | None:
    """Returns the script's gradients for a whole batch and for each half; None if the script takes no optimizer step.
    ``second_step``: the samples for a second step after each half.
    """
    sketches = []
    for samples in (WHOLE_BATCH, FIRST_HALF, SECOND_HALF):
        next_selection = (
            None if second_step is None or samples == WHOLE_BATCH else replace(selection, subset=second_step)
        )
        sketch = _sketch_gradients_in_fork(
            replace(selection, subset=samples), freeze_batch_norm=freeze_batch_norm, second_step=next_selection
        )
        if sketch is None:
            return None
        sketches.append(sketch)
    return sketches[0], sketches[1], sketches[2]


def _sketch_gradients_in_fork(
    selection: SampleSelection, *, freeze_batch_norm: bool = False, second_step: SampleSelection | None = None
) -> GradientSketch | None:
    """Forks a copy of this process in which the script continues with ``selection`` of its batch. Returns the gradients
    that the copy has computed, or None if it took no optimizer step. Raises _ResumeScriptInFork in the copy.
    """
    pid, pipe = fork_from_script_copy()
    if not pid:
        raise _ResumeScriptInFork(selection, freeze_batch_norm, pipe, second_step)
    with open(pipe, "rb") as reader:
        data = reader.read()
    os.waitpid(pid, 0)
    return decode_last_sketch(data)
