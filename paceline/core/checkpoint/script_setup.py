"""Compares the optimizers and data that a restarted script has set up with those that the run has trained with.

Edited hyper-parameters take effect (``hyper_parameters.py``), and other data is reported. Another split of the data is
refused, and so are other settings of an optimizer that has finished training.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from weakref import ref

import msgspec
from torch import optim
from torch.utils.data import DataLoader

from paceline.config import Job
from paceline.core.checkpoint import hyper_parameters as hyper
from paceline.core.checkpoint import schedulers
from paceline.core.data.batch_sharder import batch_size_of
from paceline.core.data.data_summary import summarize
from paceline.core.data.loader_iterator import length_of
from paceline.core.params.optimizers import parameters_in
from paceline.errors import ConfigError, warning
from paceline.protocol.data_changes import DataSummary, compare_data

_TRIALS = "a restarted script runs from its top, so a search for hyper-parameters may draw other trials"
_SAME_TRIALS = "make the script repeat the same trials, with a seeded sampler and no storage"
_LEAK = "if the data was split anew, the test set has samples that the model was trained on"


class SetupRecord(msgspec.Struct):
    """What a checkpoint has of a worker's setup. In the lists, None stands for what is not to be compared."""

    rank: int = 0
    workers: int = 0
    source: int = 0  # hash of the script's text and arguments
    optimizers: list[hyper.InitialValues | None] = []
    loaders: list[DataSummary | None] = []
    # Loaders whose changes are never refused: evaluations, and those wrapped during training, which may depend on it.
    lenient: list[int] = []
    epoch_shape: list[int] = []  # the numbers that decide how many steps an epoch has


@dataclass
class _KnownOptimizer:
    optimizer: optim.Optimizer
    at_wrap: list[hyper.Values]
    is_loaded: bool  # True if the script has loaded its hyper-parameters from a state dict
    continues: bool  # True if an earlier optimizer has trained some of its parameters
    steps_at_wrap: int
    initial: hyper.InitialValues | None = None
    schedulers: list[ref[Any]] = field(default_factory=list)  # those that ``initial`` describes
    has_trained: bool = False
    # Before a checkpoint was first loaded: the groups' values, and the step count of each scheduler.
    replayed: tuple[list[hyper.Values], list[int]] | None = None
    # The groups' restored values, and a warning to show if the script sets no others before its next step.
    unless_set: tuple[list[hyper.Values], str] | None = None

    def note_load(self, optimizer: optim.Optimizer, state_dict: dict[str, Any]) -> None:
        self.is_loaded = self.is_loaded or hyper.has_other_values(optimizer, state_dict)


class ScriptSetup:
    """Records the setup of one worker's script, and compares it with ``saved``: the result of ``state()`` in the
    checkpoint from which the run resumes, or None. Methods raise ConfigError if the resume is refused.

    ``tell`` shows a message. ``kept``: the objects in ``run.keep``. ``has_evaluated(loader)``: True if the script's
    last loop over the loader was an evaluation.
    """

    def __init__(
        self,
        job: Job,
        rank: int,
        saved: Any,
        *,
        run_name: str,
        tell: Callable[[str], None],
        kept: Sequence[Any],
        has_evaluated: Callable[[int], bool],
    ) -> None:
        self._job, self._rank, self._tell, self._kept, self._has_evaluated = job, rank, tell, kept, has_evaluated
        self._saved = _decoded(saved)
        is_torchrun = job.engine == "torchrun"
        self._override = "PACELINE_ALLOW_CHANGES=1" if is_torchrun else f"paceline resume --allow-changes {run_name}"
        self._optimizers: list[_KnownOptimizer] = []
        self._loaders: list[Any] = []  # each loader's DataSummary, in plain types, or None
        self._early = 0  # how many loaders were wrapped before training began
        self._steps = 0  # grows with each sign of training
        self._steps_at_loader = 0  # its value when the script last wrapped a loader
        self._source = _source_hash()
        self._epoch_shape = [job.batches_per_step or (1 if job.split_batches else job.workers)]
        self._kept_shape: list[int] = []  # the earlier shape, if the schedulers' arguments are still those for it
        self._has_edits = False  # True once an optimizer's values have differed from the checkpoint's
        self._refusal: ConfigError | None = None
        self._told: set[str] = set()
        self.has_read_step = False  # True once the script has read ``run.step``, from which it may compute a rate

    def state(self) -> dict[str, Any]:
        """Returns a ``SetupRecord`` in plain types."""
        loaders = range(len(self._loaders))
        lenient = [loader for loader in loaders if loader >= self._early or self._has_evaluated(loader)]
        initial = [one.initial for one in self._optimizers]
        shape = self._kept_shape or self._epoch_shape
        record = SetupRecord(self._rank, self._job.workers, self._source, initial, [], lenient, shape)
        return dict(msgspec.to_builtins(record), loaders=list(self._loaders))

    # --- what the script does ---

    def add_optimizer(self, optimizer: optim.Optimizer) -> None:
        """Registers an optimizer. Call it before the optimizer's state is moved to shared memory."""
        self._notice_training()
        trained = [one for one in self._optimizers if one.has_trained and one.initial is not None]
        for one in trained:
            assert one.initial is not None
            one.initial.is_finished = True
        parameters = parameters_in(optimizer)
        continues = any(not parameters.isdisjoint(parameters_in(one.optimizer)) for one in trained)
        groups, is_loaded = hyper.group_values(optimizer), hyper.was_loaded(optimizer)
        self._optimizers.append(known := _KnownOptimizer(optimizer, groups, is_loaded, continues, self._steps))
        optimizer.register_load_state_dict_pre_hook(known.note_load)

    def add_loader(self, loader: Any) -> None:
        """Registers a loader, and compares its data with the checkpoint's."""
        self._notice_training()
        index, summary = len(self._loaders), summarize(loader)
        if not any(one.has_trained for one in self._optimizers):
            self._early = index + 1
            size = batch_size_of(loader) if isinstance(loader, DataLoader) else length_of(loader)
            self._epoch_shape += [size or 0, summary.samples or 0]
        elif self._steps > self._steps_at_loader:  # the loaders of earlier folds or epochs no longer matter
            self._loaders[self._early :] = [None] * (index - self._early)
        self._steps_at_loader = self._steps
        self._loaders.append(msgspec.to_builtins(summary, str_keys=True))
        self._compare_loader(index, summary)

    def before_loop(self) -> None:
        """Notes the values of optimizers that were wrapped since the last step. Called before each loop."""
        self._notice_training()
        for one in self._optimizers:
            if one.initial is None or one.steps_at_wrap == self._steps:
                self._note_values(one, trusts_groups=not self.has_read_step)

    def before_step(self, index: int) -> None:
        """Called for each ``step()`` of optimizer ``index``, also in epochs that the script only repeats."""
        one, self._steps = self._optimizers[index], self._steps + 1
        if not one.has_trained:
            self._begin_training(index)
        assert one.initial is not None
        one.initial.is_finished = False
        if one.unless_set is not None:
            (restored, text), one.unless_set = one.unless_set, None
            if restored == hyper.group_values(one.optimizer):
                self._notify_once(text)

    def _notice_training(self) -> None:
        """Finds optimizers that train without a step yet: with gradient accumulation, a repeated epoch has none."""
        if self._refusal is not None:  # the script has caught it, as a study does with a trial's error
            raise self._refusal
        for index, one in enumerate(self._optimizers):
            is_open = one.initial is not None and not one.has_trained
            if is_open and any(parameter.grad is not None for parameter in parameters_in(one.optimizer)):
                self._begin_training(index)

    def _begin_training(self, index: int) -> None:
        one = self._optimizers[index]
        if one.initial is None:
            self._note_values(one, trusts_groups=False)
        one.has_trained, self._steps = True, self._steps + 1
        old = self._saved.optimizers[index] if index < len(self._saved.optimizers) else None
        if old is None:
            return
        if old.is_finished and (edits := self._edits(index, old, self._saved)):
            what = (
                f"{self._optimizer_label(index)} has finished training, and now has other settings: {', '.join(edits)}"
            )
            why = f"its epochs are not trained again, so their results belong to the old settings; {_TRIALS}"
            self._refuse(what, why=why, fix=f"restore the old settings, or {_SAME_TRIALS}")
        elif not self._loaders and (edits := self._edits(index, old, self._saved)):
            # Without a loader, nothing is restored over the script's values.
            self._notify_once(
                f"note: {self._optimizer_label(index)} has changed since the checkpoint: {', '.join(edits)}"
            )

    def _note_values(self, one: _KnownOptimizer, *, trusts_groups: bool) -> None:
        """``trusts_groups``: False if the script may have set values for the step at which it continues."""
        found = self._schedulers(one)
        one.initial = hyper.initial_values(one.optimizer, found, one.at_wrap, is_loaded=one.is_loaded)
        if not trusts_groups:
            one.initial.assigned = None
        one.schedulers = [*map(ref, found)]

    def _schedulers(self, one: _KnownOptimizer) -> list[Any]:
        """Returns the optimizer's schedulers: torch's, then those of other libraries in ``run.keep``."""
        found = schedulers.find([one])
        kept = [item for item in self._kept if getattr(item, "optimizer", None) is one.optimizer]
        return [*found, *(item for item in kept if not any(item is known for known in found))]

    # --- comparing ---

    def _compare_loader(self, index: int, summary: DataSummary) -> None:
        saved, job = self._saved, self._job
        old = saved.loaders[index] if index < len(saved.loaders) else None
        is_shared = job.data == "shared"
        # An added worker has no record of its own, and leaves shared data to worker 0.
        is_own = saved.rank == self._rank and (is_shared or saved.workers == job.workers)
        if old is None or not (is_own or (is_shared and self._rank == 0)):
            return
        if (change := compare_data(old, summary)) is None:
            return
        whose = "" if is_shared else f" of worker {self._rank}"
        what = f"the data is not that of the checkpoint: loader {index}{whose} {change.what}"
        if change.is_other_split and index not in saved.lenient:
            self._refuse(
                what, why=_LEAK, fix="restore the data and its split, or start a new run", from_any_rank=not is_shared
            )
        else:
            why = f"the interrupted epoch may repeat or leave out samples; {_LEAK}"
            fix = "if this is not intended, press Ctrl-C and start a new run"
            self._notify_once(warning(what, why=why, fix=fix), from_any_rank=not is_shared)

    def _edits(self, index: int, old: hyper.InitialValues, saved: SetupRecord) -> list[str]:
        """Returns the edits that count for an optimizer. Warns of differences that may be no edits."""
        one, is_edited = self._optimizers[index], saved.source != self._source
        new = one.initial
        assert new is not None
        if not hyper.are_comparable(old, new) or not (is_edited or len(old.schedulers) == len(new.schedulers)):
            return []
        # A schedule's length that comes from ``len(loader)`` does not fit the checkpoint's count of its steps.
        steps_by_epoch = one.replayed is not None and one.replayed[1] == self._counts(one)
        if saved.epoch_shape != self._epoch_shape and not steps_by_epoch:
            undone = hyper.revert_arguments(old, new)
            self._kept_shape = saved.epoch_shape if undone else self._kept_shape
            if undone and is_edited and not old.is_finished:
                what = (
                    f"{self._optimizer_label(index)} keeps the checkpoint's schedule, and ignores: {', '.join(undone)}"
                )
                why = "an epoch has another number of steps now, so the schedule's step count would not fit"
                self._notify_once(
                    warning(what, why=why, fix="resume with the workers and the batch size of the checkpoint")
                )
        edits = hyper.differences(old, new)
        if edits and one.continues and not (is_edited or self._has_edits or self._job.allow_changes):
            what = f"{self._optimizer_label(index)} keeps the checkpoint's settings, and ignores: {', '.join(edits)}"
            why = "the script is unchanged, and may have computed them from the epochs that it has only repeated"
            self._notify_once(warning(what, why=why, fix=f"to use them: {self._override}"))
            one.initial = msgspec.structs.replace(old, is_finished=new.is_finished)
            return []
        self._has_edits |= bool(edits)
        return edits

    # --- when the script's state is restored ---

    def before_restoring(self) -> None:
        """Called before optimizers and schedulers get the state of a checkpoint or of another worker."""
        for index, one in enumerate(self._optimizers):
            if not one.has_trained:
                self._begin_training(index)
            one.replayed = one.replayed or (hyper.group_values(one.optimizer), self._counts(one))

    def after_restoring(self, saved: Any, *, is_checkpoint: bool) -> None:
        """Applies edited hyper-parameters to the restored state. ``saved``: the result of ``state()`` that came with
        it; None in checkpoints of earlier versions."""
        record = _decoded(saved)
        pairs = [
            (index, old) for index, old in enumerate(record.optimizers[: len(self._optimizers)]) if old is not None
        ]
        for index, old in pairs:
            if not is_checkpoint:
                self._follow_worker(index, old)
            elif not old.is_finished:
                self._apply(index, old, record)
            initial = self._optimizers[index].initial
            assert initial is not None
            initial.is_finished = old.is_finished
        if pairs and not is_checkpoint:
            self._kept_shape = record.epoch_shape

    def _follow_worker(self, index: int, other: hyper.InitialValues) -> None:
        """Takes over another worker's initial values, whose current ones this worker's optimizer now has."""
        one = self._optimizers[index]
        assert one.initial is not None
        edits = hyper.group_differences(*hyper.compared_groups(other, one.initial))
        if edits and hyper.are_comparable(other, one.initial):
            name = self._optimizer_label(index)
            what = f"worker {self._rank} has other settings in {name} than the run: {', '.join(edits)}"
            why = f"it trains with those of the run; {_TRIALS}"
            self._notify_once(warning(what, why=why, fix=_SAME_TRIALS), from_any_rank=True)
        if len(other.schedulers) == len(one.schedulers):
            one.initial = other

    def _apply(self, index: int, old: hyper.InitialValues, saved: SetupRecord) -> None:
        one, name = self._optimizers[index], self._optimizer_label(index)
        edits, found = self._edits(index, old, saved), self._schedulers(one)
        assert one.initial is not None
        assert one.replayed is not None
        if edits:
            first = [scheduler() for scheduler in one.schedulers]
            hyper.apply_edits(one.optimizer, old, one.initial, first=first, schedulers=found, own=one.replayed[0])
            what = f"{name} has changed since the checkpoint: {', '.join(edits)}"
            self._notify_once(f"note: {what}; it continues with lr {hyper.format_learning_rates(one.optimizer)}")
            return
        may_be_edited = saved.source != self._source and (one.initial.is_loaded or not found)
        if may_be_edited and (unused := hyper.unused_values(one.optimizer, one.replayed[0])):
            what = f"{name} keeps the checkpoint's settings, and ignores: {', '.join(unused)}"
            why = "the script has loaded these, or has set them in epochs that it only repeats"
            fix = "if you have edited them, set them before each step"
            one.unless_set = hyper.group_values(one.optimizer), warning(what, why=why, fix=fix)

    def _counts(self, one: _KnownOptimizer) -> list[int]:
        return [getattr(scheduler, "last_epoch", 0) for scheduler in self._schedulers(one)]

    # --- messages ---

    def _optimizer_label(self, index: int) -> str:
        kind = type(self._optimizers[index].optimizer).__name__
        return f"optimizer {index} ({kind})" if max(len(self._optimizers), len(self._saved.optimizers)) > 1 else kind

    def _refuse(self, what: str, *, why: str, fix: str, from_any_rank: bool = False) -> None:
        if self._job.allow_changes:
            self._notify_once(warning(what, why=why, fix=fix), from_any_rank=from_any_rank)
            return
        self._refusal = ConfigError(what, why=why, fix=f"{fix}; to continue all the same: {self._override}")
        raise self._refusal

    def _notify_once(self, text: str, *, from_any_rank: bool = False) -> None:
        """Shows a message once. ``from_any_rank``: False if worker 0 has the same message, and only it shows it."""
        if (from_any_rank or self._rank == 0) and text not in self._told:
            self._told.add(text)
            self._tell(text)


def _decoded(saved: Any) -> SetupRecord:
    try:
        return msgspec.convert(saved or {}, SetupRecord, str_keys=True)
    except msgspec.ValidationError as error:
        what = f"the checkpoint's record of optimizers and data is invalid: {error}"
        raise ConfigError(what, fix="resume with the version of paceline that saved it") from None


def _source_hash() -> int:
    text = b""
    with suppress(AttributeError, OSError, TypeError):  # a function that ``paceline.launch`` runs may have no file
        text = Path(sys.modules["__main__"].__file__).read_bytes()  # type: ignore[arg-type]
    return zlib.crc32(ascii(sys.argv[1:]).encode(), zlib.crc32(text))
