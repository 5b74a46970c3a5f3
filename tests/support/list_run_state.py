"""The shared status of the workers as plain lists, for tests of the protocol's pure functions."""

from __future__ import annotations

from dataclasses import dataclass, field

from paceline.protocol.exclusion import excluded_flag_per_worker


@dataclass
class ListRunState:
    """A test double of ``RunState`` that has lists in place of shared memory, for two loaders."""

    worker_state: list[int]
    wait_state: list[int]
    finished: dict[int, list[int]] = field(default_factory=dict)
    loader_evaluated: list[int] = field(default_factory=lambda: [0, 0])
    loader_trained: list[int] = field(default_factory=lambda: [0, 0])
    returned_batches: list[int] = field(default_factory=lambda: [0, 0])
    drained_epochs: list[int] = field(default_factory=lambda: [0, 0])
    sharding_ids: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    needs_reshard: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    any_rank: int = 9
    num_joins: int = 0
    num_exclusions: list[int] = field(default_factory=lambda: [0])
    written: list[int] | None = None  # replaces ``excluded``, if a test changes it while it is read

    @property
    def excluded(self) -> list[int]:
        return self.written or [int(is_out) for is_out in excluded_flag_per_worker(self)]

    @property
    def rank_limit(self) -> int:
        return len(self.worker_state)

    def finished_epochs(self, loader: int) -> list[int]:
        return self.finished.get(loader, [0] * len(self.worker_state))


def run_state(gone: str, parked: str, **finished: str) -> ListRunState:
    """Columns as digits, one a worker; ``loader0="110"`` are the passes over loader 0."""
    columns = {int(name.removeprefix("loader")): [int(d) for d in digits] for name, digits in finished.items()}
    return ListRunState([int(d) for d in gone], [int(d) for d in parked], columns)
