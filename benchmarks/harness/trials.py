"""What ``benchmarks.time_to_loss`` runs and measures, and the file in which its results accumulate."""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec import Struct

DIVERGED_LOSS = 100.0  # an untrained model has at most 5
STEP_LOG = "steps.log"  # if it exists, each worker adds a line for a step: time, run's count, machine, samples
SLOWDOWN_FILE = "slowdown"  # RANK.slowdown, a symbolic link to a number, makes that worker's batches so much longer


class Cluster(Struct, frozen=True):
    """Machines and their links. By default, batches are not stretched and links are not shaped."""

    speeds: tuple[float, ...]
    batch_s: float = 0.0  # of the fastest machine, for a batch of the script
    bits_per_s: float = 0.0
    round_trip_s: float = 0.0
    cores: tuple[int, ...] = ()  # the one to which each machine is pinned; by default, they share all
    has_fixed_batch_time: bool = False  # True if a part of a batch takes as long as all of it, as on a GPU with room

    @property
    def is_timed(self) -> bool:
        return bool(self.batch_s or self.cores)


class Method(Struct, frozen=True):
    library: str  # alone, paceline, ddp or diloco
    options: tuple[tuple[str, str], ...] = ()
    uses_trainer: bool = False  # True for the script with Transformers' Trainer, which runs alone or under paceline

    @property
    def module(self) -> str:
        return f"benchmarks.workloads.{'timed_trainer' if self.uses_trainer else 'timed_training'}"

    @property
    def is_auto(self) -> bool:
        """True with ``--auto``, which keeps the steps of one machine if it can."""
        return "auto" in dict(self.options)

    @property
    def is_open(self) -> bool:
        """True if the first machine begins alone, and the others join by invitation."""
        return "open" in dict(self.options)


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

    def __str__(self) -> str:
        script = " with the Trainer" if self.method.uses_trainer else ""
        return f"{self.method.library}{script}, {self.num_steps} steps, learning rate {self.lr:g}, seed {self.seed}"


class Outcome(Struct, frozen=True, tag=True):
    """Times count from the command."""

    trial: Trial
    losses: list[tuple[int, float]]  # (step, held-out loss); empty if the training diverged
    times_s: list[float]  # when the first step began, and when each step ended
    evaluations_s: list[float]  # how long each evaluation took. The last one follows the last step
    total_s: float
    step_cpu_s: float = 0.0  # of all threads of the busiest worker
    load: float = 0.0  # the share of the cores that all programs used during the steps
    output: str = ""  # of paceline's commands
    joins_s: list[float] = []  # for each invited machine, from its ``paceline join`` to the start of its first step

    @property
    def loss(self) -> float:
        return self.losses[-1][1] if self.losses else float("inf")


class Phases(Struct, frozen=True):
    """Where the seconds of a command went."""

    start_s: float
    batches_s: float  # the forward and backward passes, if all machines had equal shares of the time
    overhead_s: float  # the rest of the steps: the optimizer, the exchange, waits and checkpoints
    evaluations_s: float
    end_s: float

    @property
    def steps_s(self) -> float:
        return self.batches_s + self.overhead_s

    @property
    def total_s(self) -> float:
        return self.start_s + self.steps_s + self.evaluations_s + self.end_s


class Score(Struct, frozen=True, tag=True):
    """One seed of one row of a table."""

    table: str
    row: str
    seed: int
    lr: float
    curve: list[tuple[float, float]]  # (seconds, held-out loss); empty if the training diverged
    speedup: float  # of the whole command
    steps_speedup: float
    phases: Phases
    step_cpu_s: float = 0.0
    load: float = 0.0


class ResultFile:
    """A JSON line for each result. A later line replaces an earlier one of the same trial, or row and seed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.outcomes: dict[Trial, Outcome] = {}
        self.scores: dict[tuple[str, str, int], Score] = {}
        self.reload()

    def reload(self) -> None:
        if not self._path.exists():
            return
        try:
            results = msgspec.json.Decoder(Outcome | Score).decode_lines(self._path.read_bytes())
        except msgspec.DecodeError as error:
            raise SystemExit(f"error: {self._path} is damaged or of another version ({error}); delete it") from None
        for result in results:
            if isinstance(result, Outcome):
                self.outcomes[result.trial] = result
            else:
                self.scores[result.table, result.row, result.seed] = result

    def append(self, result: Outcome | Score) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(result) + b"\n")
        self.reload()  # with what other processes have appended
