"""What ``benchmarks.time_to_loss`` runs and measures, and the file in which its results accumulate."""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec import Struct


class Cluster(Struct, frozen=True):
    """Machines and their links. By default, batches are not stretched and links are not shaped."""

    speeds: tuple[float, ...]
    batch_s: float = 0.0  # of the fastest machine, for an equal share of the global batch
    bits_per_s: float = 0.0
    round_trip_s: float = 0.0


class Method(Struct, frozen=True):
    library: str  # alone, paceline, ddp or diloco
    options: tuple[tuple[str, str], ...] = ()


class Trial(Struct, frozen=True):
    """One training, with a whole schedule of the learning rate."""

    model: str
    method: Method
    cluster: Cluster
    num_steps: int
    batch_size: int  # of one worker
    lr: float
    seed: int
    num_evaluations: int = 1


class Outcome(Struct, frozen=True, tag=True):
    trial: Trial
    losses: list[tuple[int, float]]  # (step, held-out loss); empty if the training diverged
    times_s: list[float]  # when the first step began, and when each step ended
    load: float = 0.0  # the share of the cores that all programs used during the steps
    startup_s: float = 0.0
    output: str = ""  # of the first host

    @property
    def loss(self) -> float:
        return self.losses[-1][1] if self.losses else float("inf")


class Score(Struct, frozen=True, tag=True):
    """One seed of one row of a table."""

    table: str
    row: str
    seed: int
    lr: float
    curve: list[tuple[float, float]]  # (seconds, held-out loss); empty if the training diverged
    speedup: float
    load: float = 0.0  # the share of the cores that all programs used during the steps
    startup_s: float = 0.0


class ResultFile:
    """A JSON line for each result. A later line replaces an earlier one of the same trial, or row and seed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.outcomes: dict[Trial, Outcome] = {}
        self.scores: dict[tuple[str, str, int], Score] = {}
        self.reload()

    def reload(self) -> None:
        if self._path.exists():
            for result in msgspec.json.Decoder(Outcome | Score).decode_lines(self._path.read_bytes()):
                if isinstance(result, Outcome):
                    self.outcomes[result.trial] = result
                else:
                    self.scores[result.table, result.row, result.seed] = result

    def append(self, result: Outcome | Score) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(result) + b"\n")
        self.reload()  # with what other processes have appended
