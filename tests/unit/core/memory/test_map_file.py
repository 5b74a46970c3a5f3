"""A full disk ends in an error message."""

from __future__ import annotations

import resource
import tempfile
from pathlib import Path

import pytest
import torch

from paceline.core.memory import disk_tensors
from paceline.errors import HostError
from paceline.extensions.columns.party_state import PartyStateStore

SIZE = 2 << 20


def test_full_disk_raises_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A limit of this process stands in for the end of the disk."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE - 1, before[1]))
    try:
        with pytest.raises(HostError, match=rf"{tmp_path} has no room for a file of 2\.1 MB"):
            disk_tensors.file_backed_zeros(torch.Size([SIZE]), torch.uint8)
        with pytest.raises(HostError, match="has no room"):
            PartyStateStore(tmp_path, "run").save_latest(1, {"weight": torch.ones(SIZE, dtype=torch.uint8)})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
