"""What the tests of this folder share: they need a GPU, and are skipped without (make gpu)."""

from __future__ import annotations

import pytest
import torch


@pytest.fixture(autouse=True)
def _require_gpu() -> None:
    if not torch.cuda.is_available():
        pytest.skip("there is no GPU here")
