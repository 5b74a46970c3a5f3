"""The shared status of the workers as plain lists, for tests of the protocol's pure functions."""

from __future__ import annotations

from dataclasses import dataclass, field

from paceline.protocol.exclusion import excluded_workers


@dataclass
class ListRunState:
    """A run state of plain lists, for two loaders."""

    gone: list[int]
    parked: list[int]
    finished: dict[int, list[int]] = field(default_factory=dict)
    evaluated: list[int] = field(default_factory=lambda: [0, 0])
    trained: list[int] = field(default_factory=lambda: [0, 0])
    returned: list[int] = field(default_factory=lambda: [0, 0])
    drained: list[int] = field(default_factory=lambda: [0, 0])
    shardings: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    lost: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    common: int = 9
    joins: int = 0
    exits: list[int] = field(default_factory=lambda: [0])
    written: list[int] | None = None  # stands for ``out``, if a test changes it while it is read

    @property
    def out(self) -> list[int]:
        return self.written or [int(is_out) for is_out in excluded_workers(self)]

    @property
    def width(self) -> int:
        return len(self.gone)

    def passes(self, loader: int) -> list[int]:
        return self.finished.get(loader, [0] * len(self.gone))


def run_state(gone: str, parked: str, **finished: str) -> ListRunState:
    """Columns as digits, one a worker; ``loader0="110"`` are the passes over loader 0."""
    columns = {int(name.removeprefix("loader")): [int(d) for d in digits] for name, digits in finished.items()}
    return ListRunState([int(d) for d in gone], [int(d) for d in parked], columns)
