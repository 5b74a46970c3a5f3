"""``make gpu`` meets a GPU rarely, so its program is tried on the CPU."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from benchmarks import gpu
from benchmarks.workloads.gpu_training import JOBS


@pytest.mark.long
@pytest.mark.parametrize("part", ["nccl", "equal", "death", "gpt", "resnet"])
def test_benchmark_parts_run_on_cpu(part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GPU_WORKERS", "GPU_DEVICE", "PACELINE_GROUPS"):
        monkeypatch.setenv(name, "")  # and what the benchmark sets is gone afterwards
    path = tmp_path / "results"
    options = ["--device", "cpu", "--small", "--rounds", "1", "--to", str(path)]
    assert gpu.main([*options, "--parts", part]) == 0, path.read_text()
    assert path.read_text().count("\n") >= 3


def test_models_have_published_sizes() -> None:
    with torch.device("meta"):
        sizes = {name: sum(p.numel() for p in JOBS[name].model().parameters()) for name in ("gpt", "resnet")}
    assert sizes["resnet"] == 25_557_032
    assert sizes["gpt"] == 124_439_808 + 50_257  # GPT-2's, and a bias before the softmax
