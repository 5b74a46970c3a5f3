"""Words that tell of other data, on processors that may reorder what is written. The order itself cannot be seen here:
x86-64 keeps it anyway."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.memory import atomics
from paceline.errors import HostError
from paceline.paces import Async, Pace, Sync
from tests.support.jobs.driver import run_job

COMPILED = Path(atomics.__file__).with_name("libcompiled.so")
needs_compiler = pytest.mark.skipif(not COMPILED.exists(), reason="paceline was installed without a C compiler")


@needs_compiler
def test_atomic_words_alias_raw_memory() -> None:
    raw = memoryview(bytearray(5 * 8)).cast("Q")
    words = atomics.AtomicWords(raw)
    words[1], raw[2], words[4] = 2**64 - 1, 7, 1
    assert list(words) == list(raw) == [0, 2**64 - 1, 7, 0, 1]
    part = words[2:4]
    part[1] += 3
    assert (len(part), part[0], raw[3], len(words[3:3])) == (2, 7, 3, 0)
    for place in (-1, 5):
        with pytest.raises(IndexError):
            words[place]
        with pytest.raises(IndexError):
            words[place] = 1


def train(run: object) -> list[torch.Tensor]:
    model = nn.Linear(3, 2, dtype=torch.float64)
    nn.init.ones_(model.weight)
    nn.init.zeros_(model.bias)
    loader = DataLoader(TensorDataset(torch.arange(72.0, dtype=torch.float64).view(24, 3) / 72), batch_size=2)
    model, optimizer, loader = run.wrap(model, optim.Adam(model.parameters(), lr=0.05), loader)  # type: ignore[attr-defined]
    for _ in range(2):
        for (batch,) in loader:
            optimizer.zero_grad()
            model(batch).pow(2).mean().backward()
            optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.slow
@needs_compiler
@pytest.mark.parametrize("servers", [0, 1])
@pytest.mark.parametrize(("pace", "workers"), [(Sync(), 3), (Async(), 1)], ids=str)
def test_training_with_atomics_is_bitwise_identical(
    pace: Pace, workers: int, servers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"workers": workers, "servers": servers, "pace": pace, "assign": "round_robin"}
    expected = run_job(train, **options)  # type: ignore[arg-type]
    monkeypatch.setattr(atomics, "_HAS_STRONG_MEMORY_ORDER", False)
    for actual, reference in zip(run_job(train, **options), expected, strict=True):  # type: ignore[arg-type]
        assert all(map(torch.equal, actual, reference))


def test_missing_compiled_library_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomics, "_HAS_STRONG_MEMORY_ORDER", False)
    monkeypatch.setattr(atomics, "__file__", str(tmp_path / "ordered.py"))
    atomics._load_library.cache_clear()
    try:
        with pytest.raises(HostError, match="need the compiled part of paceline") as raised:
            atomics.atomic_view(memoryview(bytearray(8)).cast("Q"))
        assert "C compiler" in raised.value.fix
    finally:
        atomics._load_library.cache_clear()
