"""Models of tests are small, so half of the tests send their gradients as if they were large."""

from __future__ import annotations

from zlib import crc32

import pytest

from paceline.hosts.allreduce import gradient_buckets
from paceline.network import tensor_inbox


@pytest.fixture(autouse=True)
def small_or_large(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Small gradients are sent in one message with the step, large ones before it, in messages of their own. The name
    of a test decides which it is, so it is always the same; another name may change it."""
    if crc32(request.node.name.encode()) % 2:
        monkeypatch.setattr(gradient_buckets, "MIN_OVERLAP_BYTES", 0)
        monkeypatch.setattr(tensor_inbox, "MAX_COALESCED_BYTES", 0)
