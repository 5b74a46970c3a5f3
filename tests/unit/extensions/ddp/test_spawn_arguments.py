"""The arguments of ``mp.spawn`` survive as plain data, and stored data cannot name a library's function."""

import argparse
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from paceline.errors import ConfigError
from paceline.extensions.ddp.spawn_arguments import UnsupportedValueError, decode_value, encode_value


class Mode(Enum):
    TRAIN = 1


@dataclass(frozen=True)
class Settings:
    mode: Mode
    sizes: tuple[int, ...]


@pytest.mark.parametrize(
    "value",
    [
        argparse.Namespace(out=Path("a"), device=torch.device("cpu"), dtype=torch.bfloat16, names={1: [None, {2.5}]}),
        Settings(Mode.TRAIN, (1, 2)),
        [torch.arange(6).view(2, 3).T, torch.tensor(1.5), np.arange(3), np.float32(2), Settings],
    ],
)
def test_decoded_value_equals_original(value: Any) -> None:
    data = msgspec.msgpack.decode(msgspec.msgpack.encode(encode_value(value)))
    assert repr(decode_value(data, [])) == repr(value)


@pytest.mark.parametrize("value", [lambda: 0, print, torch.nn.Linear(1, 1), type("Options", (dict,), {})(a=1)])
def test_value_that_is_not_data_is_refused(value: Any) -> None:
    with pytest.raises(UnsupportedValueError):
        encode_value(value)


@pytest.mark.parametrize("data", [["name", "shutil", "which"], ["name", __name__, "Path"], ["unknown"]])
def test_stored_data_names_only_own_definitions(data: Any) -> None:
    with pytest.raises(ConfigError):
        decode_value(data, [])
