"""Divides the batches of an epoch among workers, and divides the rest again if a worker is lost (docs/design/data.md).

A *deal* is one division of an epoch's batches into equal parts. Usually an epoch has one deal. If a worker has died and
is not replaced, a second deal divides its unused batches when all other workers have read their parts.

Law 8 (``rounds.py`` has laws 1 to 7): a worker that has read its part of a deal waits at the deal's *tail*. When every
worker in the run is at this tail or has finished the epoch, a worker decides under the run's lock:
  - If no worker was lost during the deal, the epoch is over.
  - Otherwise there is another deal, as soon as the workers that have finished the epoch wait at its end. No synchronous
    step is then in progress, so all workers take part in the next one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from paceline.protocol import rounds

ALL = 1 << 40  # a batch count that means "all batches assigned to the worker"


class Deal(NamedTuple):
    """Says which batches of an epoch a worker reads: part ``rank`` (-1: none) of ``workers`` equal parts. The remaining
    batches are divided again when a worker is lost; ``before`` lists, for each earlier division, how many batches of
    each part were trained on."""

    rank: int
    workers: int
    before: tuple[tuple[int, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class Dealt:
    """The history of how one epoch's batches were divided among workers; they are divided again when a worker is lost.

    ``first``, ``newest``: the numbers of the first and the last division. ``sharers``: the workers in the first
    division. ``outs``: lost worker -> (the last division that includes it, how many of its batches were trained on).
    """

    first: int
    newest: int
    sharers: tuple[int, ...]
    outs: Mapping[int, tuple[int, int]]

    def sharers_of(self, deal: int) -> tuple[int, ...]:
        return tuple(worker for worker in self.sharers if self.outs.get(worker, (deal, 0))[0] >= deal)

    def before(self, deal: int) -> tuple[tuple[int, ...], ...]:
        return tuple(
            tuple(self.outs[w][1] if self.outs.get(w, (deal, 0))[0] == one else ALL for w in self.sharers_of(one))
            for one in range(self.first, deal)
        )

    def is_in(self, worker: int) -> bool:
        return worker in self.sharers and worker not in self.outs

    def part(self, worker: int, deal: int) -> Deal:
        sharers = self.sharers_of(deal)
        return Deal(sharers.index(worker) if self.is_in(worker) else -1, len(sharers), self.before(deal))


def may_settle(loader: int, number: int, board: rounds.BoardState) -> bool:
    """True if the batches of epoch ``number`` (from 0) may be divided now. The status board stores the divisions of two
    epochs, so all workers must have finished epoch ``number - 2``."""
    return rounds.barrier_open(loader, number - 1, board)


def place_at_tail(loader: int, deal: int, *, is_empty: bool) -> int:
    """Returns the value of ``Board.parked`` for a worker that has read its batches and waits for the other workers."""
    return loader + 1 + rounds.DEAL + (rounds.EMPTY if is_empty else 0) + (deal << 35)


def is_at_tail(worker: int, loader: int, number: int, board: rounds.BoardState) -> bool:
    """True if the worker has read all batches assigned to it in epoch ``number``, and waits for the other workers."""
    place = place_at_tail(loader, board.deals[rounds.place_of(loader, number - 1)], is_empty=False)
    return board.parked[worker] & ~rounds.EMPTY == place and board.passes(loader)[worker] + 1 == number


def more_of_pass(worker: int, board: rounds.BoardState) -> bool | rounds.Waiting:
    """For a worker that has read all its batches of an epoch: returns True if a lost worker's batches are
    redistributed, and False if the epoch is over.

    Confirm the result with ``deal_over``, unless the status board already has this decision.
    """
    parked = board.parked[worker]
    loader = rounds.parked_at(parked)
    number = board.passes(loader)[worker] + 1
    if board.drained[loader] >= number:
        return False
    if board.deals[rounds.place_of(loader, number - 1)] > rounds.deal_parked_at(parked):
        return True
    over = deal_over(loader, number, board)
    if not isinstance(over, rounds.Waiting):
        return over
    if not rounds.is_out(worker, board):
        return False
    return rounds.Waiting(board.common, over.reason)


def deal_over(loader: int, number: int, board: rounds.BoardState) -> bool | rounds.Waiting:
    """True if the remaining batches of epoch ``number`` must be divided again, since a worker was lost. False if the
    epoch is over. Call it while holding the run's lock."""
    passes, lost = board.passes(loader), board.lost[rounds.place_of(loader, number - 1)] != 0
    for worker in range(board.width):
        if board.gone[worker] == rounds.LEFT or is_at_tail(worker, loader, number, board):
            continue
        if passes[worker] < number:
            return rounds.Waiting(worker, f"worker {worker} has not finished its part of the data")
        if lost and not rounds.is_parked(board.parked[worker]):
            return rounds.Waiting(worker, f"worker {worker} has left the pass, and may be about to step")
    return lost
