"""An exchange between hosts with nothing in it but sockets, adding and the user's optimizer, to compare with.

    backward --bucket--> to whoever averages it --sum--> to all --> optimizer.step()

Nobody may come, leave or fail; nothing is numbered, checked, kept or encrypted.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from pathlib import Path
from queue import SimpleQueue

import torch
from torch import Tensor, optim

_BUCKET_BYTES = 2**20
_START_S = 120.0


class Least:
    """In place of ``optimizer``; each worker is a host to it. Two hosts send each other everything, of more each
    averages its part. All parameters are float32 and get a gradient at every step."""

    def __init__(self, optimizer: optim.Optimizer, rank: int, hosts: int, path: str) -> None:
        self._optimizer, self._rank, self._hosts = optimizer, rank, hosts
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        self._gradient = torch.zeros(sum(p.numel() for p in parameters))
        self._buckets: list[slice] = []
        self._unmade: list[int] = []  # so many parameters of each
        stop = start = len(self._gradient)
        count = 0
        for parameter in reversed(parameters):
            start, count = start - parameter.numel(), count + 1
            parameter.grad = self._gradient[start : start + parameter.numel()].view_as(parameter)
            bucket = len(self._buckets)
            parameter.register_post_accumulate_grad_hook(lambda _, bucket=bucket: self._made(bucket))
            if (stop - start) * 4 >= _BUCKET_BYTES or start == 0:
                self._buckets.append(slice(start, stop))
                self._unmade.append(count)
                stop, count = start, 0
        self._counts = list(self._unmade)
        self._changed = threading.Condition()
        self._events: list[set[str]] = [set() for _ in self._buckets]  # those before a bucket is averaged
        self._finished = 0
        peers = _connect(rank, hosts, path)
        self._others = {peer: torch.zeros_like(self._gradient) for peer in peers}
        self._queues: dict[int, SimpleQueue[tuple[int, bool]]] = {peer: SimpleQueue() for peer in peers}
        for peer, sock in peers.items():
            threading.Thread(target=self._send, args=(sock, peer), daemon=True).start()
            threading.Thread(target=self._take, args=(sock, peer), daemon=True).start()

    def zero_grad(self) -> None:
        self._gradient.zero_()

    def step(self) -> None:
        # Each is averaged here; with more hosts, sums also go to the others and come from them.
        all_of_it = len(self._buckets) * (1 if self._hosts == 2 else 2 * self._hosts - 1)
        with self._changed:
            self._changed.wait_for(lambda: self._finished == all_of_it)
            self._finished = 0
        self._counts = list(self._unmade)
        self._gradient.mul_(1 / self._hosts)
        self._optimizer.step()

    def _part(self, bucket: int, host: int) -> slice:
        """What ``host`` averages."""
        start, stop = self._buckets[bucket].start, self._buckets[bucket].stop
        if self._hosts == 2:
            return slice(start, stop)
        size = -(-(stop - start) // self._hosts)
        return slice(min(start + host * size, stop), min(start + (host + 1) * size, stop))

    def _made(self, bucket: int) -> None:
        self._counts[bucket] -= 1
        if not self._counts[bucket]:
            for queue in self._queues.values():
                queue.put((bucket, False))
            self._heard("made", bucket)

    def _heard(self, event: str, bucket: int) -> None:
        """The last of a bucket's events has it averaged: it is made, sent to the others, and theirs have come."""
        with self._changed:
            self._events[bucket].add(event)
            if len(self._events[bucket]) < 2 * self._hosts - 1:
                return
        own = self._part(bucket, self._rank)
        for other in self._others.values():
            self._gradient[own] += other[own]
        if self._hosts > 2:
            for queue in self._queues.values():
                queue.put((bucket, True))
        with self._changed:
            self._events[bucket].clear()
        self._finish()

    def _await_averaged(self, event: str, bucket: int) -> None:
        with self._changed:
            self._changed.wait_for(lambda: event not in self._events[bucket])

    def _finish(self) -> None:
        with self._changed:
            self._finished += 1
            self._changed.notify_all()

    def _send(self, sock: socket.socket, peer: int) -> None:
        while True:
            bucket, is_sum = self._queues[peer].get()
            sock.sendall(bytes((bucket, is_sum)), socket.MSG_MORE)
            sock.sendall(_bytes(self._gradient[self._part(bucket, self._rank if is_sum else peer)]))
            if is_sum:
                self._finish()
            else:
                self._heard(f"sent to {peer}", bucket)

    def _take(self, sock: socket.socket, peer: int) -> None:
        while head := sock.recv(2, socket.MSG_WAITALL):
            bucket, is_sum = head
            if is_sum:
                _fill(sock, self._gradient[self._part(bucket, peer)])
                self._finish()
            else:
                event = f"come from {peer}"
                self._await_averaged(event, bucket)  # its sender may be a step ahead
                _fill(sock, self._others[peer][self._part(bucket, self._rank)])
                self._heard(event, bucket)


def _bytes(tensor: Tensor) -> memoryview:
    return memoryview(tensor.numpy().data).cast("B")


def _fill(sock: socket.socket, tensor: Tensor) -> None:
    view = _bytes(tensor)
    while view:
        count = sock.recv_into(view, len(view), socket.MSG_WAITALL)
        if not count:
            os._exit(0)  # the benchmark is over
        view = view[count:]


def _connect(rank: int, hosts: int, path: str) -> dict[int, socket.socket]:
    """To each other host's worker; files beside ``path`` tell where it listens."""
    address, peers = os.environ["LEAST_ADDRESS"], {}
    with socket.create_server((address, 0)) as endpoint:
        written = Path(f"{path}.least{rank}.new")
        written.write_text(f"{address} {endpoint.getsockname()[1]}")
        written.rename(f"{path}.least{rank}")
        for other in range(rank):
            place, until_s = Path(f"{path}.least{other}"), time.monotonic() + _START_S
            while not place.exists() and time.monotonic() < until_s:
                time.sleep(0.05)
            there, port = place.read_text().split()
            peers[other] = socket.create_connection((there, int(port)))
            peers[other].sendall(bytes([rank]))
        while len(peers) < hosts - 1:
            sock, _ = endpoint.accept()
            peers[sock.recv(1)[0]] = sock
    for sock in peers.values():
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return peers
