"""C gets only addresses of tensors that it can use, whatever torch's defaults are and whichever compiler built it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import torch

from paceline.core.params import compiled, compiled_optimizer
from paceline.core.params.c_calls import CompiledLibrary, address_of
from paceline.hosts.codecs import integers
from paceline.hosts.codecs.codec import ErrorFeedback
from tests.support.jobs.torch_defaults import torch_default
from tests.support.paths import ROOT

DEFAULTS = ["bfloat16", "float64", "meta"]


@pytest.mark.parametrize(
    "tensor",
    [torch.zeros(8, dtype=torch.bfloat16), torch.zeros(8, device="meta"), torch.zeros(16)[::2], torch.zeros(7)],
)
def test_address_of_unfit_tensor_is_refused(tensor: torch.Tensor) -> None:
    with pytest.raises(AssertionError, match="C code needs 8 or more contiguous"):
        address_of(tensor, torch.float32, 8)


@pytest.mark.skipif(compiled.c_library is None, reason="not compiled")
@pytest.mark.parametrize("default", DEFAULTS)
def test_self_tests_of_c_step_do_not_depend_on_defaults(default: str) -> None:
    for matches in (compiled_optimizer._c_step_matches_torch, compiled_optimizer._c_step_matches_unfused_sgd):
        expected = matches()
        with torch_default(default):
            assert matches.__wrapped__() == expected


@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize("default", DEFAULTS)
def test_codec_does_not_depend_on_defaults(default: str, is_compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_compiled:
        monkeypatch.setattr(integers, "native", None)
    values = torch.linspace(-3, 3, 1000).sin()
    expected, decoded = torch.empty(2, 1000)
    ErrorFeedback(integers.Int2Codec(), 1000).encode(values, 1, expected)
    with torch_default(default):
        ErrorFeedback(integers.Int2Codec(), 1000).encode(values, 1, decoded)
    assert torch.equal(decoded, expected)


@pytest.mark.skipif(shutil.which("clang") is None, reason="needs clang")
def test_cloned_function_that_clang_built_is_found(tmp_path: Path) -> None:
    source = tmp_path / "twice.c"
    source.write_text(
        f'#include "{ROOT}/paceline/target_clones.h"\nCLONED("avx2") int twice(int x) {{ return 2 * x; }}'
    )
    subprocess.run(["clang", "-fPIC", "-shared", "-o", tmp_path / "twice.so", source], check=True)
    assert CompiledLibrary(str(tmp_path / "twice.so")).twice(21) == 42
