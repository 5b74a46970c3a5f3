"""Draws a small job and its two faults from a seed.

Epochs are short, most checkpoints are at an epoch's end, and the second fault usually comes in the first steps after
the first one. Such jobs have found the most.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from paceline.paces import parse_pace

EPOCHS = 6
BATCH_SIZE = 4
KILLS = ("kill_one", "kill_all")
STOPS = ("ctrl_c", "kill_launcher")  # the run is resumed after these
# What a script does about the batches after an epoch's last whole interval of gradient accumulation.
REMAINDERS = ("step_at_last_batch", "step_after_loop", "no_step", "global_counter")
SIZED_SCHEDULES = ("sized_lambda", "sized_argument")  # these fall over a length from ``len(loader)``
_PACES = ("sync",) * 7 + ("quorum", "bounded:1", "async", "async:3", "local:2", "local:3:nesterov", "overlap:4")
_SCHEDULES = ("batch", "batch", "batch", "epoch", "epoch", "both", "both", "set_by_hand", "scaled_by_hand")
_KINDS = (*KILLS, *KILLS, "ctrl_c", *STOPS, *("scale_up", "scale_down") * 2)
_PLACES_IN_LOOP = ("before_step", "after_step", "after_scheduler")
_PLACES_AFTER_LOOP = ("after_loop", "after_epoch")


@dataclass(frozen=True)
class Fault:
    """Worker ``rank`` causes the fault at ``place`` in the script. From ``epoch`` on, and after the previous fault, its
    process first passes that place ``num_visits_before`` times. From ``last_epoch`` on, any worker causes it."""

    kind: str
    workers: int  # after the fault
    rank: int = 0
    place: str = "before_step"
    epoch: int = 0
    num_visits_before: int = 0
    last_epoch: int = EPOCHS - 2
    in_replay: bool = False  # visits count while a restarted script replays, too
    delay_s: float = 0.0
    # Worker ``rank`` stays at the place until the new worker has joined, and the others until it has asked for a shard.
    awaits_join: bool = False


@dataclass(frozen=True)
class JobPlan:
    """``shards``: "even"; "short_batch" if the last step's batches lack samples; "drop_last" if it lacks a batch."""

    workers: int = 2
    pace: str = "sync"
    assign: str = "round_robin"
    batches_per_step: int = 0
    steps: int = 5  # an initial worker's batches in an epoch
    accumulated: int = 1  # batches in an optimizer step
    remainder: str = "no_step"
    shards: str = "even"
    schedule: str = "batch"
    is_wrapped: bool = True  # the schedulers
    reads_length: bool = True  # ``len(loader)``, before training
    evaluates: bool = False
    checkpoint_every: int = 5
    batch_times_s: tuple[float, ...] = (0.0,)  # by rank
    faults: tuple[Fault, ...] = ()

    @property
    def samples(self) -> int:
        missing = {"even": 0, "short_batch": 1, "drop_last": BATCH_SIZE}[self.shards]
        return self.steps * (self.batches_per_step or self.workers) * BATCH_SIZE - missing

    @property
    def options(self) -> list[str]:
        options = f"--workers {self.workers} --pace {self.pace} --assign {self.assign} --restarts 9"
        options += f" --checkpoint-every {self.checkpoint_every} --keep-checkpoints 100 --check-first-step off"
        return options.split() + ["--batches-per-step", str(self.batches_per_step)] * bool(self.batches_per_step)

    @property
    def is_scaled(self) -> bool:
        return any(fault.workers != self.workers for fault in self.faults)

    @property
    def carries_gradients(self) -> bool:
        """True if an epoch's last gradients wait for a step in the next epoch. They end with their process."""
        return self.accumulated > 1 and self.remainder in ("no_step", "global_counter")

    @property
    def has_fixed_length(self) -> bool:
        """True if each epoch must advance a schedule as ``steps`` batches do. Without ``len(loader)``, the
        schedule follows the steps of the current workers. A resume has initial workers of its own."""
        if self.batches_per_step:
            return True
        if not self.reads_length:
            return not self.is_scaled
        return all(fault.workers == self.workers for fault in self.faults if fault.kind in STOPS)

    @property
    def undisturbed(self) -> JobPlan | None:
        """The job whose bits this one must have, if the manual promises any (same-result.md, faults.md)."""
        plain = replace(self, faults=(), batch_times_s=(0.0,))
        if self.batches_per_step:
            return replace(plain, workers=1, is_wrapped=False, reads_length=True, evaluates=False, checkpoint_every=1)
        is_repeatable = parse_pace(self.pace).is_synchronous and self.assign == "round_robin" and not self.is_scaled
        is_repeatable &= not self.carries_gradients
        steps_after_loop = self.accumulated > 1 and self.remainder == "step_after_loop"
        is_repeatable &= not (steps_after_loop and self.pace.startswith("local"))  # a limit in guarantees.md
        return plain if is_repeatable and all(fault.kind in STOPS for fault in self.faults) else None


def draw_plan(seed: int) -> JobPlan:
    rng = random.Random(seed)
    pace = rng.choice(_PACES)
    workers = 3 if pace == "quorum" else rng.choice((1, 2, 2, 2, 2, 3))
    batches_per_step = 4 if pace == "sync" and rng.random() < 0.55 else 0
    has_leases = not batches_per_step and rng.random() < (0.7 if pace.startswith(("bounded", "async")) else 0.3)
    steps = 5 if batches_per_step else rng.choice((4, 5, 5))
    first = _draw_fault(rng, workers, min_workers=2 if pace == "quorum" else 1)
    epoch = rng.randrange(3)
    num_visits_before = rng.choice((0, rng.randrange(steps), steps - 1)) if first.place in _PLACES_IN_LOOP else 0
    first = replace(first, epoch=epoch, last_epoch=epoch + 1, num_visits_before=num_visits_before, in_replay=False)
    second = _draw_fault(rng, first.workers, min_workers=2 if pace == "quorum" else 1)
    if rng.random() < 0.6 and first.kind in ("kill_one", "scale_up"):  # in the process that has just started
        second = replace(second, rank=first.rank if first.kind == "kill_one" else first.workers - 1)
    plan = JobPlan(
        workers=workers,
        pace="quorum:2" if pace == "quorum" else pace,
        assign="lease" if has_leases else "round_robin",
        batches_per_step=batches_per_step,
        steps=steps,
        shards=rng.choice(("even", "short_batch", *["drop_last" if batches_per_step or workers > 1 else "even"] * 2)),
        schedule=(schedule := rng.choice(_SCHEDULES)),
        is_wrapped=not schedule.endswith("by_hand") and rng.random() < 0.65,
        evaluates=rng.random() < 0.4,
        checkpoint_every=rng.choice((steps, steps, steps, 3)),
        batch_times_s=rng.choice(((0.0,), (0.003,), (0.002, 0.008), (0.008, 0.002))),
        reads_length=rng.random() < 0.75,
        faults=(first, second),
    )
    if not batches_per_step and rng.random() < 0.45:
        accumulated, steps = rng.choice(((2, 6), (2, 7), (3, 8), (3, 9)))
        plan = replace(plan, accumulated=accumulated, steps=steps, remainder=rng.choice(REMAINDERS), reads_length=True)
    if plan.reads_length and schedule == "batch":
        plan = replace(plan, schedule=rng.choice(("batch", *SIZED_SCHEDULES)))
    return plan


def _draw_fault(rng: random.Random, workers: int, *, min_workers: int) -> Fault:
    kind = rng.choice([kind for kind in _KINDS if kind != "scale_down" or workers > min_workers])
    change = {"scale_up": 1, "scale_down": -1}.get(kind, 0)
    if kind in STOPS and rng.random() < 0.25:
        change = rng.choice((1, -1)) if workers > min_workers else 1
    place = rng.choice(_PLACES_IN_LOOP * 2 + _PLACES_AFTER_LOOP)
    return Fault(
        kind,
        workers + change,
        rank=rng.randrange(workers),
        place=place,
        num_visits_before=rng.choice((0, 0, 1, 2)) if place in _PLACES_IN_LOOP else 0,
        in_replay=kind in KILLS and rng.random() < 0.15,
        delay_s=rng.random() * 0.004 if kind in KILLS and rng.random() < 0.3 else 0.0,
    )
