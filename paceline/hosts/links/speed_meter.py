"""Measures a process's links and local steps, from the traffic and the steps of the training itself."""

from __future__ import annotations

import socket
from collections import deque
from statistics import median_low
from weakref import WeakKeyDictionary

from msgspec.structs import astuple

from paceline.events import GradientTraffic
from paceline.network.link import Link
from paceline.protocol.messages import SpeedReport, Transfer
from paceline.system.tcp_counters import TcpCounters, read_tcp_counters

# Traffic below these sizes is not measured: the time of RPC calls and heartbeats shows latency, not bandwidth.
_MIN_TRANSFER_BYTES = 4096
_MIN_SEGMENT_BYTES = 800
_MAX_STEPS = 1000


class SpeedMeter:
    """One thread calls ``take_report``; any thread may call the other methods."""

    def __init__(self) -> None:
        self._ends_by_link = WeakKeyDictionary[Link, tuple[int | None, int | None]]()
        self._counters_by_socket = WeakKeyDictionary[socket.socket, TcpCounters]()
        self._step_times_s = deque[float](maxlen=_MAX_STEPS)
        self._compute_s = 0.0
        self._compute_s_by_optimizer = dict[int, float]()  # ``_compute_s`` at its last step
        self._gradient_by_optimizer = dict[int, GradientTraffic]()
        self._new_gradients = deque[GradientTraffic](maxlen=1)
        self.has_other_arithmetic = False  # as in ``SpeedReport``

    def add_link(self, link: Link, *, sender: int | None, receiver: int | None) -> None:
        """Measures what this process sends on ``link``. The ends are workers' ranks, or None for the coordinator."""
        self._ends_by_link[link] = sender, receiver

    def add_step(self, optimizer_index: int, compute_s: float) -> None:
        """``compute_s``: since the last step of any optimizer. An optimizer's first step is not timed."""
        self._compute_s += compute_s
        if optimizer_index in self._compute_s_by_optimizer:
            self._step_times_s.append(self._compute_s - self._compute_s_by_optimizer[optimizer_index])
        self._compute_s_by_optimizer[optimizer_index] = self._compute_s

    def add_gradient(self, optimizer_index: int, gradient: GradientTraffic) -> None:
        self._gradient_by_optimizer[optimizer_index] = gradient
        dense_bytes, sparse_bytes, fractions = zip(*map(astuple, self._gradient_by_optimizer.values()), strict=True)
        self._new_gradients.append(GradientTraffic(sum(dense_bytes), sum(sparse_bytes), min(fractions)))

    def take_report(self) -> SpeedReport | None:
        """Returns what was measured since the last call, if anything."""
        step_times_s = [self._step_times_s.popleft() for _ in range(len(self._step_times_s))]
        links = filter(None, (reference() for reference in self._ends_by_link.keyrefs()))
        transfers = tuple(filter(None, map(self._measure_transfer, links)))
        gradient = self._new_gradients.pop() if self._new_gradients else None
        if not (transfers or step_times_s or gradient):
            return None
        return SpeedReport(transfers, median_low(step_times_s or [0.0]), gradient, self.has_other_arithmetic)

    def _measure_transfer(self, link: Link) -> Transfer | None:
        if (sock := link.send_socket) is None or (now := read_tcp_counters(sock)) is None:
            return None
        before = self._counters_by_socket.get(sock, TcpCounters())
        self._counters_by_socket[sock] = now
        size_bytes = now.acked_bytes - before.acked_bytes
        if size_bytes < max(_MIN_TRANSFER_BYTES, _MIN_SEGMENT_BYTES * (now.num_segments - before.num_segments)):
            return None
        busy_s = max(now.busy_s - before.busy_s, 0.0)
        return Transfer(*self._ends_by_link[link], size_bytes, busy_s, now.min_round_trip_s)
