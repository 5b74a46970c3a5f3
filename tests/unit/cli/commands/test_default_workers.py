"""The default number of workers is that of the GPUs, if the script uses them."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.cli.commands import default_workers
from paceline.cli.commands.default_workers import fit_workers_to_gpus
from paceline.cli.parsing.script import resolve_new_run

ON_CPU = "import paceline"
ON_CUDA = "import paceline; model.cuda()"


@pytest.mark.parametrize(
    ("gpus", "source", "args", "flags", "expected"),
    [
        (0, ON_CUDA, [], {}, 2),
        (1, ON_CUDA, [], {}, 1),
        (4, ON_CUDA, [], {}, 4),
        (4, ON_CPU, [], {}, 2),
        (4, ON_CPU, ["--device", "cuda"], {}, 4),
        (4, "import paceline, net", [], {}, 4),
        (1, "import lightning", [], {}, 1),
        ("mps", "from transformers import Trainer", [], {}, 1),
        ("mps", "model.to('mps')", [], {}, 1),
        ("mps", "model.to(torch.accelerator.current_accelerator())", [], {}, 1),
        ("mps", "device = 'cuda' if torch.cuda.is_available() else 'cpu'; json.dumps(device)", [], {}, 2),
        (1, ON_CUDA, [], {"workers": "2"}, 2),
        (1, ON_CUDA, [], {"audit": "0.1"}, 2),
        (8, ON_CUDA, [], {"layout": "pipeline:2"}, 4),
        (4, ON_CUDA, [], {"engine": "ray"}, 2),
    ],
)
def test_default_is_one_worker_for_each_used_gpu(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    gpus: int | str,
    source: str,
    args: list[str],
    flags: dict[str, str],
    expected: int,
) -> None:
    monkeypatch.setattr(default_workers, "has_apple_gpu", lambda: gpus == "mps")
    monkeypatch.setattr(default_workers, "count_gpus", lambda: 0 if gpus == "mps" else gpus)
    (tmp_path / "net.py").write_text("DEVICE = 'cuda'")
    (tmp_path / "train.py").write_text(source)
    settings, program = resolve_new_run([str(tmp_path / "train.py"), *args], flags)
    assert fit_workers_to_gpus(settings, program).to_job("train").workers == expected
