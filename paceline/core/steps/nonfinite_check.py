"""Counts a worker's NaN or infinite gradients, and raises an error after too many
(``protocol/nonfinite_policy.py``)."""

from __future__ import annotations

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.process.context import Context
from paceline.errors import Diverged, Poisoned
from paceline.protocol import messages
from paceline.protocol.nonfinite_policy import IN_A_ROW, RECENT, Verdict, in_a_row, judge, marked
from paceline.protocol.sync_steps import PRESENT


class NonfiniteCounter:
    def __init__(self, context: Context) -> None:
        self._run_state, self._channel, self._rank = context.run_state, context.channel, context.rank
        # Optimizer index -> one bit for each recent step: 1 if the gradient was not finite.
        self._marks: dict[int, int] = {}

    def check_gradient(self, index: int, dist_optimizer: DistOptimizer, step: int) -> None:
        """Checks the last gradient. Raises Poisoned after too many NaNs, or Diverged if most workers have them."""
        if dist_optimizer.was_finite and index not in self._marks:
            return
        marks = marked(self._marks.pop(index, 0), strike=not dist_optimizer.was_finite)
        if marks:
            self._marks[index] = marks
        run_state, told = self._run_state, 0
        for one in self._marks.values():
            told |= one
        run_state.strikes[self._rank] = told
        if dist_optimizer.was_finite:
            return
        present = [w for w in range(run_state.width) if w != self._rank and run_state.gone[w] == PRESENT]
        where = dist_optimizer.replica.not_finite()
        what = f"worker {self._rank}: the gradient of step {step} is NaN or infinite{where}"
        match judge(marks, [run_state.strikes[worker] for worker in present]):
            case Verdict.GO_ON:
                more = f"{in_a_row(marks)} of {IN_A_ROW} in a row, after which a worker is replaced"
                self._channel.send(messages.UserNotice(f"warning: {what}; it was not applied ({more})"))
            case Verdict.OUT:
                raise Poisoned(
                    f"{what}, {_how_many(marks)}",
                    why="the gradients of most other workers are finite, so the cause may be this worker's part of the "
                    "data, or a state that only this worker has",
                    fix="look for bad samples in its part of the data; its last output is in its log",
                )
            case Verdict.DIVERGED:
                raise Diverged(
                    f"training diverged at step {step}: gradients are NaN or infinite"
                    f"{' on most workers' if present else ''}",
                    why=f"{what}. Such gradients are not applied, so the parameters are still finite",
                    fix="lower the learning rate, add --clip 1, or look for bad samples",
                )


def _how_many(marks: int) -> str:
    row = in_a_row(marks)
    return f"the {row}rd in a row" if row == IN_A_ROW else f"one of {marks.bit_count()} in its last {RECENT} steps"
