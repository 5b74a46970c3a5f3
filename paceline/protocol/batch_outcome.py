"""Makes all optimizers apply a batch at ``--pace quorum``, or none.

A dropped batch is trained on again by all optimizers. If each had a quorum of its own, the batch would be lost for one
of them, or count twice for another. So the first step on a batch decides for the first step of each other optimizer.
"""

from __future__ import annotations


class BatchOutcome:
    """Remembers whether the gradient of this worker's latest batch was applied."""

    def __init__(self) -> None:
        self._batch_number: int | None = None
        self._is_applied = False
        self._stepped_optimizers: set[int] = set()

    def look_up(self, batch_number: int, optimizer: int) -> bool | None:
        """Returns whether this optimizer's gradient must be applied, or None if its own lateness decides."""
        is_decided = batch_number == self._batch_number and optimizer not in self._stepped_optimizers
        return self._is_applied if is_decided else None

    def record(self, batch_number: int, optimizer: int, *, is_applied: bool) -> None:
        if batch_number != self._batch_number:
            self._batch_number = batch_number
            self._is_applied = False
            self._stepped_optimizers.clear()
        self._is_applied |= is_applied
        self._stepped_optimizers.add(optimizer)
