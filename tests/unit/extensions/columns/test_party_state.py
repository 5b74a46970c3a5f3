"""A party's state is the last one that was written whole."""

import resource
from pathlib import Path

import pytest
import torch

from paceline.errors import HostError
from paceline.extensions.columns.party_state import PartyStateStore


def test_truncated_state_falls_back_to_previous(tmp_path: Path) -> None:
    """A limit on the size of files cuts the write off."""
    saved = PartyStateStore(tmp_path, "run")
    for steps in (1, 2):
        saved.save_latest(steps, {"weight": torch.full((3,), float(steps)), "empty": torch.empty(0, 2)})
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, before[1]))
    try:
        with pytest.raises(HostError, match="has no room"):
            saved.save_latest(3, {"weight": torch.ones(2**20)})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    found = PartyStateStore(tmp_path, "run").load_latest()
    assert found is not None
    steps, state = found
    assert (steps, state["weight"].tolist(), state["empty"].shape) == (2, [2.0, 2.0, 2.0], (0, 2))
