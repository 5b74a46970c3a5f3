"""Draws a run on two or three machines from a seed: its script, how its machines meet, and one to three faults."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace

from tests.acceptance.scripts.problems import BATCH_SIZE
from tests.support.machine_faults.scripts.settings import BATCH_S, NUM_SAMPLES, Settings

REBOOTS = ("power", "shutdown")
OUTAGES = (*REBOOTS, "cable", "sleep", "address")  # the machine is off the network meanwhile
_KINDS = (*("kill", "power", "cable", "sleep", "ctrl_c") * 2, "shutdown", "address", "leave", "join", "disk")
_DURATIONS_S = {"sleep": (20, 60), "address": (20, 40), "disk": (15, 40), "ctrl_c": (0, 8), "kill": (0, 0)}
_FIRST_CHECKPOINT_S = 66


@dataclass(frozen=True)
class Fault:
    """``address`` is a sleep, from which the machine wakes with a new address. ``disk`` fills the machine's disk."""

    kind: str
    machine: int
    epochs: float  # that are done when it begins; a whole number means that epoch's evaluation
    duration_s: int | None  # None: the machine never returns
    pause_s: int = 0  # at least, since the previous fault

    def __str__(self) -> str:
        duration = "for good" if self.duration_s is None else f"for {self.duration_s} s"
        return f"{self.kind}({self.machine} at {self.epochs:g} {duration})"


@dataclass(frozen=True)
class RunPlan:
    script: str  # wrap or ddp
    starter: str  # ssh or invite
    num_machines: int
    options: str
    settings: Settings
    faults: tuple[Fault, ...]
    awaits_recovery: bool  # False: the script hurries to its end as soon as the last fault is over

    @property
    def arrangement(self) -> str:
        return f"{self.script} {self.starter} {self.options}".strip()

    def __str__(self) -> str:
        settings = " ".join(f"{name}={value}" for name, value in vars(self.settings).items())
        faults = " ".join(map(str, self.faults)) + " early_end" * (not self.awaits_recovery)
        return f"{self.arrangement} machines={self.num_machines} {settings} {faults}"


def draw_plan(seed: int) -> RunPlan:
    chance = random.Random(seed)
    plan = RunPlan(
        script=("wrap", "ddp")[seed % 2],
        starter=("ssh", "invite")[seed // 2 % 2],
        num_machines=chance.choice([2, 2, 3]),
        options="--auto" if chance.random() < 0.3 else "",
        settings=Settings(
            optimizer=chance.choice(["adam", "sgd"]),
            schedule=chance.choice(["linear", "cosine", "cycle"]),
            accumulated=chance.choice([1, 1, 2]),
            reloads_best=chance.random() < 0.3,
        ),
        faults=(),
        awaits_recovery=chance.random() < 0.7,
    )
    for _ in range(chance.randint(1, 3)):
        plan = replace(plan, faults=(*plan.faults, _draw_fault(plan, chance)))
    outages_s = sum((fault.duration_s or 0) / 2 + 8 for fault in plan.faults)
    epochs = math.ceil(max(plan.faults[-1].epochs + 4, 3 + (outages_s + 20) / _epoch_s(plan)))
    best_epoch = chance.choice([epochs, chance.randint(2, epochs)])
    return replace(plan, settings=replace(plan.settings, epochs=epochs, best_epoch=best_epoch))


def _draw_fault(plan: RunPlan, chance: random.Random) -> Fault:
    """Returns a fault after those of the plan. The manual promises that a run survives it, or can be resumed."""
    present = sorted({*range(plan.num_machines)} - {each.machine for each in plan.faults if each.duration_s is None})
    kind, machine = chance.choice(_KINDS), chance.choice(present)
    epochs = round((plan.faults[-1].epochs if plan.faults else 1) + chance.uniform(0.2, 2.5), 2)
    can_scale = len(present) > 1 and 0 in present and (plan.script, plan.starter) != ("ddp", "ssh")
    is_possible = {"leave": can_scale, "join": can_scale and not plan.faults, "ctrl_c": 0 in present}
    if not is_possible.get(kind, True):
        kind = "kill"
    machine = {"leave": present[-1], "join": present[-1], "ctrl_c": 0}.get(kind, machine)
    if kind in ("leave", "join") or chance.random() < 0.25:
        epochs = math.ceil(epochs)
    is_needed = len(present) == 1 or (machine, plan.starter) == (0, "invite")
    if kind in REBOOTS and is_needed:  # only a checkpoint helps
        epochs = max(epochs, round(_FIRST_CHECKPOINT_S / _epoch_s(plan), 2))
    durations_s = [chance.randint(3, 15), chance.randint(15, 35), *[None] * (not is_needed)]
    duration_s = chance.randint(*_DURATIONS_S[kind]) if kind in _DURATIONS_S else chance.choice(durations_s)
    return Fault(kind, machine, epochs, 0 if kind == "join" else duration_s, chance.randint(0, 8))


def _epoch_s(plan: RunPlan) -> float:
    return NUM_SAMPLES / BATCH_SIZE * BATCH_S / plan.num_machines + 0.3
