"""Warns of models, optimizers and loaders not passed to ``run.wrap``, and of evaluations not summed over workers.

Warns only if the mistake is beyond doubt. A script that reads its rank may shard the data itself, and one that reads
the number of workers may adjust its schedules to it.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from typing import Any

from torch import nn

from paceline.core.advice.long_schedules import LongSchedules
from paceline.core.advice.unwrapped_optimizers import UnwrappedOptimizers
from paceline.core.checkpoint import schedulers
from paceline.core.epochs.epoch_hashes import mark_of
from paceline.core.params.flat_layout import is_remote, is_window
from paceline.core.process.context import Context
from paceline.core.steps.worker_progress import PartialPass, Progress
from paceline.errors import warning

_FIRST = 10  # the script is checked after this many steps, or batches if it has no optimizer
_NOT_SUMMED = warning(
    "each worker evaluated only its own part of the data, and the results were not added up",
    why="the data loader of the evaluation is wrapped, so its batches are divided among the workers",
    fix="correct, seen = run.sum(correct, seen); for F1 or AUROC: scores, targets = run.gather(scores, targets)",
)
_READ_ELSEWHERE = warning(
    "a thread reads the wrapped data loader while another trains, so some steps may miss this worker's gradient",
    why="the other workers do not wait for a worker whose loader has no more batches",
    fix="wrap what the training loop iterates over: loader = run.wrap(Prefetcher(DataLoader(...)))",
)


def _not_wrapped(trained: str) -> str:
    return warning(
        f"an optimizer is not wrapped, so each worker trained its own copy of {trained}",
        fix="model, optimizer, loader = run.wrap(model, optimizer, loader), also for those created later",
    )


def _not_whole(line: str) -> str:
    return warning(
        f"the loop at {line} does not train, and gives each worker only its own part of the "
        "data: a mean, count or vocabulary from it differs from that of one process",
        why="the loader is wrapped, so its batches are divided among the workers, and no run.sum follows the loop",
        fix="read all data there: for batch in DataLoader(dataset, batch_size=256); or add up the parts: "
        "total, count = run.sum(total, count)",
    )


def _is_summed(done: PartialPass, passes: Sequence[PartialPass], summed_at: int) -> bool:
    """True if a ``run.sum`` may have added up the results of a pass. A sum after an evaluation of other data, such as a
    baseline accuracy, is not for an earlier pass in training mode."""
    later = (one for one in passes if one.begun > done.begun and one.loader != done.loader and not one.trains)
    evaluation = next(later, None) if done.trains else None
    return done.begun < (summed_at if evaluation is None else evaluation.summed_at)


def _own_parameters(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Returns the named parameters whose values are in this process.

    With ``--local-parties``, the other parameters are in a process that may be waiting for this one, so reading them
    could deadlock.
    """
    return [(name, one) for name, one in model.named_parameters() if not (is_remote(one) or is_window(one))]


class UnwrappedCheck:
    """Warns about models, optimizers and loaders that a script has not passed to ``run.wrap``.

    ``context`` is None if this process cannot see which loaders were used for evaluation. ``asked_rank``: the script
    has read its rank. ``has_store``: it has called ``run.store``, which can also sum results over workers. ``told``:
    warnings that were found on another host.
    """

    def __init__(
        self,
        context: Context | None = None,
        *,
        asked_rank: bool = False,
        has_store: bool = False,
        told: Sequence[str] = (),
    ) -> None:
        self._context, self.asked_rank, self._told = context, asked_rank, told
        self.asked_number = asked_rank  # True if the script has read the number of workers
        self._has_own_data = context is not None and context.job.data == "own"
        self.has_store = has_store
        self._models: list[tuple[nn.Module, list[int]]] = []  # (model, hashes of its parameters when wrapped)
        sees_steps = context is not None and context.rank == 0 and context.job.workers > 1
        self._optimizers = UnwrappedOptimizers() if sees_steps else None
        self._has_loader = False  # True once the script has wrapped a loader
        self._early: set[int] = set()  # ``id`` of each scheduler that was created before the first loader was wrapped
        self.schedules = LongSchedules()
        self._own_steps = 0  # ``progress.own_steps`` at the last check
        self._has_long_schedule = False  # True once the rates have shown a schedule that is too long
        self._has_unwrapped = False  # True once an optimizer was found that the script steps but has not wrapped
        self._has_unsummed = False  # True once an evaluation was found whose results were not added up
        self.has_partial_pass = False  # True once the user was warned of a loop that reads a part of the training data
        # Parameters that a wrapped optimizer trained before the script changed its parameter list.
        self.were_wrapped: list[nn.Parameter] = []
        self._steps = 0  # the worker's number of steps when such loops were last looked for
        self._named_from = -1  # batch count at the start of the last such loop
        self._found: set[str] = set()  # beginnings of the warnings that were already given

    def wrapped(self, model: nn.Module) -> None:
        self._models.append((model, [mark_of([parameter]) for _, parameter in _own_parameters(model)]))

    def wraps_loader(self, dist_optimizers: Sequence[Any]) -> None:
        """Notes which schedulers exist before the first loader is wrapped."""
        if not self._has_loader:
            self._early = set(map(id, schedulers.find(dist_optimizers)))
        self._has_loader = True

    def find_new(
        self,
        dist_optimizers: Sequence[Any],
        loaders: int,
        progress: Progress,
        *,
        at_end: bool,
        is_stopped: bool = False,
        read_by: int | None = None,
        reading: Collection[int] = (),
    ) -> list[str]:
        """Returns new warnings about what the script has not wrapped. Call it after each step, before each batch, and
        ``at_end`` of the script. ``loaders``: number of wrapped loaders. ``read_by``: the thread that reads them.
        ``reading``: the loaders that the script is iterating over. ``is_stopped``: a stop rule or Ctrl-C has ended
        training."""
        is_read_elsewhere = read_by not in (None, threading.get_ident())
        found = [_READ_ELSEWHERE] * is_read_elsewhere
        if at_end or self.is_due or (progress.own_steps if dist_optimizers else progress.batches) == _FIRST:
            found = [*self._told, *self.of_models(dist_optimizers), *self._of_loaders(loaders, progress)]
            found += self._of_schedules(dist_optimizers, progress)
        if not is_stopped:
            found += self._of_rates(dist_optimizers, progress, at_end=at_end)
        if progress.own_steps > self._steps and not (is_read_elsewhere or at_end):
            found += self._of_partial_passes(progress, reading)
        is_not_summed = self._is_not_summed(loaders, progress, at_end=at_end)
        if is_not_summed and not (
            is_read_elsewhere or self._told or self.of_models(dist_optimizers) or self._has_unwrapped
        ):
            found.append(_NOT_SUMMED)
        new = [text for text in found if text.partition(",")[0] not in self._found]
        self._found |= {text.partition(",")[0] for text in new}
        return new

    @property
    def is_due(self) -> bool:
        """True if another optimizer, perhaps unwrapped, has taken enough steps that the check should run again."""
        return self._optimizers is not None and self._optimizers.has_new

    def _of_partial_passes(self, progress: Progress, reading: Collection[int]) -> list[str]:
        """Returns a warning if the script has read training data without training before this step, and has not added
        up the workers' results."""
        passes, progress.partial_passes = progress.partial_passes, []
        is_first_step, self._steps = not self._steps, progress.own_steps
        passes = [one for one in passes if not _is_summed(one, passes, progress.summed_at)]
        passes = [one for one in passes if one.loader in reading or (is_first_step and one.trains)]
        if not passes or self.has_store or self._has_own_data:
            return []
        has_told, self.has_partial_pass, self._named_from = self.has_partial_pass, True, passes[-1].begun
        return [] if has_told else [_not_whole(passes[0].line)]

    def _is_not_summed(self, loaders: int, progress: Progress, *, at_end: bool) -> bool:
        if self.has_store or self.asked_rank or self._context is None or self._has_own_data:
            return False
        if progress.evaluated_from < max(progress.summed_at, 0):  # no evaluation since the last run.sum or run.mean
            return False
        if progress.evaluated_from == self._named_from:
            return False
        evaluated, trained = self._context.run_state.evaluated, self._context.run_state.trained
        if at_end:
            return 1 in evaluated[:loaders]
        if self._has_unsummed:  # the user was warned already
            return False
        # The script trains again after an evaluation. Warn if it has not added up the results over the workers.
        self._has_unsummed = any(evaluated[loader] == 1 and not trained[loader] for loader in range(loaders))
        return self._has_unsummed

    def _why_fewer_steps(self) -> str:
        """Says why an epoch has fewer steps than in one process. Returns "" if it has not, or if the script may have
        allowed for that."""
        job = None if self._context is None else self._context.job
        batches = None if job is None else job.batches_per_step
        if self.asked_rank or self.asked_number or batches == 1 or (job is not None and job.split_batches):
            return ""
        return f"a step has {batches} batches" if batches else "each worker gets a part of the batches"

    def _of_rates(self, dist_optimizers: Sequence[Any], progress: Progress, *, at_end: bool) -> list[str]:
        """Returns a warning if the learning rates show a schedule that was counted from the undivided data."""
        cause = self._why_fewer_steps()
        if not (cause and dist_optimizers) or self._has_own_data or self._context is None or self._context.job.steps:
            return []
        if progress.own_steps != self._own_steps:
            self._own_steps, rate = progress.own_steps, dist_optimizers[0].optimizer.param_groups[0].get("lr")
            self.schedules.note_step(rate, batch=progress.batches, step=progress.step_number)
        what = self.schedules.find(epochs=progress.passes, has_ended=at_end)
        if not what or self._has_long_schedule or self._of_schedules(dist_optimizers, progress):
            return []
        self._has_long_schedule = True
        return [
            warning(
                what,
                why=f"{cause}, so an epoch has fewer steps than in one process, and a schedule that is counted by "
                "samples, or by len(loader) before run.wrap, does not reach its end",
                fix="if it is counted so: paceline run --split-batches, which keeps the number of steps; or count "
                "after run.wrap: steps = epochs * len(loader)",
            )
        ]

    def _of_schedules(self, dist_optimizers: Sequence[Any], progress: Progress) -> list[str]:
        """Returns a warning if a scheduler was created before ``run.wrap`` and steps after every batch."""
        if not (cause := self._why_fewer_steps()):
            return []
        steps = progress.own_steps
        # Only the newest scheduler, the last in this list, is named: with nesting (SequentialLR), it is the outer one.
        early = [one for one in schedulers.find(dist_optimizers) if id(one) in self._early]
        names = [type(one).__name__ for one in early if one.last_epoch >= steps - 1 > progress.passes]
        return [
            warning(
                f"the {name} was created before run.wrap, and the script steps it after every batch",
                why=f"{cause}, so len(loader) is smaller after run.wrap, and a schedule "
                "of the length before does not reach its end",
                fix="if its length comes from len(loader): paceline run --split-batches, which keeps len(loader); or "
                f"create it later: model, optimizer, loader = run.wrap(model, optimizer, loader); "
                f"scheduler = run.wrap({name}(...))",
            )
            for name in names[-1:]
        ]

    def of_models(self, dist_optimizers: Sequence[Any]) -> list[str]:
        """Returns warnings about models whose parameters were trained without a wrapped optimizer."""
        told = []
        shared = {id(p) for dist_optimizer in dist_optimizers for p in dist_optimizer.parameters} | set(
            map(id, self.were_wrapped)
        )
        for model, marks in self._models:
            own = [
                name
                for (name, p), mark in zip(_own_parameters(model), marks, strict=False)
                # Skip a parameter without a gradient: the script may only have assigned to it. But do not skip it if no
                # optimizer is wrapped, since some scripts clear gradients after each step.
                if p.requires_grad and not (p.grad is None and dist_optimizers)
                if id(p) not in shared and mark_of([p]) != mark
            ]
            if own:
                more = f" and {len(own) - 1} more parameter{'s' * (len(own) > 2)}" if len(own) > 1 else ""
                told.append(_not_wrapped(f"{own[0]}{more}"))
        if self._optimizers is not None and not told:
            names = self._optimizers.find([dist_optimizer.optimizer for dist_optimizer in dist_optimizers])
            told += [_not_wrapped(f"what {name} steps") for name in names]
        self._has_unwrapped |= bool(told)
        return told

    def _of_loaders(self, loaders: int, progress: Progress) -> list[str]:
        if progress.own_steps and loaders and not progress.batches:
            return [
                warning(
                    "the script did not read the wrapped data loader, so each worker reads all of the data",
                    fix="iterate over what run.wrap returns: loader = run.wrap(loader)",
                )
            ]
        if progress.own_steps and not loaders and not (self.asked_rank or self._has_own_data):
            return [
                warning(
                    "no data loader is wrapped, so the data is not divided: each worker trains on all that it reads",
                    why="only a wrapped loader is divided; that is right if each worker draws other batches at random",
                    fix="loader = run.wrap(loader); without one: "
                    "for rows in run.wrap(DataLoader(range(len(x)), batch_size=32, shuffle=True)); "
                    "if each worker makes its own data, as in reinforcement learning: --data own",
                )
            ]
        return []
