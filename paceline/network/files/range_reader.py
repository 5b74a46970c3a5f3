"""Requests ranges of contents ahead of their use, and decides whether the answers are to be compressed.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from paceline.network.files.file_protocol import (
    CHUNK_BYTES,
    MAX_PENDING_REQUESTS,
    MAX_RANGES_PER_REQUEST,
    ContentRange,
    decode_answer,
    encode_request,
)

if TYPE_CHECKING:
    from paceline.network.files.file_channel import FileChannel

_COMPRESSED_BYTES_PER_S = 40e6  # what a slow core compresses at zlib's level 1
_REQUESTS_PER_PROBE = 48
_NUM_SPEED_SAMPLES = 9
_LINK_SHARE = 0.4  # of the time, for a transfer that yields the link
_MAX_PAUSE_S = 1.0


class RangeReader:
    """Context manager that reads the concatenated bytes of ``ranges`` from a ``FileServer``. The caller checks hashes.

    While ``should_yield()`` is true, the reader requests one chunk at a time, and pauses before the next. After an
    error that is not the channel's, it discards the pending answers, so that the channel can be used again.
    """

    def __init__(
        self, channel: FileChannel, ranges: Iterable[ContentRange], should_yield: Callable[[], bool] = lambda: False
    ) -> None:
        self._channel = channel
        self._requests = _group_into_requests(ranges)
        self._should_yield = should_yield
        self._compression = CompressionChoice()
        self._pending_sizes: deque[int] = deque()
        self._unread = memoryview(b"")
        self._last_answer_time_s = time.monotonic()
        self._last_answer_duration_s = 0.0

    def __enter__(self) -> RangeReader:
        return self

    def __exit__(self, error: type[BaseException] | None, *details: object) -> None:
        if error is None or issubclass(error, Exception):  # Ctrl-C does not wait
            for _ in self._pending_sizes:
                self._channel.receive()

    def iter_chunks(self, size_bytes: int) -> Iterator[memoryview]:
        """Yields the next ``size_bytes``. Raises FileTransferError, and the channel's errors."""
        while size_bytes:
            if not self._unread:
                self._unread = memoryview(self._receive_chunk())
            chunk = self._unread[:size_bytes]
            self._unread = self._unread[size_bytes:]
            size_bytes -= len(chunk)
            yield chunk

    def _receive_chunk(self) -> bytes:
        try:
            self._send_requests()
            answer = self._channel.receive()
        except BaseException:
            self._pending_sizes.clear()
            raise
        size_bytes = self._pending_sizes.popleft()
        self._last_answer_duration_s = time.monotonic() - self._last_answer_time_s
        self._last_answer_time_s += self._last_answer_duration_s
        if len(answer) > size_bytes:
            self._compression.record_plain_answer(size_bytes, self._last_answer_duration_s)
        return decode_answer(answer, size_bytes)

    def _send_requests(self) -> None:
        num_requests = MAX_PENDING_REQUESTS - len(self._pending_sizes)
        if self._should_yield():
            if self._pending_sizes:
                return
            num_requests = 1
            time.sleep(yielding_pause_s(self._last_answer_duration_s))
            self._last_answer_time_s = time.monotonic()
        for ranges in itertools.islice(self._requests, num_requests):
            self._channel.send(encode_request(ranges, may_compress=self._compression.should_compress_next()))
            self._pending_sizes.append(sum(each.size_bytes for each in ranges))


def yielding_pause_s(busy_s: float) -> float:
    """Returns how long a transfer leaves the link to the averages, after it has used the link for ``busy_s``."""
    return min(busy_s * (1 / _LINK_SHARE - 1), _MAX_PAUSE_S)


class CompressionChoice:
    """Chooses compression unless most of the last plain answers have arrived faster than a core compresses.

    Only a plain answer shows the link's speed, so some are requested all the same. No single measurement lasts.
    """

    def __init__(self) -> None:
        self._fast_votes: deque[bool] = deque(maxlen=_NUM_SPEED_SAMPLES)
        self._num_requests = 0

    def should_compress_next(self) -> bool:
        self._num_requests += 1
        is_probe = self._num_requests % _REQUESTS_PER_PROBE == MAX_PENDING_REQUESTS
        return not is_probe and 2 * sum(self._fast_votes) <= len(self._fast_votes)

    def record_plain_answer(self, size_bytes: int, duration_s: float) -> None:
        self._fast_votes.append(size_bytes > duration_s * _COMPRESSED_BYTES_PER_S)


def _group_into_requests(ranges: Iterable[ContentRange]) -> Iterator[list[ContentRange]]:
    """Splits large ranges, and puts small ones together."""
    request = []
    free_bytes = CHUNK_BYTES
    for sha256, offset, size_bytes in ranges:
        stop = offset + size_bytes
        while offset < stop:
            request.append(ContentRange(sha256, offset, min(stop - offset, free_bytes)))
            offset += request[-1].size_bytes
            free_bytes -= request[-1].size_bytes
            if not free_bytes or len(request) == MAX_RANGES_PER_REQUEST:
                yield request
                request = []
                free_bytes = CHUNK_BYTES
    if request:
        yield request
