"""Estimates the speeds of a run's machines and their links, and names the one that holds the run back.

A *flow* is what one machine sends to another. Its speed is its bytes, divided by the time in which it had bytes to
deliver. The flows of an exchange share a link, so a link's speed is the sum of its flows' speeds. That is the speed
that the run gets: it is too low if the other ends limit all flows, and too high if the flows take turns.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import NamedTuple

from paceline.events import MachineStatus, WorkerTotals

STEP_WINDOW_S = 8.0
MIN_STEP_SAMPLES = 3  # so that one evaluation or compilation does not count
MIN_LOST_FRACTION = 0.15  # of the workers' time. If they lose less, nothing holds the run back
SLOW_STEP_RATIO = 1.5
SLOW_LINK_RATIO = 3.0
_FLOW_WINDOW_S = 3.0  # of busy time
_MAX_FLOW_SAMPLES = 12
_MIN_BUSY_S = 0.02  # a few of the kernel's timer ticks


class StepTimeWindow:
    """A worker's recent computing times for a step."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, float]]()

    def add(self, step_s: float, now_s: float) -> None:
        self._samples.append((now_s, step_s))
        while len(self._samples) > MIN_STEP_SAMPLES and self._samples[0][0] < now_s - STEP_WINDOW_S:
            self._samples.popleft()

    @property
    def step_s(self) -> float | None:
        return median_low(step_s for _, step_s in self._samples) if len(self._samples) >= MIN_STEP_SAMPLES else None


class LinkSpeeds:
    """The recent flows between machines."""

    def __init__(self) -> None:
        self._samples_by_flow = defaultdict[tuple[str, str], deque[tuple[int, float]]](
            lambda: deque(maxlen=_MAX_FLOW_SAMPLES)
        )

    def add(self, sender: str, receiver: str, size_bytes: int, busy_s: float) -> None:
        samples = self._samples_by_flow[sender, receiver]
        samples.append((size_bytes, busy_s))
        while sum(seconds for _, seconds in samples) - samples[0][1] >= _FLOW_WINDOW_S:
            samples.popleft()

    def forget(self, machine: str) -> None:
        for flow in [flow for flow in self._samples_by_flow if machine in flow]:
            del self._samples_by_flow[flow]

    def bytes_per_s(self, machine: str) -> tuple[float | None, float | None]:
        """Returns the machine's upload and download speeds. Each is None until enough data was sent to measure it."""
        flows = self._samples_by_flow.items()
        sent = [samples for (sender, _), samples in flows if sender == machine]
        received = [samples for (_, receiver), samples in flows if receiver == machine]
        return _sum_speeds(sent), _sum_speeds(received)

    def has_flow_without(self, machine: str) -> bool:
        return any(machine not in flow for flow in self._samples_by_flow)


def _sum_speeds(flows: Collection[Collection[tuple[int, float]]]) -> float | None:
    totals = [(sum(size for size, _ in samples), sum(busy_s for _, busy_s in samples)) for samples in flows]
    if all(busy_s < _MIN_BUSY_S for _, busy_s in totals):
        return None
    return sum(size_bytes / max(busy_s, _MIN_BUSY_S / 4) for size_bytes, busy_s in totals)


class Bottleneck(NamedTuple):
    """``subject`` stays the same while only the numbers in ``text`` change."""

    subject: str
    text: str


def find_bottleneck(machines: Sequence[MachineStatus], *, hub: str = "") -> Bottleneck | None:
    """Names the machine or link for which the others wait. ``machines``: those that train. ``hub``: the machine through
    which all exchanges pass, if any."""
    network = max((machine.network for machine in machines), default=0.0)
    waiting = max((machine.waiting or 0.0 for machine in machines), default=0.0)
    link = _find_slow_link(machines, hub) if network >= MIN_LOST_FRACTION else None
    machine = _find_slow_machine(machines) if waiting >= MIN_LOST_FRACTION else None
    return (link or machine) if network >= waiting else (machine or link)


def _find_slow_machine(machines: Sequence[MachineStatus]) -> Bottleneck | None:
    step_s_by_name = {machine.name: machine.step_s for machine in machines if machine.step_s}
    if len(step_s_by_name) < 2:
        return None
    name = max(step_s_by_name, key=step_s_by_name.__getitem__)
    slowest_s = step_s_by_name.pop(name)
    others_s = median_low(step_s_by_name.values())
    if slowest_s < SLOW_STEP_RATIO * others_s:
        return None
    text = f"{name} holds the run back: it computes a step in {format_seconds(slowest_s)}"
    return Bottleneck(name, f"{text}, the other{'s' * (len(step_s_by_name) > 1)} in {format_seconds(others_s)}")


def _find_slow_link(machines: Sequence[MachineStatus], hub: str) -> Bottleneck | None:
    measured = sorted((each for each in machines if math.isfinite(link_bytes_per_s(each))), key=link_bytes_per_s)
    if len(measured) < 2:
        return None
    slowest, *others = measured
    if len(machines) == 2:  # both ends measure the same flows
        first, second = machines
        text = f"the link between {first.name} and {second.name} holds the run back"
        return Bottleneck("the only link", f"{text}: {second.name} {describe_link(second)}")
    typical = median_low(map(link_bytes_per_s, others))
    if SLOW_LINK_RATIO * link_bytes_per_s(slowest) <= typical:
        text = f"the link of {slowest.name} holds the run back: it {describe_link(slowest)}"
        return Bottleneck(f"link of {slowest.name}", f"{text}, the others at {format_bits_per_s(typical)}")
    for machine in measured:
        if machine.name == hub:
            text = f"the link of {hub} holds the run back: it carries all exchanges, and {describe_link(machine)}"
            return Bottleneck(f"link of {hub}", text)
    return None


def link_bytes_per_s(machine: MachineStatus) -> float:
    """Returns the speed of the slower direction; infinity if none is measured."""
    return min(machine.send_bytes_per_s or math.inf, machine.receive_bytes_per_s or math.inf)


def describe_link(machine: MachineStatus) -> str:
    """Returns ``sends at 9.5 Mbit/s and receives at 94 Mbit/s``."""
    speeds = ("sends", machine.send_bytes_per_s), ("receives", machine.receive_bytes_per_s)
    return " and ".join(f"{verb} at {format_bits_per_s(speed)}" for verb, speed in speeds if speed)


def format_bits_per_s(bytes_per_s: float) -> str:
    megabits = 8e-6 * bytes_per_s
    return f"{megabits:,.0f} Mbit/s" if megabits >= 9.95 else f"{megabits:.2g} Mbit/s"


def format_seconds(seconds: float) -> str:
    return f"{seconds:,.1f} s" if seconds >= 0.999 else f"{round(1e3 * seconds, 2):.3g} ms"


def estimate_speedup_over_first_machine(workers: Sequence[WorkerTotals]) -> float | None:
    """Returns the run's samples per second, divided by what worker 0's machine would train without waiting for other
    machines. That is an upper limit, since encoding and sending also slow that machine's steps. Returns None if no
    other machine has trained, or if the samples were not counted."""
    trained = [worker for worker in workers if worker.samples and worker.computing_s > 0]
    if not trained or trained[0].rank:
        return None
    first = trained[0]
    own = [worker for worker in trained if worker.host == first.host]
    if len(own) == len(trained):
        return None
    alone_samples_per_s = sum(each.samples / (each.computing_s + each.exchanging_s - each.network_s) for each in own)
    run_s = first.computing_s + first.exchanging_s + first.waiting_s
    return sum(worker.samples for worker in trained) / run_s / alone_samples_per_s
