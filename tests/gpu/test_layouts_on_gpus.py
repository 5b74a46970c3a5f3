"""A model whose layers are on several GPUs trains as on the CPU. With a single GPU, all layers are there."""

from __future__ import annotations

import torch

from tests.support.jobs.device_layouts import compare_with_one_device, train_text
from tests.support.layouts.models import Text


def test_transformer_on_gpus_matches_cpu() -> None:
    torch.manual_seed(0)
    devices = "cuda:0", f"cuda:{torch.cuda.device_count() - 1}"
    difference, (notice,) = compare_with_one_device(Text(), train_text, devices)
    assert difference < 1e-10
    assert notice.endswith("3 micro-batches")
