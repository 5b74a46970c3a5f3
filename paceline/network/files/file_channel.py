"""Declares what the file service needs from a transport."""

from __future__ import annotations

from typing import Protocol


class FileChannel(Protocol):
    """Carries requests to ``FileServer.answer``, and returns one answer for each, in order.

    ``send`` must accept ``MAX_PENDING_REQUESTS`` requests before the first answer is read. Time limits are the
    channel's job, and its exceptions propagate to the caller of the fetch.
    """

    def send(self, request: bytes, /) -> None: ...

    def receive(self) -> bytes: ...
