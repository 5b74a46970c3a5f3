"""Averages parameters early if a worker's data or script ends between two scheduled averages.

With ``--pace local``, parameters are averaged after a number of local steps, and all workers must take part. With
several optimizers, a worker begins with the optimizer for which another worker is already waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.engine.exchange.exchange import Exchange
from paceline.engine.exchange.meeting import GO_ON, Push, Round
from paceline.engine.exchange.shards import VOID
from paceline.engine.process.context import Context
from paceline.engine.steps.ending import Ending
from paceline.engine.steps.worker_progress import Progress
from paceline.protocol.rounds import CLOSING, NOT_PARKED, Waiting, closes_first


class Periods:
    def __init__(
        self,
        context: Context,
        exchanges: Sequence[Exchange],
        progress: Progress,
        ending: Ending,
        after_meeting: Callable[[int, Round], None],
    ) -> None:
        self._board, self._rank, self._exchanges = context.board, context.rank, exchanges
        self._in_rounds = context.job.pace.averages_parameters
        self._progress, self._ending, self._after_meeting = progress, ending, after_meeting

    def close_period(self) -> None:
        """Shares the result of pending local steps early. At ``--pace local``, waits for all workers with data."""
        if not self._in_rounds:
            for index in self._open():
                self._close(index)
            return
        board, rank = self._board, self._rank
        if self._open():
            board.parked[rank] = CLOSING
            board.ring(rank)
            while (place := board.wait(self._next)) is not None:
                self._close(place)
            board.parked[rank] = NOT_PARKED

    def _open(self) -> list[int]:
        return [] if self._ending.over else [index for index, one in enumerate(self._exchanges) if one.in_period]

    def _next(self) -> int | Waiting | None:
        """Returns the index of the optimizer whose parameters to average next; None if no local steps are pending."""
        open_ = self._open()
        if not open_:
            return None
        for index, exchange in enumerate(self._exchanges):
            rounds = exchange.in_rounds
            if rounds is not None and any(rounds.awaits(w) for w in range(self._board.width) if w != self._rank):
                return index
        return closes_first(self._rank, self._board) or open_[0]

    def _close(self, index: int) -> None:
        """Averages an optimizer's parameters with other workers, even if this worker has taken no local step."""
        exchange, progress = self._exchanges[index], self._progress
        progress.start_clock()
        round_ = (
            exchange.push_period() or exchange.push_and_pull(Push(VOID, progress.look, GO_ON)) or exchange.push_period()
        )
        progress.end_step(round_)
        if round_ is not None:
            self._after_meeting(index, round_)
