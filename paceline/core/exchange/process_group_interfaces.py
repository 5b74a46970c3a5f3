"""Interfaces that ``ProcessGroupSynchronizer`` needs for an all-reduce step: gradients, overlap with backward, process
groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class Device(Protocol):
    """Interface to a worker's gradients, parameters and optimizer state, which may be on a GPU."""

    @property
    def early(self) -> EarlyAllReduce:
        """The object that starts all-reduces during backward."""

    def read_masks(self, round_: int, members: tuple[int, ...]) -> None:
        """Reads which parameters have a gradient on any worker in ``members``, before the next step overwrites this."""

    def average(self, round_: int, members: tuple[int, ...], share: float | None, add_up: Callable[[Any], Any]) -> None:
        """Averages the gradients over the workers ``members``, into buffers apart from the script's ``.grad``.

        ``share`` is this worker's weight in the average; None if backward has already averaged the gradients.
        ``add_up`` all-reduces a list of tensors in place.
        """

    def expect(self, share: float, start: Callable[[Any], None]) -> None:
        """Makes the next backward pass multiply gradients by ``share`` and call ``start`` on each full bucket."""

    def drop(self) -> None:
        """Discards the buffers of the averaged gradient, since unfinished all-reduces may still write to them."""

    def apply_average(self, round_: int, contributors: tuple[int, ...]) -> None:
        """Steps this worker's optimizer with the averaged gradient, unless all workers' gradients were dropped."""

    def norm_of_average(self, order: float) -> float:
        """Returns the norm of the averaged gradient."""

    def store(self) -> None:
        """Copies this worker's parameters and optimizer state into the shared memory."""

    def load_stored(self) -> None:
        """Copies parameters and optimizer state from the shared memory."""


class EarlyAllReduce(Protocol):
    """Interface to the all-reduces of gradient buckets that start while backward still runs."""

    def is_final(self) -> bool:
        """True if each gradient comes from a single backward pass and was not modified since."""

    def has_started(self) -> bool:
        """True if the all-reduce of every gradient bucket has started."""

    def start_rest(self) -> None:
        """Starts the all-reduce of the remaining buckets, filled or not, to match calls by the other workers."""


class Groups(Protocol):
    """The process groups that a worker is in."""

    def has(self, name: str) -> bool:
        """True if this worker is in the process group of this name."""

    def get(self, members: tuple[int, ...], name: str, meet: Callable[[], bool]) -> Any:
        """Returns the process group ``name``, and creates it if needed.

        ``meet`` is a barrier for all ``members`` before the creation; it returns False if one of them has died.
        """

    def start(self, name: str, values: Any) -> None:
        """Starts an all-reduce (sum) of ``values`` in the process group ``name``, and does not wait for it."""

    def sum(self, group: Any, values: Any, has_failed: Callable[[], bool]) -> Any:
        """All-reduces (sums) ``values`` in ``group``. Also waits for the all-reduces begun by ``start``."""

    def drop(self, name: str = "") -> None:
        """Closes the group of this name, or all, so that collectives still running in other workers fail."""
