"""Sends a new worker the exact parameters while it takes its first local steps.

The shared parameters do not change during a period. So the worker begins it with a compressed copy, and needs the exact
one only to apply the period's average. Otherwise all workers would wait for the transfer at the period's end.
Only the difference between the two copies travels (``allreduce/exact_difference.py``).
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from paceline.core.params.average import FlatVectors
from paceline.core.params.packing import bytes_to_tensor
from paceline.errors import ConfigError
from paceline.hosts.allreduce.exact_difference import encode_difference, split_into_chunks
from paceline.hosts.links.worker_link_proxy import WorkerConnection
from paceline.network.link import LinkEndedError
from paceline.network.tensor_inbox import send_tensor
from paceline.protocol.hosts.remote_messages import UseExactParameters


class BackgroundParameters:
    """Sends, in a thread, what turns the worker's ``approximate`` parameters of optimizer ``index`` into ``exact``.

    It copies ``exact``, and takes ownership of ``approximate``.
    """

    def __init__(self, channel: WorkerConnection, index: int, exact: FlatVectors, approximate: FlatVectors) -> None:
        self.vectors = {vector: values.clone() for vector, values in exact.items()}
        self.sent_bytes = 0
        self._chunks = split_into_chunks(self.vectors)
        self._approximate_chunks = split_into_chunks(approximate)
        self._channel = channel
        self._index = index
        self._is_awaited = False
        self._thread = threading.Thread(target=self._send_differences, name="paceline-parameters", daemon=True)

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def _send_differences(self) -> None:
        link = self._channel.link
        approximate_chunks, self._approximate_chunks = self._approximate_chunks, []
        with suppress(LinkEndedError):  # the proxy's next message raises the same error
            for number, (exact, approximate) in enumerate(zip(self._chunks, approximate_chunks, strict=True)):
                data = bytes_to_tensor(encode_difference(exact, approximate))
                if not self._is_awaited:
                    link.flush()
                self.sent_bytes += send_tensor(link, f"exact/{self._index}/{number}", data)

    def wait_until_queued(self) -> None:
        """Blocks until the rest is queued on the link, so that it arrives before the next message."""
        self._is_awaited = True
        self.start()
        self._thread.join()

    def apply_on_worker(self) -> None:
        """Makes the worker use the exact parameters. Raises ConfigError, WorkersLost, RunAbortedError.

        A chunk is sent again, whole, if the worker had other values than assumed, as may happen with NaN.
        """
        if failed := self._request_failed_chunks():
            with self._channel.raise_on_disconnect():
                for number in failed:
                    name = f"exact/{self._index}/{number}"
                    self.sent_bytes += send_tensor(self._channel.link, name, self._chunks[number])
            self._channel.call_worker(UseExactParameters(self._index, tuple(failed)))

    def _request_failed_chunks(self) -> Sequence[int]:
        answer = self._channel.call_worker(UseExactParameters(self._index)).value
        with suppress(msgspec.ValidationError):
            if (failed := msgspec.convert(answer, set[int])) <= {*range(len(self._chunks))}:
                return sorted(failed)
        raise ConfigError(f"worker {self._channel.rank} asked for parameters that optimizer {self._index} lacks")
