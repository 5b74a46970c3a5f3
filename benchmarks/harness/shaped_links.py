"""Gives the links of virtual hosts a rate, also for small messages, and a latency."""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from benchmarks.harness.trials import Cluster
from tests.support.hosts.namespaces import Host

_TUNSETIFF, _IFF_TAP, _IFF_NO_PI = 0x400454CA, 0x0002, 0x1000  # linux/if_tun.h
# A burst passes without delay, so it is a tiny part of a batch's time: at least a frame, and what the timer's lateness
# needs. A small burst costs CPU time, since the shaper must cut what TCP hands over, as a network card would for free.
_MIN_BURST_BYTES, _MIN_BURST_S, _BURST_BATCHES = 2000, 0.0005, 0.002
_QUEUE_BYTES = 1_500_000  # Linux's usual 1,000 frames


@contextmanager
def shaped_links(hosts: Sequence[Host], cluster: Cluster) -> Iterator[None]:
    bits_per_s = cluster.bits_per_s
    with ExitStack() as stack:
        if cluster.round_trip_s:
            stack.enter_context(_delayed(hosts, cluster.round_trip_s))
        burst_s = max(_MIN_BURST_S, _BURST_BATCHES * cluster.batch_s)
        burst_bytes = max(_MIN_BURST_BYTES, round(bits_per_s / 8 * burst_s))
        shape = f"root tbf rate {bits_per_s:.0f}bit burst {burst_bytes} limit {_QUEUE_BYTES}"
        for host in hosts if bits_per_s else ():
            _run(f"tc -n {host.namespace} qdisc replace dev {host.interface} {shape}")
            _run(f"tc qdisc replace dev {host.bridge_interface} {shape}")
        yield


@contextmanager
def _delayed(hosts: Sequence[Host], round_trip_s: float) -> Iterator[None]:
    """Replaces each host's veth pair by two TAP devices with a relay between them, since not all kernels have netem."""
    with ExitStack() as stack:
        peers = {}
        for host in hosts:
            _run(f"ip link del {host.bridge_interface}")
            inner, outer = (stack.enter_context(_open_tap(name)) for name in (host.interface, host.bridge_interface))
            peers.update({inner: outer, outer: inner})
            _run(f"ip link set {host.interface} netns {host.namespace}")
            _run(f"ip -n {host.namespace} addr add {host.address}/24 dev {host.interface}")
            _run(f"ip -n {host.namespace} link set {host.interface} up")
            network = f"{host.address.rpartition('.')[0]}.0/24"
            _run(f"ip -n {host.namespace} route replace {network} dev {host.interface} congctl cubic")
            _run(f"ip link set {host.bridge_interface} up")
            host.plug()
        # A round trip passes the links of two hosts, each twice.
        relay = multiprocessing.get_context("fork").Process(target=_relay, args=(peers, round_trip_s / 4))
        relay.start()
        stack.callback(relay.join)
        stack.callback(relay.kill)
        yield


@contextmanager
def _open_tap(name: str) -> Iterator[int]:
    with open("/dev/net/tun", "r+b", buffering=0) as device:
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI))
        yield device.fileno()


def _relay(peers: Mapping[int, int], delay_s: float) -> None:
    frames = deque[tuple[float, int, bytes]]()
    with suppress(KeyboardInterrupt):
        while True:
            timeout_s = max(frames[0][0] - time.monotonic(), 0.0) if frames else None
            for source in select.select(peers, [], [], timeout_s)[0]:
                frames.append((time.monotonic() + delay_s, peers[source], os.read(source, 2048)))
            while frames and frames[0][0] <= time.monotonic():
                os.write(*frames.popleft()[1:])


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)
