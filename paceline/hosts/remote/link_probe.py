"""Measures the link between a remote worker and its proxy, in a time that does not depend on the model's size."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import cache

import torch

from paceline.core.params.packing import bytes_to_tensor
from paceline.hosts.remote.rpc_client import RpcClient
from paceline.protocol.hosts.trial_reports import LinkSpeed

PROBE_TENSOR_NAME = "probe"
_NUM_PINGS = 5
_MIN_PROBE_BYTES = 1 << 15
_MAX_PROBE_BYTES = 1 << 25
_MIN_TRANSFER_S = 0.15
_MIN_TRANSFER_ROUND_TRIPS = 4  # a shorter transfer measures TCP's slow start


def measure_link(client: RpcClient) -> LinkSpeed:
    """Returns the round-trip time, and the bandwidth of the slower direction."""
    round_trip_s = min(time_probe(client) for _ in range(_NUM_PINGS))
    upload = _measure_bytes_per_s(lambda size: time_probe(client, upload_bytes=size), round_trip_s)
    download = _measure_bytes_per_s(lambda size: time_probe(client, download_bytes=size), round_trip_s)
    return LinkSpeed(min(upload, download), round_trip_s)


def time_probe(client: RpcClient, *, upload_bytes: int = 1, download_bytes: int = 1) -> float:
    """Returns the seconds of one call to the proxy. Like any call, it delivers the worker's queued reports."""
    payload = make_probe_tensor(upload_bytes)
    start_s = time.perf_counter()
    client.channel.send_tensor(PROBE_TENSOR_NAME, payload)
    client.proxy.probe_link(download_bytes)
    client.channel.inbox.take(PROBE_TENSOR_NAME, torch.uint8)
    return time.perf_counter() - start_s


def make_probe_tensor(size_bytes: int) -> torch.Tensor:
    return _random_bytes()[:size_bytes]


@cache
def _random_bytes() -> torch.Tensor:
    return bytes_to_tensor(os.urandom(_MAX_PROBE_BYTES))  # random, since a tunnel may compress


def _measure_bytes_per_s(time_transfer: Callable[[int], float], round_trip_s: float) -> float:
    """Doubles the size until a transfer takes long enough twice, since a single one may have been disturbed."""
    min_s = max(_MIN_TRANSFER_S, _MIN_TRANSFER_ROUND_TRIPS * round_trip_s)
    size_bytes = _MIN_PROBE_BYTES
    while True:
        is_largest = size_bytes >= _MAX_PROBE_BYTES
        if (elapsed_s := time_transfer(size_bytes)) >= min_s or is_largest:
            elapsed_s = min(elapsed_s, time_transfer(size_bytes))
        if elapsed_s >= min_s or is_largest:
            return size_bytes / max(elapsed_s - round_trip_s, elapsed_s / 2)
        size_bytes *= 2
