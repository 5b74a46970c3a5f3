"""Sends a new worker the exact parameters while it takes its first local steps.

The shared parameters do not change during a period. So the worker begins it with a compressed copy, and needs the exact
one only to apply the period's average. Otherwise all workers would wait for the transfer at the period's end.
"""

from __future__ import annotations

import threading
from contextlib import suppress

from paceline.core.params.average import FlatVectors
from paceline.network.link import Link, LinkEndedError
from paceline.network.tensor_inbox import send_range

_CHUNK_BYTES = 1 << 18  # an answer to the worker's call waits behind at most one chunk


class BackgroundParameters:
    """Sends a copy of ``vectors`` in a thread, as the tensors ``name/VECTOR``."""

    def __init__(self, link: Link, name: str, vectors: FlatVectors) -> None:
        self.vectors = {vector: values.clone() for vector, values in vectors.items()}
        self._link = link
        self._name = name
        self._is_awaited = False
        self._thread = threading.Thread(target=self._send, name="paceline-parameters", daemon=True)

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def _send(self) -> None:
        with suppress(LinkEndedError):  # the proxy's next message raises the same error
            for vector, values in self.vectors.items():
                chunk_numel = _CHUNK_BYTES // values.itemsize
                for start in range(0, len(values), chunk_numel):
                    stop = min(start + chunk_numel, len(values))
                    send_range(self._link, f"{self._name}/{vector}", values, start, stop)
                    if not self._is_awaited:
                        self._link.flush()

    def finish(self) -> None:
        """Blocks until the rest is queued on the link, so that it arrives before the next message."""
        self._is_awaited = True
        self.start()
        self._thread.join()
