"""Predicts the speed of synchronous training on several equal machines, from one machine's measured step time and the
speed of the network."""

from __future__ import annotations

from dataclasses import dataclass

_FORWARD = 1 / 3  # the forward pass's fraction of the compute time; the backward pass takes about twice as long
# Compute time of the slower of two identical machines in a step, relative to their mean. The cause is random jitter
# (measured by benchmarks/second_machine.py).
_SLOWER = 1.15


@dataclass(frozen=True)
class MeasuredStep:
    """The mean duration of a training step on one machine. ``computing_s``: the part of ``seconds`` that a worker
    spends computing, as opposed to waiting or exchanging gradients."""

    seconds: float
    computing_s: float
    gradient_bytes: int


def step_of(step: MeasuredStep, machines: int, bytes_per_s: float, round_trip_s: float = 0.0) -> tuple[float, float]:
    """Returns the best-case and worst-case duration, in seconds, of a step on several machines.

    In the best case, sending gradients overlaps with the whole backward pass. In the worst case, sending begins after
    the backward pass, and all machines wait for the slowest. ``bytes_per_s``: the bandwidth in each direction while
    both directions are in use.
    """
    if machines == 1:
        return step.seconds, step.seconds
    wire_s = all_reduce_s(machines, step.gradient_bytes / bytes_per_s) + round_trip_s
    rest_s = step.seconds - step.computing_s
    forward_s = _FORWARD * step.computing_s
    return forward_s + max(step.computing_s - forward_s, wire_s) + rest_s, _SLOWER * step.computing_s + wire_s + rest_s


def all_reduce_s(machines: int, link_s: float) -> float:
    """Returns the time in which machines average their gradients. ``link_s``: the time to send all gradients once."""
    return 2 * (machines - 1) / machines * link_s


def speedup(step: MeasuredStep, machines: int, bytes_per_s: float, round_trip_s: float = 0.0) -> tuple[float, float]:
    """Returns the lowest and the highest speed of several machines, as a multiple of one machine's."""
    shortest_s, longest_s = step_of(step, machines, bytes_per_s, round_trip_s)
    return machines * step.seconds / longest_s, machines * step.seconds / shortest_s
