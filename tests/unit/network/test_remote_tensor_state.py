"""A checkpoint gathers the optimizer state of all stages in the worker, whose memory need not hold it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from paceline.core.params.packing import TensorsByKey, pack
from paceline.network.remote_tensor_accessor import RemoteTensorAccessor
from paceline.network.tensor_commands import ParameterOptimizerState, TensorRef, encode_argument


def test_fetched_optimizer_state_is_kept_in_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    state = {"step": 3, "exp_avg": torch.randn(1 << 18)}

    class Peer:
        def request(self, command: str, argument: Any, tensors: Sequence[Tensor] = ()) -> tuple[bytes, list[Tensor]]:
            values = TensorsByKey()
            answer = ParameterOptimizerState(argument, pack(state, values, ""), list(values))
            return encode_argument(answer), list(values.values())

    fetched = RemoteTensorAccessor(Peer(), TensorRef("weight")).state()
    torch.testing.assert_close(fetched, state, rtol=0, atol=0)
    mappings = [line for line in Path("/proc/self/maps").read_text().splitlines() if str(tmp_path) in line]
    assert [int(line.partition("-")[0], 16) for line in mappings] == [fetched["exp_avg"].data_ptr()]
