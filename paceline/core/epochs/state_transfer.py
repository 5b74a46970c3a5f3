"""Copies a script's state (schedulers, hyper-parameters, ``run.keep``) from a running worker to a joining worker.

A joining worker has replayed each finished epoch with one dummy batch. Schedulers that step once an epoch are then
right, schedulers that step with every batch are not. So the new worker asks for the state when it has joined. The first
running worker that is between two steps, or waits, answers through the launcher. No worker finishes the current step
before that, so the state belongs to this step.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from paceline.core.checkpoint import snapshot
from paceline.core.checkpoint.script_state import ScriptState
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import COLLECTIVES, Aborted
from paceline.core.params.packing import Tensors
from paceline.core.process.context import Context
from paceline.errors import ConfigError, PacelineError, warning
from paceline.protocol import messages
from paceline.protocol.join_rules import answer_to, asking


class StateTransfer:
    """Copies a script's state. The joining worker calls ``announce_request``, ``request_state`` and ``load_state``;
    the others call ``answer``."""

    def __init__(self, context: Context, dist_optimizers: Sequence[DistOptimizer], keeper: ScriptState) -> None:
        self._context, self._run_state, self._rank = context, context.run_state, context.rank
        self._dist_optimizers, self._keeper = dist_optimizers, keeper

    def announce_request(self) -> None:
        """Announces that this joining worker needs another worker's script state, so it has none to send to others."""
        self._run_state.asks[self._rank] = self._run_state.answers[self._rank] + 1

    def forgo(self) -> None:
        """Announces that this worker no longer needs another worker's script state (schedulers, hyper-parameters)."""
        self._run_state.asks[self._rank] = self._run_state.answers[self._rank]

    def request_state(self) -> snapshot.Own | None:
        """Asks the other workers for the state of their scripts, and blocks until one answers. Returns None if no other
        worker is left."""
        run_state, rank = self._run_state, self._rank
        run_state.asks[rank] = run_state.answers[rank] + 2
        self._alarm_all()
        answered = run_state.wait(lambda: answer_to(rank, run_state, COLLECTIVES))
        if not answered:
            self.forgo()
        if asking(run_state):
            self._alarm_all()  # makes running workers answer the other joining workers, too
        return self._receive() if answered else None

    def _receive(self) -> snapshot.Own | None:
        run_state, rank = self._run_state, self._rank
        try:
            with run_state.waiting():
                message, descriptors = self._context.channel.receive()
                # Skip answers that were meant for a dead worker with the same rank.
                while isinstance(message, messages.Kept) and message.number != run_state.asks[rank]:
                    message, descriptors = self._context.channel.receive()
        except Closed:
            raise Aborted("the launcher is gone") from None
        if not isinstance(message, messages.Kept):
            raise Aborted("the run was stopped while this worker joined it")
        if not message.layout:
            return None
        groups, documents = snapshot.unpack(message.layout, descriptors[0])
        os.close(descriptors[0])
        return documents["kept"], groups["kept"], False

    def load_state(self, told: snapshot.Own) -> None:
        """Loads the schedulers and hyper-parameters of another worker's script into this worker's script."""
        document, tensors, _ = told
        try:
            self._keeper.load(document, tensors, self._dist_optimizers)
        except ConfigError as error:
            what = f"worker {self._rank} could not take over the schedulers and settings of the other workers"
            self._warn(what, error)

    def answer(self, own: snapshot.Own | None = None, *, is_behind: bool = False) -> None:
        """Sends this script's state to joining workers that have asked for it, between two steps or during a wait.

        ``own``: a state that this worker has received but not loaded yet; it is sent instead of the current state.
        ``is_behind``: True to tell the receivers that the state may be from an earlier step.
        """
        run_state, lock = self._run_state, self._context.lock
        if not asking(run_state) or self._rank in asking(run_state):
            return
        with lock:
            for worker in asking(run_state):
                self._tell(worker, run_state.asks[worker], own, is_behind=is_behind)
                run_state.answers[worker] = run_state.asks[worker]
            run_state.notify(run_state.common)

    def _tell(self, worker: int, number: int, own: snapshot.Own | None, *, is_behind: bool) -> None:
        channel = self._context.channel
        try:
            document, tensors, _ = own or self._state()
            layout, fd = snapshot.pack({"kept": tensors}, {"kept": document | {"is_behind": is_behind}})
        except PacelineError as error:
            what = f"worker {worker} could not copy the schedulers and settings of worker {self._rank}"
            self._warn(what, error)
            channel.send(messages.Kept(worker, number, b""))
            return
        try:
            channel.send(messages.Kept(worker, number, layout), (fd,))
        finally:
            os.close(fd)

    def _state(self) -> snapshot.Own:
        tensors: Tensors = {}
        return self._keeper.state(self._dist_optimizers, tensors), tensors, True

    def _alarm_all(self) -> None:
        with self._context.lock:
            self._run_state.notify_all()

    def _warn(self, what: str, error: PacelineError) -> None:
        text = warning(f"{what}: {error.what}", why=error.why, fix=error.fix)
        self._context.channel.send(messages.UserNotice(text))
