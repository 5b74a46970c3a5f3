"""Averages parameters early if a worker's data or script ends between two scheduled averages.

With ``--pace local``, parameters are averaged after a number of local steps, and all workers must take part. With
several optimizers, a worker begins with the optimizer for which another worker is already waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.shards import VOID
from paceline.core.exchange.synchronizer import GO_ON, PushMetadata, StepResult
from paceline.core.process.context import Context
from paceline.core.steps.termination import TrainingTermination
from paceline.core.steps.worker_progress import Progress
from paceline.protocol.sync_steps import CLOSING, NOT_PARKED, Waiting, closes_first


class Periods:
    def __init__(
        self,
        context: Context,
        dist_optimizers: Sequence[DistOptimizer],
        progress: Progress,
        ending: TrainingTermination,
        after_synchronizer: Callable[[int, StepResult], None],
    ) -> None:
        self._run_state, self._rank, self._dist_optimizers = context.run_state, context.rank, dist_optimizers
        self._in_rounds = context.job.pace.averages_parameters
        self._progress, self._ending, self._after_synchronizer = progress, ending, after_synchronizer

    def close_period(self) -> None:
        """Shares the result of pending local steps early. At ``--pace local``, waits for all workers with data."""
        if not self._in_rounds:
            for index in self._open():
                self._close(index)
            return
        run_state, rank = self._run_state, self._rank
        if self._open():
            run_state.parked[rank] = CLOSING
            run_state.notify(rank)
            while (place := run_state.wait(self._next)) is not None:
                self._close(place)
            run_state.parked[rank] = NOT_PARKED

    def _open(self) -> list[int]:
        return [] if self._ending.over else [index for index, one in enumerate(self._dist_optimizers) if one.in_period]

    def _next(self) -> int | Waiting | None:
        """Returns the index of the optimizer whose parameters to average next; None if no local steps are pending."""
        open_ = self._open()
        if not open_:
            return None
        for index, dist_optimizer in enumerate(self._dist_optimizers):
            rounds = dist_optimizer.step_synchronizer
            if rounds is not None and any(rounds.awaits(w) for w in range(self._run_state.width) if w != self._rank):
                return index
        return closes_first(self._rank, self._run_state) or open_[0]

    def _close(self, index: int) -> None:
        """Averages an optimizer's parameters with other workers, even if this worker has taken no local step."""
        dist_optimizer, progress = self._dist_optimizers[index], self._progress
        progress.start_clock()
        round_ = (
            dist_optimizer.push_period()
            or dist_optimizer.push_and_pull(PushMetadata(VOID, progress.look, GO_ON))
            or dist_optimizer.push_period()
        )
        progress.end_step(round_)
        if round_ is not None:
            self._after_synchronizer(index, round_)
