"""Copies of large tensors keep their values, and take no private memory."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from paceline.core.memory import spill_files
from paceline.system.process_memory import read_memory_stats


@pytest.mark.parametrize("has_disk", [True, False])
def test_copies_outlive_changes_of_originals(has_disk: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spill_files, "disk_temp_directory", lambda: tmp_path if has_disk else tmp_path / "missing")
    tensors = [torch.ones(3, dtype=torch.int8), torch.rand(4000, 3000), torch.zeros(0, 2), torch.eye(2).to_sparse()]
    expected = [tensor.to_dense().clone() for tensor in tensors]
    before_bytes = read_memory_stats()["RssAnon"]
    copies = spill_files.read_only_copies(dict(enumerate(tensors)))
    assert not has_disk or read_memory_stats()["RssAnon"] < before_bytes + 24e6
    for tensor in tensors:
        tensor.zero_()
    assert all(torch.equal(copies[index].to_dense(), values) for index, values in enumerate(expected))
    assert not any(tmp_path.iterdir())
