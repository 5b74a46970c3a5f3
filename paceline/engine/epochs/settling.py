"""Cleans up after a worker that has died or left. One live worker does so for all, under the run's lock.

The dead worker's last step is completed, and its last gradient is used. Other workers take over its remaining batches:
at once with ``--assign lease``, otherwise only if the worker is not replaced. The reasons: docs/design/faults.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paceline.engine.epochs.leases import Leases
from paceline.engine.epochs.position import done_in, key_of, loader_of, number_of
from paceline.engine.exchange.exchange import Exchange
from paceline.engine.process.context import Context
from paceline.protocol.deals import ALL, deal_over, is_at_tail
from paceline.protocol.rounds import AWAY, LEFT, Waiting, is_drained, place_of


class Settling:
    """Cleans up after workers that have died or left. Call every method while holding the run's lock."""

    def __init__(
        self,
        context: Context,
        exchanges: Sequence[Exchange],
        stores: Sequence[Exchange],
        leases: Mapping[int, Leases],
    ) -> None:
        self._board, self._exchanges, self._stores, self._leases = context.board, exchanges, stores, leases
        self._in_rounds = context.job.pace.meets_in_rounds

    def bury(self) -> list[int]:
        """Excludes dead workers from further steps. Returns the dead workers that ``settle`` has not handled yet."""
        board = self._board
        dead = [w for w in range(board.width) if board.settled[w] < board.deaths[w]]
        for worker in dead:
            for exchange in (*self._exchanges, *self._stores):
                exchange.meeting.bury(worker, board.deaths[worker])
        return dead

    def settle(self) -> bool:
        """Cleans up after dead workers whose last step is complete. Returns True if anything has changed."""
        board = self._board
        dead = self.bury()
        for exchange in (*self._exchanges, *self._stores) if dead or board.owes else ():
            exchange.meeting.finish_abandoned()
        # Skip dead workers whose last optimizer step is not complete. Other workers may take over their batches only
        # after this step.
        owed = [worker for worker in dead if any(exchange.meeting.is_in_round(worker) for exchange in self._exchanges)]
        dead = [worker for worker in dead if worker not in owed]
        for worker in dead:
            board.ring(worker)  # wakes processes that wait for the dead worker
            for exchange in self._exchanges if self._in_rounds else ():
                self.settle_place(worker, exchange.memory.data_position(worker))
            for leases in self._leases.values():
                leases.give_back(worker, begun=True)
            board.roll.unpark(worker)
            board.answers[worker] = board.asks[worker] + (board.asks[worker] & 1)
            board.settled[worker] = board.deaths[worker]
            if board.gone[worker] != LEFT:
                board.roll.mark(worker, AWAY)
        lost = self._stop_waiting([w for w in range(board.width) if board.given_up[w] and board.gone[w] == AWAY])
        board.owes = bool(owed) or any(board.given_up[w] and board.gone[w] == AWAY for w in range(board.width))
        for loader in self._leases if dead else ():
            self.drain(loader)
        return bool(dead or lost)

    def _stop_waiting(self, given_up: Sequence[int]) -> bool:
        """Stops waiting for replacements of these dead workers, so that other workers take over their batches. Does
        nothing and returns False while a synchronous step is in progress.
        """
        board = self._board
        for worker in given_up:
            board.roll.hold_steps_for(worker)  # makes steps wait for this worker, so none ends during the check below
        lost = all(exchange.meeting.is_between_rounds() is True for exchange in self._exchanges) if given_up else False
        for worker in given_up if lost else ():
            self._lose(worker)
            board.roll.mark(worker, LEFT)
        if lost:
            self._decide()
        return lost

    def settle_place(self, worker: int, place: tuple[int, int]) -> None:
        """Counts the batches that ``worker`` has read as trained on. ``place``: (epoch ID, number of batches read)."""
        key, position = place
        if not key:
            return
        loader, places, leases = loader_of(key), self._board.places, self._leases.get(loader_of(key))
        if self._board.passes(loader)[worker] > number_of(key):
            # The worker has finished this epoch since it sent the gradient. Do not overwrite a newer position.
            known = places[2 * worker]
            if leases is not None or (known and (loader_of(known) != loader or number_of(known) > number_of(key))):
                return
        if not self._board.trained[loader]:
            self._board.trained[loader] = 1  # a dead worker may not have published that it trains on this loader
        if leases is not None:
            leases.ledger.commit(worker, position)
            return
        if places[2 * worker] != key:
            places[2 * worker], places[2 * worker + 1] = key, 0
        places[2 * worker + 1] = max(places[2 * worker + 1], position)

    def settle_places(self) -> None:
        """Counts batches as trained on if a finished synchronous step has used their gradients."""
        for exchange in self._exchanges if self._in_rounds else ():
            for worker in range(self._board.width):
                self.settle_place(worker, exchange.memory.data_position(worker, exchange.number))

    def leave(self, worker: int, *, begun: bool = False) -> None:
        """Removes this process, which is ``worker``, from the run, and lets other workers take its unread batches.
        ``begun``: True to include batches that were read but not trained on."""
        for leases in self._leases.values() if begun else ():
            leases.give_back(worker, begun=True)
        self.settle()
        for leases in self._leases.values():
            leases.give_back(worker, begun=False)
        self._board.roll.mark(worker, LEFT)
        self._decide()

    def _decide(self) -> None:
        """Lets waiting workers take the batches of workers that have left, or ends the epoch if no batch is left."""
        board = self._board
        for loader in self._leases:
            self.drain(loader)
        for loader, number in board.shares.passes():
            self.end_deal(loader, number + 1, board.deals[place_of(loader, number)])

    def drain(self, loader: int) -> None:
        """Publishes that the epoch over ``loader`` is over, if no worker has batches left. Call it after any change
        that may end the epoch."""
        board = self._board
        before = board.drained[loader]
        while is_drained(loader, board.drained[loader] + 1, board):
            board.drained[loader] += 1
        if board.drained[loader] > before:
            board.ring(board.common)

    def end_leases(self, loader: int, worker: int) -> bool | Waiting:
        """For a worker without batches: returns True if it may take batches that others have returned, False if the
        epoch is over, and ``Waiting`` if neither is known yet.
        """
        board = self._board
        self.drain(loader)
        if board.returned[loader] or board.drained[loader] > board.passes(loader)[worker]:
            return board.returned[loader] > 0
        return Waiting(board.common, "other workers may still return unused batches")

    # --- epochs that are divided into fixed shards ---

    def _lose(self, worker: int) -> None:
        """Records how many batches of its shard a dead worker has trained on. Called if the worker is not replaced."""
        board = self._board
        for loader, number in board.shares.passes():
            dealt = board.shares.dealt(loader, number)
            if dealt is not None and dealt.is_in(worker) and board.passes(loader)[worker] <= number:
                done = done_in(board.places, worker, key_of(loader, number, dealt.newest))
                board.shares.take_out(loader, number, worker, done)
                board.shares.lose(loader, number)

    def end_deal(self, loader: int, number: int, deal: int) -> bool | Waiting:
        """Decides what follows once the workers have read their shards. Returns True if a lost worker's batches are
        divided among the others, False if the epoch is over, and ``Waiting`` if it is too early to decide.
        """
        board = self._board
        if board.drained[loader] >= number:
            return False
        if board.deals[place_of(loader, number - 1)] > deal:
            return True
        over = deal_over(loader, number, board)
        if isinstance(over, Waiting):
            return over
        dealt = board.shares.dealt(loader, number - 1)
        share = [w for w in dealt.sharers if dealt.is_in(w)] if over and dealt is not None else []
        stand = [w for w in share if is_at_tail(w, loader, number, board)]
        if stand:
            for worker in set(share) - set(stand):
                board.shares.take_out(loader, number - 1, worker, ALL)  # this worker has finished its shard
            board.shares.deal_anew(loader, number - 1)
        else:
            board.drained[loader] = number
        board.ring(board.common)
        return bool(stand)
